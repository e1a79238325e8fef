//! Copies a save to a key that has no files, under a lock on that key.
//!
//! The built-in store hard-links the objects, and in other stores a drone copies them. Either way, this
//! controller commits the new save.

use super::checkpoints::propose;
use super::jobs::StoreDrones;
use super::replace::{ok_if_committed, reserve, while_locked};
use crate::app::{App, Consistency};
use crate::error::Failure;
use holdfast_api::files_record::{CLUSTER_STORE, FilesRecord, Generation, SaveFormat, SaveId, SaveKind};
use holdfast_api::files_socket::FilesJob;
use holdfast_api::time::WallTime;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_files::{KEEP_MS_DEFAULT, NewSave};
use holdfast_state::files::{CheckpointAction, FileReads};

pub struct Fork {
    pub from: KeyConfig,
    pub save: SaveId,
    /// The template of the source's files, which the target inherits.
    pub template: Option<String>,
    pub to: KeyConfig,
    pub store: String,
    pub epoch: u64,
    pub drones: StoreDrones,
}

fn has_files() -> Failure {
    let why = "the target already has files, and a copy replaces none; see `holdfast files delete`";
    Failure::new(ApiErrorKind::ChangeUnsafe, why)
}

/// Fails if key `to` has files. Returns its record if its files were deleted.
pub async fn empty_target(app: &App, to: &KeyConfig) -> Result<Option<FilesRecord>, Failure> {
    match app.read(Consistency::Linearizable).await?.view.files(to)? {
        Some(record) if !record.is_deleted() => Err(has_files()),
        record => Ok(record),
    }
}

impl Fork {
    pub async fn run(&self, app: &App) -> Result<(), Failure> {
        let (token, lease) = reserve(app, &self.to, &self.store, self.epoch).await?;
        let done = while_locked(app, &self.to, (token, lease), self.write_and_commit(app, token.0)).await;
        ok_if_committed(app, &self.to, token.0, done).await
    }

    async fn write_and_commit(&self, app: &App, token: u64) -> Result<(), Failure> {
        let record = empty_target(app, &self.to).await?;
        let record = record.filter(|record| record.store == self.store).unwrap_or_default();
        let parent = record.head_id();
        let save = if self.store == CLUSTER_STORE {
            let now_ms = WallTime::now().wall_ms();
            let new = NewSave {
                id: SaveId::next(Generation { epoch: self.epoch, token }, parent, now_ms),
                kind: SaveKind::Import,
                parent,
                donor: None,
                logged_head: record.head,
                reuses: false,
                format: SaveFormat::V2,
                now_ms,
                // The default retention prunes nothing here. The target key has no files, so any earlier save
                // only records a deletion, and such saves are always kept.
                keep_ms: KEEP_MS_DEFAULT,
            };
            app.copies.fork((&self.from, self.save), &self.to, new, record.is_current(self.epoch)).await?
        } else {
            let job =
                FilesJob::Fork { key: self.to.clone(), token, from: self.from.clone(), save: self.save };
            self.drones.run(app, &job).await?.pop()
        };
        let save = save.ok_or_else(has_files)?;
        let commit = CheckpointAction::Fork { parent, save, template: self.template.clone() };
        propose(app, &self.to, (self.store.as_str(), self.epoch), commit).await.map(drop)
    }
}
