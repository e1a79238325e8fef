//! A key's checkpoints: named saves. The state machine changes them; no [`super::FilesChange`] reads them.

use super::{CODE_NAMESPACE, Save, SaveId};
use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Maximum number of checkpoints per key. It is small because every save rewrites the whole list.
pub const CHECKPOINTS_MAX: usize = 32;
pub const CHECKPOINT_NAME_BYTES_MAX: usize = 64;

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
#[serde(default)]
pub struct Checkpoints {
    /// The checkpoints by name. Garbage collection never deletes these saves. A collection that is already
    /// running spares a new checkpoint too, because only the latest save can become one.
    pub saves: BTreeMap<String, Save>,
    /// The template that last ran with the files. A `connect` token needs access to it to use checkpoints.
    pub template: Option<String>,
    pub pause: Option<Pause>,
}

/// Blocks starts of a key while its backend is stopped so that an earlier save can be restored. The keys that
/// store templates' code reuse this type, to hold the fencing token of the code's last upload or deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Pause {
    /// The fencing token with which a restore may replace the files, once the backend has ended and saved.
    pub token: u64,
    /// When the pause ends unless it is renewed, in cluster time.
    pub until_ms: u64,
}

impl Checkpoints {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    pub fn ids(&self) -> Vec<SaveId> {
        self.saves.values().map(|save| save.id).collect()
    }

    /// Returns the token of the pause that is in force at cluster time `now_ms`, if any.
    pub fn paused_by(&self, now_ms: u64) -> Option<u64> {
        self.pause.filter(|pause| now_ms < pause.until_ms).map(|pause| pause.token)
    }
}

/// Returns true if a checkpoint is listed under its save's id instead of a name.
pub fn is_unnamed(name: &str, save: &Save) -> bool {
    name == save.id.to_string()
}

/// Returns true for an unnamed checkpoint, which expires by itself and is omitted from backups. The saves of
/// a template's code are the exception: they are unnamed, but do not expire.
pub fn is_temporary(namespace: &str, name: &str, save: &Save) -> bool {
    namespace != CODE_NAMESPACE && is_unnamed(name, save)
}

/// Checks a checkpoint's name. It must not look like a save id, since the command line accepts either.
pub fn check_checkpoint_name(name: &str) -> Result<(), FieldError> {
    let is_valid = name.len() <= CHECKPOINT_NAME_BYTES_MAX
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if !is_valid {
        let problem = format!(
            "must be 1 to {CHECKPOINT_NAME_BYTES_MAX} ASCII letters, digits, '.', '_' or '-', and begin with a letter or digit"
        );
        return Err(FieldError::new("checkpoint", problem));
    }
    if name.parse::<SaveId>().is_ok() {
        return Err(FieldError::new(
            "checkpoint",
            "must not be three numbers with hyphens, as the id of a save is",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_short_plain_and_no_id() {
        let longest = "n".repeat(CHECKPOINT_NAME_BYTES_MAX);
        for good in ["a", "7", "before-v1.2_b", "day-2027-01-31", longest.as_str()] {
            assert_eq!(check_checkpoint_name(good), Ok(()), "{good}");
        }
        let too_long = format!("{longest}n");
        for bad in ["", "-a", ".", "a b", "a/b", "é", "2027-01-31", too_long.as_str()] {
            assert!(check_checkpoint_name(bad).is_err(), "{bad}");
        }
    }
}
