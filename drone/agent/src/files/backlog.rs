//! Tracks a key's unsaved changes, so that they reach the store however often its backends restart.
//!
//! A backend's start does not wait for the previous backend's saves, which delays them (a *setback*):
//!
//! - A periodic save finishes its upload but is not committed. The next save reuses its blocks.
//! - The final save is cancelled, since it reads the directory while the new backend would write to it.
//!
//! After [`SETBACKS_MAX`] setbacks without a commit, a start waits for the final save.

use holdfast_types::files::SaveId;
use std::time::Instant;

pub(super) const SETBACKS_MAX: u32 = 2;

#[derive(Default)]
pub struct Backlog {
    pub since: Option<Instant>,
    pub setbacks: u32,
    /// A save may have been reported to the controllers as overdue. Only a commit clears that report.
    pub is_reported: bool,
    /// The last save that was uploaded, and its parent.
    pub uploaded: Option<(SaveId, Option<SaveId>)>,
}

impl Backlog {
    /// Returns an uploaded but uncommitted save whose blocks a new save on top of `parent` may reuse. Garbage
    /// collection spares those blocks.
    pub fn donor(&self, parent: Option<SaveId>) -> Option<SaveId> {
        self.uploaded.filter(|(_, its_parent)| *its_parent == parent).map(|(save, _)| save)
    }
}
