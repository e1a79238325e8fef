//! A key's checkpoints, which are named saves. `apply` changes them; no [`super::FilesChange`] reads them.

use super::{CODE_NAMESPACE, Save, SaveId};
use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// Most checkpoints of one key. They are written with its record at every save.
pub const CHECKPOINTS_MAX: usize = 32;
/// Longest name of a checkpoint, in bytes.
pub const CHECKPOINT_NAME_BYTES_MAX: usize = 64;

/// A key's checkpoints.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
#[serde(default)]
pub struct Checkpoints {
    /// Garbage collection keeps these saves. Only the head can be named, so a collection that is already
    /// running keeps it too.
    pub saves: BTreeMap<String, Save>,
    /// The template of the last backend that had the files. It owns them, and decides whether a `connect` token may use
    /// checkpoints.
    pub template: Option<String>,
    pub pause: Option<Pause>,
}

/// Starts with files wait, because the key's backend is being terminated for a restore. In the record of a
/// template's code, it stands for the last upload or for a deletion.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct Pause {
    /// Once the key is free and its files are saved, this token may replace them as that of a lock may.
    pub token: u64,
    /// When it ends unless it is renewed, in cluster time.
    pub until_ms: u64,
}

impl Checkpoints {
    pub(super) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The saves that have a name.
    pub fn ids(&self) -> Vec<SaveId> {
        self.saves.values().map(|save| save.id).collect()
    }

    /// The token of the pause that is in force at this cluster time.
    pub fn paused_by(&self, now_ms: u64) -> Option<u64> {
        self.pause.filter(|pause| now_ms < pause.until_ms).map(|pause| pause.token)
    }
}

/// Whether a checkpoint is listed under its save's id instead of a name.
pub fn is_unnamed(name: &str, save: &Save) -> bool {
    name == save.id.to_string()
}

/// Whether a checkpoint of a key in this namespace expires by itself. Backups leave those out, so to lack one is no loss. The code of a
/// template's versions has no names either, but stays.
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
