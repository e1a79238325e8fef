//! Tracks a key's unsaved changes, so that they reach the store however often its backends restart.
//!
//! A start does not wait for its predecessor's saves, so it can set them back in two ways:
//!
//! | the save | what the start does to it |
//! | --- | --- |
//! | of the running backend | its upload continues. The log no longer takes it, but the next save reuses its blocks |
//! | the final one | it is cancelled, since it reads the directory as it goes |
//!
//! After [`SETBACKS_MAX`] of these without a commit, a start waits for the final save.

use holdfast_types::files::SaveId;
use std::time::Instant;

pub(super) const SETBACKS_MAX: u32 = 2;

/// What has happened to a key's changes since all of them were last known to be saved.
#[derive(Default)]
pub struct Backlog {
    pub since: Option<Instant>,
    pub setbacks: u32,
    /// The log may say that a save is overdue, which only a commit clears.
    pub is_reported: bool,
    /// The last save that was uploaded, and its parent.
    pub uploaded: Option<(SaveId, Option<SaveId>)>,
}

impl Backlog {
    /// An uncommitted save whose blocks a child of `parent` may reuse. Nothing after the head is collected.
    pub fn donor(&self, parent: Option<SaveId>) -> Option<SaveId> {
        self.uploaded.filter(|(_, its_parent)| *its_parent == parent).map(|(save, _)| save)
    }
}
