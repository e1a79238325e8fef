//! Records the age and result of backups. Uses the wall clock, since cluster time stops in an outage.

use super::limits::BACKUP_TARGETS_MAX;
use crate::entry::{Changed, Context};
use bincode::{Decode, Encode};
use easy_ext::ext;
use holdfast_tables::codec::OneVersion;
use holdfast_tables::{ReadState, StateError, Table, View, row_keys};
use holdfast_types::backend::message;
use std::collections::BTreeMap;

impl OneVersion for BackupsRecord {}

/// `meta/backups`: the status of the backup targets. A restore keeps it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupsRecord {
    /// The targets by URL, at most [`BACKUP_TARGETS_MAX`].
    pub targets: BTreeMap<String, BackupTarget>,
    /// The URL of the target for scheduled backups. [`BackupChange::Forgotten`] does not clear it: a
    /// controller would find that it differs from the configured target, and add the forgotten target again.
    pub scheduled: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackupTarget {
    /// When the last successful run ended, or else when the target was recorded.
    pub since_wall_ms: u64,
    pub has_succeeded: bool,
    pub failure: Option<String>,
    /// How long the target retains backup generations.
    pub keep_ms: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum BackupChange {
    /// The cluster's shared settings name this target for scheduled backups.
    Scheduled,
    Started,
    Succeeded {
        keep_ms: Option<u64>,
    },
    Failed(String),
    Forgotten,
}

impl BackupsRecord {
    /// Applies `change` to the target `url`. If there are too many targets, evicts the oldest one that is
    /// neither `url` nor scheduled.
    pub fn change(&mut self, url: &str, wall_ms: u64, change: &BackupChange) {
        let new = BackupTarget { since_wall_ms: wall_ms, ..BackupTarget::default() };
        let target = self.targets.entry(url.to_owned()).or_insert_with(|| new.clone());
        match change {
            BackupChange::Scheduled => self.scheduled = Some(url.to_owned()),
            BackupChange::Started => {}
            BackupChange::Succeeded { keep_ms } => {
                *target = BackupTarget { has_succeeded: true, keep_ms: *keep_ms, ..new }
            }
            BackupChange::Failed(why) => target.failure = Some(message(why)),
            BackupChange::Forgotten => drop(self.targets.remove(url)),
        }
        if self.targets.len() > BACKUP_TARGETS_MAX {
            let others =
                self.targets.iter().filter(|(it, _)| *it != url && Some(*it) != self.scheduled.as_ref());
            if let Some(oldest) =
                others.min_by_key(|(_, target)| target.since_wall_ms).map(|(it, _)| it.clone())
            {
                self.targets.remove(&oldest);
            }
        }
    }
}

#[ext(BackupReads)]
pub impl<R: ReadState> View<R> {
    fn backups(&self) -> Result<BackupsRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::BACKUPS)?.unwrap_or_default())
    }
}

pub(crate) fn record_backup(
    cx: &mut Context,
    target: &str,
    wall_ms: u64,
    change: &BackupChange,
) -> Result<Changed, StateError> {
    let before = cx.view().backups()?;
    let mut record = before.clone();
    record.change(target, wall_ms, change);
    if record != before {
        cx.put(Table::Meta, row_keys::BACKUPS, &record);
    }
    Ok(Changed(record != before))
}
