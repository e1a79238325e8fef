//! A state: what the log, the drones and the store hold, and what really happened.

use std::sync::Arc;

use holdfast_types::files::{FilesChange, FilesRecord, Generation, Here, Note, Save, SaveId};

use super::responses::Response;
use super::saver::Saver;
use super::store::Store;
use super::{Milestone, Violation};

/// The content of a directory: one bit for each write, in the order in which they were made.
pub(super) type Writes = u64;

pub(super) const DRONES: usize = 2;
const DATA_IDS: [[&str; 4]; DRONES] = [["a0", "a1", "a2", "a3"], ["b0", "b1", "b2", "b3"]];
const BOOT_IDS: [&str; 4] = ["0", "1", "2", "3"];

/// One state of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) log: Log,
    pub(super) drones: [Drone; DRONES],
    pub(super) store: Store,
    /// Changes that no one waits for any more.
    pub(super) in_flight: Vec<Request>,
    pub(super) backup: Option<Arc<FilesRecord>>,
    /// The anchor of a collection in progress, and the objects that it deletes.
    pub(super) marked: Option<(SaveId, Vec<SaveId>)>,
    pub(super) responses: Vec<Response>,
    pub(super) used: Used,
    pub(super) truth: Truth,
    pub(super) violation: Option<Violation>,
    /// What the last step has achieved.
    pub(super) reached: Option<Milestone>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Log {
    pub record: Arc<FilesRecord>,
    pub holder: Option<Holder>,
    /// The last token. It grows over a restore too.
    pub index: u64,
    pub epoch: u64,
    /// The cluster is restored, and has not taken the store over.
    pub is_restored: bool,
    pub awaited: [bool; DRONES],
    /// The time for those drones is over.
    pub is_overdue: bool,
    /// One of them was declared lost.
    pub has_given_up: bool,
    /// The last token that was given out before one of them listed its notes late.
    pub late_token: u64,
    /// The record's home was declared lost after it opened the record.
    pub is_declared: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct Holder {
    pub token: u64,
    /// `None` for an operator's lock.
    pub drone: Option<Caller>,
    /// It is from before a restore. The log does not know it, and the quarantine lasts as long as its lease.
    pub is_forgotten: bool,
}

/// A drone and its data id.
pub(super) type Caller = (usize, &'static str);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Request {
    pub caller: Option<Caller>,
    pub epoch: u64,
    pub change: FilesChange,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Drone {
    pub disks: usize,
    pub boots: usize,
    pub link: Link,
    pub lacks_store: bool,
    pub copy: Option<Directory>,
    pub job: Option<Job>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) enum Link {
    #[default]
    Heard,
    Silent,
    DeclaredLost,
}

/// A copy of the key's files, as programs see it and as the disk has it.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Directory {
    pub note: Arc<Note>,
    pub writes: Writes,
    pub is_torn: bool,
    /// `None` if no note has reached the disk.
    pub synced_note: Option<Arc<Note>>,
    /// `None` if the download has not reached the disk.
    pub synced_writes: Option<Writes>,
}

/// A start, or the work on a key without a backend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Job {
    /// Set for a start.
    pub token: Option<u64>,
    /// The epoch and the head by which the drone has decided.
    pub epoch: u64,
    pub head: Option<Save>,
    pub next: Stage,
    pub saver: Saver,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Read,
    /// Asks the store for its largest save, since this record is not current.
    CheckStore {
        record: Arc<FilesRecord>,
        is_settled: bool,
    },
    Download,
    Send(FilesChange),
    OpenNote {
        generation: Generation,
        needs_marker: bool,
    },
    Marker(Generation),
    Save {
        generation: Generation,
        reuses: bool,
    },
    /// Notes that this save is committed.
    Rebase(Save),
    Run,
    /// The backend runs until this step.
    End,
}

/// How much of the [`super::Limits`] is used up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Used {
    pub starts: u8,
    pub faults: u8,
    pub take_overs: u8,
    pub replacements: u8,
    pub collections: u8,
    pub writes: u8,
    pub captures: u8,
}

/// What no process knows, and the properties need.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Truth {
    /// The next backend must find these writes, and may find those of `at_most`.
    pub at_least: Writes,
    pub at_most: Writes,
    /// The content of the last committed save.
    pub committed: Writes,
    /// Every write of a save that was committed, or that a drone has found to be the largest, and those that
    /// an operator has deleted.
    pub saved: Writes,
    /// The writes whose responses were released, except those that an operator has turned back.
    pub acknowledged: Writes,
    pub runs: u8,
    /// The drone and the generation of the last backend.
    pub writer: Option<(usize, Generation)>,
    /// That drone has lost its copy, or was given up after a take-over: by an operator, or with a recorded
    /// loss.
    pub is_writer_lost: bool,
    /// The drones that have not listed their notes in time after the last take-over.
    pub is_overdue: [bool; DRONES],
    /// A copy was destroyed or may have been, so a key that waits may need an operator.
    pub has_lost_copy: bool,
    /// The restored record was opened by a start that had not noted it.
    pub is_unnoted_in_backup: bool,
    pub has_damage: bool,
}

impl State {
    pub(super) fn caller(&self, drone: usize) -> Caller {
        (drone, DATA_IDS[drone][self.drones[drone].disks])
    }

    pub(super) fn here(&self, drone: usize) -> Here<'static> {
        Here { data_id: self.caller(drone).1, boot_id: BOOT_IDS[self.drones[drone].boots] }
    }

    /// The drone that has the record's home, or had it before it got another data id.
    pub(super) fn home(&self) -> Option<usize> {
        let home = self.log.record.home.as_ref()?;
        DATA_IDS.iter().position(|ids| ids.contains(&home.data_id.as_str()))
    }

    /// What a start would begin from.
    pub(super) fn head(&self) -> Option<Save> {
        self.log.record.head_by(self.log.epoch, self.store.largest())
    }

    pub(super) fn reaches_log(&self, drone: usize) -> bool {
        self.drones[drone].link == Link::Heard && !self.log.is_restored
    }

    pub(super) fn is_writer(&self, drone: usize) -> bool {
        self.truth.writer.is_some_and(|(writer, _)| writer == drone)
    }

    pub(super) fn forbid(&mut self, violation: Violation, has_happened: bool) {
        self.violation = self.violation.or(has_happened.then_some(violation));
    }
}
