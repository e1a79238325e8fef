//! Resolves a request's `save`, `checkpoint` or `at` field to one of a key's saves.

use super::checkpoints::record_of;
use super::jobs::StoreDrones;
use crate::app::App;
use crate::error::Failure;
use holdfast_api::KeyConfig;
use holdfast_api::alarms::{AlarmTime, rfc3339};
use holdfast_api::files::{Save, SaveId, SaveKind};
use holdfast_api::files_record::check_checkpoint_name;
use holdfast_api::files_socket::FilesJob;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaveChoice {
    Last,
    Id(SaveId),
    Named(String),
    /// The newest save at this Unix time, in milliseconds.
    At(u64),
}

impl SaveChoice {
    pub fn of(save: Option<SaveId>, checkpoint: Option<String>, at: Option<String>) -> Result<Self, Failure> {
        match (save, checkpoint, at) {
            (None, None, None) => Ok(Self::Last),
            (Some(id), None, None) => Ok(Self::Id(id)),
            (None, Some(name), None) => {
                check_checkpoint_name(&name)?;
                Ok(Self::Named(name))
            }
            (None, None, Some(at)) => Ok(Self::At(AlarmTime::at(at).resolve(0)?)),
            _ => Err(Failure::invalid(
                "save",
                "and `checkpoint` and `at` exclude each other; give one of them",
            )),
        }
    }

    /// Returns the id of the chosen save, or `None` for [`Self::Last`]. Fails if the save does not exist.
    pub async fn find(
        &self,
        app: &App,
        key: &KeyConfig,
        drones: &StoreDrones,
    ) -> Result<Option<SaveId>, Failure> {
        let history = FilesJob::History { key: key.clone() };
        let found = match self {
            Self::Last => return Ok(None),
            Self::Named(name) => {
                let record = record_of(app, key).await?;
                record.checkpoints.saves.get(name).map(|save| save.id).ok_or_else(|| no_such_name(name))?
            }
            Self::Id(id) => {
                if !drones.run(app, &history).await?.iter().any(|save| save.id == *id) {
                    return Err(Failure::not_found(format!("save {id} is not in `holdfast files history`")));
                }
                *id
            }
            Self::At(at_ms) => {
                let saves = drones.run(app, &history).await?;
                newest_save_at(&saves, *at_ms).ok_or_else(|| {
                    let at = rfc3339(*at_ms);
                    Failure::not_found(format!(
                        "no save from {at} or earlier is kept; see `holdfast files history`"
                    ))
                })?
            }
        };
        Ok(Some(found))
    }
}

pub fn no_such_name(name: &str) -> Failure {
    Failure::not_found(format!("the key has no save named {name}; `holdfast files show` lists the names"))
}

/// Returns the newest save made at or before `at_ms`, unless that save is a deletion. Compares the time in
/// the save's id, because a save made by a restore keeps the `as_of_ms` of the older content.
fn newest_save_at(history: &[Save], at_ms: u64) -> Option<SaveId> {
    let last = history.iter().find(|save| save.id.sequence <= at_ms);
    last.filter(|save| save.kind != SaveKind::Delete).map(|save| save.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_means_what_the_key_had_then_and_not_a_later_restore_of_older_content() {
        let save =
            |id: &str, kind, as_of_ms| Save { id: id.parse().unwrap(), kind, as_of_ms, bytes: 0, files: 0 };
        let history = [
            save("1-9-400", SaveKind::Restore, 200),
            save("1-5-300", SaveKind::End, 300),
            save("1-5-200", SaveKind::Running, 200),
            save("1-3-100", SaveKind::Delete, 100),
        ];
        let found = [99, 199, 200, 399, 400].map(|at_ms| newest_save_at(&history, at_ms));
        assert_eq!(found, [None, None, Some(history[2].id), Some(history[1].id), Some(history[0].id)]);
    }
}
