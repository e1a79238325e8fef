//! The last versions of a template, and the trial of a new one.

use super::{BackendRecord, Template};
use crate::codec::OneVersion;
use bincode::{Decode, Encode};
use holdfast_types::KeyConfig;
use holdfast_types::files::{Generation, SaveId};

impl OneVersion for TemplateVersion {}
impl OneVersion for Trial {}
impl OneVersion for Undo {}

/// `template_versions/{name}\0{version}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct TemplateVersion {
    pub template: Template,
    /// `None` if it was stored below format level 3.
    pub stored_at_ms: Option<u64>,
    pub state: VersionState,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum VersionState {
    /// All starts get this version, or once did.
    Released,
    OnTrial,
    /// Its trial was cancelled, or another version was stored meanwhile.
    Withdrawn,
    /// The version failed its trial, or was rolled back as broken.
    Failed {
        /// The last backend that showed it.
        backend_id: Option<String>,
        /// For people.
        cause: String,
    },
}

/// `trials/{name}`: one backend at a time gets a new version, while all other starts get the current one.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Trial {
    pub version: u64,
    /// The only key that tries it. `None` leaves that to whichever key starts next.
    pub key: Option<KeyConfig>,
    /// The version passes once a backend has been ready for so long.
    pub watch_ms: u64,
    /// The backend that tries it now.
    pub backend_id: Option<String>,
    /// The weight of the failures so far.
    pub strikes: u32,
}

/// `undos/{namespace}\0{name}`: the save to restore if a backend that tries a version never becomes ready. It
/// outlasts the trial. A row that has become void stays until any trial next starts a key with files.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Undo {
    pub backend_id: String,
    /// The generation in which that backend writes.
    pub generation: Generation,
    /// The save with all that was written before that backend started.
    pub save: SaveId,
}

impl BackendRecord {
    /// Whether anyone may rely on the backend's writes. A job never becomes ready, so its exit code or an
    /// alarm shows that it has done work.
    pub(crate) fn may_have_served(&self) -> bool {
        self.was_ready() || self.exited_cleanly() || self.alarm_sequence.is_some()
    }
}
