//! Invariants 15 and 16. From its acknowledgement on, a write is in every head of its key, and every later backend starts with it.
//! A backend also starts with everything else that its predecessor left, unless the log has recorded a loss or a reboot.
//! An undo takes back exactly what its backend has written, and no other backend gets the files before it is done.

use super::{Check, Committed};
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{FilesChange, FilesRecord, SaveId, SaveKind, Verdict};
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::Outcome;
use holdfast_state::files::{FilesAction, ReplicasCommand, UndoReads};
use holdfast_state::log::Command;
use holdfast_tables::View;
use holdfast_tables::codec::FORMAT_LEVEL_LASTING_UNDOS;
use std::collections::{BTreeMap, BTreeSet};

/// The content of a key's directory, or of a save: the numbers of the writes that it has.
pub type WriteIds = BTreeSet<u64>;

/// The change that an entry proposes to a key's files, with its verdict and the record after it.
pub(super) fn files_change<'a>(
    committed: &Committed<'a>,
) -> Option<(&'a KeyConfig, &'a FilesChange, Verdict, &'a FilesRecord)> {
    let action = match &committed.proposal?.command {
        Command::Files(command) => &command.action,
        Command::Copies(copies) => match &**copies {
            ReplicasCommand::Confirmed { command, .. } => &command.action,
            _ => return None,
        },
        _ => return None,
    };
    let FilesAction::Change { key, change, .. } = action else { return None };
    let Outcome::Files(verdict, record) = committed.outcome? else { return None };
    Some((key, change, *verdict, &**record))
}

#[derive(Default)]
struct History {
    /// As the newest committed entry has left it.
    record: FilesRecord,
    saves: BTreeMap<SaveId, WriteIds>,
    acknowledged: WriteIds,
    /// The token of the last backend that started, and all that it has found and written.
    token: u64,
    left: WriteIds,
    /// The part of that which it has found.
    found: WriteIds,
    /// The backend that has opened the files with an undo, until it serves or is undone.
    unproven: Option<String>,
}

impl History {
    /// The save has replaced the files of the backend with this token, whose program need not have started.
    fn undone(&mut self, key: &str, save: SaveId, token: u64) -> Check {
        if token != self.token {
            return Ok(());
        }
        if self.saves.get(&save) != Some(&self.found) {
            return Err(format!(
                "{key} is restored to {save}, which is not what token {token} has started with"
            ));
        }
        self.left.clone_from(&self.found);
        Ok(())
    }

    fn head_is_complete(&self, key: &str) -> Check {
        let head = self.record.head_id();
        let saved = head.and_then(|head| self.saves.get(&head));
        match self.acknowledged.difference(saved.unwrap_or(&WriteIds::new())).next() {
            Some(write) => Err(format!("the head of {key} lacks the acknowledged write {write}: {head:?}")),
            None => Ok(()),
        }
    }
}

#[derive(Default)]
pub struct FilesFollowTheirKey {
    keys: BTreeMap<String, History>,
    pub running_saves: u64,
    pub closing_saves: u64,
    /// Saves of an earlier token that reached the log when the head was newer.
    pub fenced_saves: u64,
    pub losses: u64,
    /// Open copies that were used after a reboot.
    pub reboots: u64,
    pub undos: u64,
}

impl FilesFollowTheirKey {
    fn of(&mut self, key: &str) -> &mut History {
        self.keys.entry(key.to_owned()).or_default()
    }

    /// The key's running backend has made a write. Returns its token.
    pub fn written(&mut self, key: &str, write: u64) -> u64 {
        let history = self.of(key);
        history.left.insert(write);
        history.token
    }

    pub fn uploaded(&mut self, key: &str, id: SaveId, writes: &WriteIds) {
        self.of(key).saves.insert(id, writes.clone());
    }

    pub fn acknowledged(&mut self, key: &str, write: u64) -> Check {
        let history = self.of(key);
        history.acknowledged.insert(write);
        history.head_is_complete(key)
    }

    /// A backend's program has started, and finds these writes.
    pub fn started(&mut self, key: &str, token: u64, found: &WriteIds) -> Check {
        let history = self.of(key);
        let predecessor = std::mem::replace(&mut history.token, token);
        let left = std::mem::replace(&mut history.left, found.clone());
        history.found.clone_from(found);
        if let Some(write) = history.acknowledged.difference(found).next() {
            return Err(format!("{key} starts with token {token}, without the acknowledged write {write}"));
        }
        match left.difference(found).next().filter(|_| history.record.abandoned.token < predecessor) {
            Some(write) => Err(format!("{key} starts without write {write}, and no loss is recorded")),
            None => Ok(()),
        }
    }

    pub(super) fn committed(&mut self, committed: &Committed<'_>) -> Check {
        let view = View(committed.rows);
        for history in self.keys.values_mut() {
            history.unproven.take_if(|id| {
                let backend = view.backend(id).expect("the state can be read");
                backend.is_some_and(|it| it.was_ready() || it.exited_cleanly() || it.alarm_sequence.is_some())
            });
        }
        let Some((key, change, verdict, record)) = files_change(committed) else { return Ok(()) };
        let before = std::mem::replace(&mut self.of(&key.name).record, FilesRecord::clone(record));
        let new_kind = record.head.filter(|_| record.head != before.head).map(|head| head.kind);
        self.running_saves += u64::from(new_kind == Some(SaveKind::Running));
        self.closing_saves += u64::from(new_kind == Some(SaveKind::End));
        self.losses += u64::from(record.loss != before.loss);
        match change {
            FilesChange::Open { .. } if record.generation != before.generation => {
                let is_lasting =
                    view.format_level().expect("the state can be read") >= FORMAT_LEVEL_LASTING_UNDOS;
                let undo = view.undo(key).expect("the state can be read");
                let undo = undo.filter(|undo| is_lasting && undo.generation == record.generation);
                let unproven = &mut self.of(&key.name).unproven;
                if let Some(id) = std::mem::replace(unproven, undo.map(|undo| undo.backend_id)) {
                    return Err(format!(
                        "{} is opened, although the failed start {id} is not undone",
                        key.name
                    ));
                }
            }
            FilesChange::Rebooted { .. } => self.reboots += u64::from(record.abandoned != before.abandoned),
            FilesChange::Commit { save, .. } if verdict == Verdict::Fenced => {
                let is_stale = save.id.generation < record.generation && Some(save.id) < record.head_id();
                self.fenced_saves += u64::from(is_stale);
            }
            FilesChange::Replace { save, .. } if new_kind.is_some() => {
                self.undos += 1;
                self.of(&key.name).unproven = None;
                self.of(&key.name).undone(&key.name, save.id, before.generation.token)?;
            }
            _ => {}
        }
        if record.head_id() < before.head_id() {
            return Err(format!(
                "the head of {} goes back from {:?} to {:?}",
                key.name, before.head, record.head
            ));
        }
        self.of(&key.name).head_is_complete(&key.name)
    }
}
