//! Classifies the outcome of a restore for one key's files, without IO.

use holdfast_api::code::is_code_key;
use holdfast_api::files::{Save, SaveKind};
use serde::Serialize;

/// The saves of one key, or of a template's code, as found in the state and in a store.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct KeyFindings {
    pub(super) namespace: String,
    pub(super) name: String,
    /// The key's last save according to the controllers' state.
    pub(super) known: Option<Save>,
    /// The save that the key would start from. Every byte of it was verified, unless it is a deletion.
    pub(super) save: Option<Save>,
    /// The reason why a later save in the store cannot be read.
    pub(super) damage: Option<String>,
    /// The recorded checkpoints, or code versions, whose saves are damaged or missing in the store.
    pub(super) lost_checkpoints: Vec<Save>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum KeyFate {
    ComesBack,
    GoesBack,
    Missing,
    /// The key's files were deleted, or were never saved.
    Empty,
}

#[derive(Debug, Serialize)]
pub(super) struct RehearsedKey {
    #[serde(flatten)]
    pub(super) found: KeyFindings,
    pub(super) fate: KeyFate,
    /// Whether saves of the key are damaged, or are missing although they predate the last backup run.
    pub(super) faulty: bool,
}

pub(super) fn with_files(save: Option<Save>) -> Option<Save> {
    save.filter(|save| save.kind != SaveKind::Delete)
}

/// Classifies a key. `last_run_ms` is the last backup's start, or `None` if all saves must be present.
pub(super) fn judge(found: KeyFindings, last_run_ms: Option<u64>) -> RehearsedKey {
    let is_damaged = found.damage.is_some();
    let is_behind = is_damaged || found.save.map(|save| save.id) < found.known.map(|save| save.id);
    let fate = match (with_files(found.save), is_behind) {
        (Some(_), false) => KeyFate::ComesBack,
        (Some(_), true) => KeyFate::GoesBack,
        (None, true) if is_damaged || with_files(found.known).is_some() => KeyFate::Missing,
        (None, _) => KeyFate::Empty,
    };
    // Expect a save in the backup only if it was created (`sequence`) before the last backup run began.
    let was_due = |save: &Save| last_run_ms.is_none_or(|run_ms| save.id.sequence < run_ms);
    let faulty = is_damaged
        || (fate == KeyFate::Missing && found.known.as_ref().is_some_and(was_due))
        || (is_code_key(&found.namespace, &found.name) && found.lost_checkpoints.iter().any(was_due));
    RehearsedKey { found, fate, faulty }
}

#[cfg(test)]
mod tests {
    use super::KeyFate::{ComesBack, Empty, GoesBack, Missing};
    use super::*;
    use holdfast_api::code::CODE_NAMESPACE;

    fn save(at_ms: u64) -> Save {
        let id = format!("1-1-{at_ms}").parse().unwrap();
        Save { id, kind: SaveKind::End, as_of_ms: at_ms, bytes: 1, files: 1 }
    }

    #[test]
    fn a_loss_is_a_fault_unless_the_age_of_the_backup_explains_it() {
        let deletion = |at_ms| Save { kind: SaveKind::Delete, ..save(at_ms) };
        for (known, stored, is_damaged, expected) in [
            (Some(save(50)), Some(save(50)), false, (ComesBack, false)),
            (Some(save(50)), Some(save(60)), false, (ComesBack, false)),
            (None, Some(save(60)), false, (ComesBack, false)),
            (Some(save(150)), Some(save(50)), false, (GoesBack, false)),
            (Some(deletion(150)), Some(save(50)), false, (GoesBack, false)),
            (Some(save(50)), Some(save(50)), true, (GoesBack, true)),
            (Some(save(150)), None, false, (Missing, false)),
            (Some(save(50)), None, false, (Missing, true)),
            (None, None, true, (Missing, true)),
            (Some(save(50)), Some(deletion(60)), false, (Empty, false)),
            (Some(deletion(50)), None, false, (Empty, false)),
        ] {
            let damage = is_damaged.then(String::new);
            let key = judge(KeyFindings { known, save: stored, damage, ..KeyFindings::default() }, Some(100));
            assert_eq!((key.fate, key.faulty), expected, "{key:?}");
        }
        assert!(judge(KeyFindings { known: Some(save(150)), ..KeyFindings::default() }, None).faulty);
    }

    #[test]
    fn a_lost_version_of_code_is_a_fault_and_a_lost_checkpoint_is_not() {
        let is_faulty = |namespace: &str, at_ms| {
            let found = KeyFindings {
                namespace: namespace.to_owned(),
                name: "t".to_owned(),
                lost_checkpoints: vec![save(at_ms)],
                ..KeyFindings::default()
            };
            judge(found, Some(100)).faulty
        };
        assert!(is_faulty(CODE_NAMESPACE, 50));
        assert!(!is_faulty(CODE_NAMESPACE, 150));
        assert!(!is_faulty("", 50));
    }
}
