//! The note: the metadata file that is stored beside a working copy.

use super::room::KeyLimits;
use holdfast_types::files::{Generation, Note, SaveId};
use serde::{Deserialize, Serialize};
use std::time::Instant;

/// The metadata file's format version. In older, unversioned files, an open copy's `is_synced` is unreliable.
const NOTE_VERSION: u32 = 1;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct WorkingCopyMeta {
    #[serde(flatten)]
    pub facts: Note,
    /// The backend that had the working copy last, or for which it was prepared.
    pub backend: String,
    /// The backend's save interval, stored so that a restarted drone still knows it.
    #[serde(default)]
    pub every_seconds: u32,
    /// True if the key's `exclude` patterns are stored beside this metadata file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excludes: bool,
    /// The size limits of the backend's files, stored so that a restarted drone still knows them.
    #[serde(default, skip_serializing_if = "KeyLimits::is_unlimited")]
    pub limits: KeyLimits,
    #[serde(default)]
    version: u32,
    /// A time after the copy's last write. Any file system sync that begins later makes the copy durable.
    #[serde(skip)]
    pub unsynced_since: Option<Instant>,
}

/// The backend that gets the working copy, with the settings that are stored in the copy's metadata.
#[derive(Debug, Clone)]
pub struct Borrower {
    pub backend: String,
    pub every_seconds: u32,
    pub excludes: bool,
    pub limits: KeyLimits,
}

/// A partial update of a working copy's metadata file, which leaves a concurrently recorded sync intact.
#[derive(Debug, Clone)]
pub struct NoteUpdate {
    pub(super) base: Option<SaveId>,
    pub(super) opened: Option<Generation>,
    pub(super) boot_id: String,
    pub(super) lent_to: Option<Borrower>,
    /// After a reboot, the working copy was verified to equal the save that it is based on.
    pub is_verified: bool,
}

impl WorkingCopyMeta {
    pub fn new(facts: Note, backend: &str) -> Self {
        let backend = backend.to_owned();
        Self {
            facts,
            backend,
            every_seconds: 0,
            excludes: false,
            limits: KeyLimits::default(),
            version: NOTE_VERSION,
            unsynced_since: None,
        }
    }

    pub fn upgraded(mut self) -> Self {
        self.facts.is_synced &= self.version >= NOTE_VERSION || !self.is_open();
        Self { version: NOTE_VERSION, ..self }
    }

    pub fn is_open(&self) -> bool {
        self.facts.opened.is_some()
    }

    pub fn update(&mut self, update: NoteUpdate) {
        let NoteUpdate { base, opened, boot_id, lent_to, is_verified } = update;
        self.facts = Note { base, opened, boot_id, ..self.facts.clone() };
        self.facts.is_synced |= is_verified;
        // A new backend will write, which invalidates earlier syncs.
        if let Some(Borrower { backend, every_seconds, excludes, limits }) = lent_to {
            self.backend = backend;
            self.every_seconds = every_seconds;
            self.excludes = excludes;
            self.limits = limits;
            self.facts.is_synced = false;
            self.unsynced_since = None;
        }
    }

    /// Marks the copy as synced if a finished sync `began` after its last write. Returns true if it did so.
    pub fn cover_by_sync(&mut self, began: Instant) -> bool {
        let is_covered = self.unsynced_since.take_if(|since| *since < began).is_some();
        self.facts.is_synced |= is_covered;
        is_covered
    }
}
