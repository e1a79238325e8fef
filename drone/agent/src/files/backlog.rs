//! Tracks a key's unsaved changes, so that they reach the store however often its backends restart.
//!
//! A start does not wait for the previous backend's saves, so it can set them back in two ways:
//!
//! | the save | what the start does to it |
//! | --- | --- |
//! | of the running backend | its upload continues uncommitted, and the next save reuses its blocks |
//! | the final one | it is cancelled, since it reads the directory as it goes |
//!
//! After [`SETBACKS_MAX`] of these without a commit, a start waits for the final save.

use holdfast_types::files::SaveId;
use std::time::Instant;

pub(super) const SETBACKS_MAX: u32 = 2;

/// The state of a key's changes since they were last fully saved.
#[derive(Default)]
pub struct Backlog {
    pub since: Option<Instant>,
    pub setbacks: u32,
    /// The save may have been reported as overdue, which only a commit clears.
    pub is_reported: bool,
    /// The last save that was uploaded, and its parent.
    pub uploaded: Option<(SaveId, Option<SaveId>)>,
}

impl Backlog {
    /// Returns an uncommitted save whose blocks a child of `parent` may reuse. Such saves are not collected.
    pub fn donor(&self, parent: Option<SaveId>) -> Option<SaveId> {
        self.uploaded.filter(|(_, its_parent)| *its_parent == parent).map(|(save, _)| save)
    }
}
