//! What the drone remembers of a key's changes until they are saved.

use super::failure::Result;
use holdfast_api::files_record::{Save, SaveId};
use holdfast_files::LiveFiles;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

/// What has happened to a key's changes since all of them were last known to be saved.
#[derive(Default)]
pub(super) struct Backlog {
    pub(super) since: Option<Instant>,
    pub(super) setbacks: u32,
    /// The log may say that a save is overdue, which only a commit clears.
    pub(super) is_reported: bool,
    /// The last save that was uploaded, and its parent.
    uploaded: Option<(SaveId, Option<SaveId>)>,
}

impl Backlog {
    pub(super) fn note_upload(&mut self, save: SaveId, parent: Option<SaveId>) {
        self.uploaded = Some((save, parent));
    }

    /// An uncommitted save whose blocks a child of `parent` may reuse. No collection deletes what is newer than the head.
    pub(super) fn donor(&self, parent: Option<SaveId>) -> Option<SaveId> {
        self.uploaded.filter(|(_, its_parent)| *its_parent == parent).map(|(save, _)| save)
    }
}

/// A task that captures and uploads a running backend's files. It needs no turn: a capture verifies whatever it reads after its stop.
pub(super) type LiveUpload = AbortOnDropHandle<Result<(Option<Save>, LiveFiles)>>;
