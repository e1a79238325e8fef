//! Makes sure that a key's changes reach the store however often its backends restart, and reports a save that is overdue.
//!
//! A start does not wait for its predecessor's saves, so it can set them back in two ways:
//!
//! | the save | what the start does to it |
//! | --- | --- |
//! | of the running backend | its upload continues. The log no longer takes it, but the next save reuses its blocks |
//! | the final one | it is cancelled, since it reads the directory as it goes |
//!
//! After [`SETBACKS_MAX`] of these without a commit, a start waits for the final save.

use super::backlog::LiveUpload;
use super::failure::{Failure, Result};
use super::keeper::FilesKeeper;
use super::slot::KeySlot;
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{Save, TroubleKind};
use holdfast_files::LiveFiles;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::info;

const SETBACKS_MAX: u32 = 2;
/// A save is overdue once it takes longer than the key's interval, within these bounds. Proxies wait for 30 s by default.
const OVERDUE_SECONDS_MIN: u32 = 30;
const OVERDUE_SECONDS_MAX: u32 = 600;
/// Time between attempts to report that, and between checks of the store while a start waits.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

impl KeySlot {
    /// Waits for the key's upload. Returns `None` if there is none. The upload continues if this is cancelled.
    pub(super) async fn join_upload(&self) -> Option<Result<(Option<Save>, LiveFiles)>> {
        let mut upload = self.upload.lock().await;
        let joined = upload.as_mut()?.await;
        *upload = None;
        Some(joined.unwrap_or_else(|error| Err(Failure::Other(format!("the upload has failed: {error}")))))
    }

    /// Waits for an upload that a backend has left behind.
    pub(super) async fn join_earlier_upload(&self) {
        if self.join_upload().await.is_some() {
            self.state.lock().backlog.setbacks += 1;
        }
    }

    /// Notes that a backend starts on unsaved files. While an upload is in progress, there is no final save yet to be cancelled.
    pub(super) async fn note_unsaved_start(&self) {
        if self.upload.lock().await.as_ref().is_none_or(LiveUpload::is_finished) {
            self.state.lock().backlog.setbacks += 1;
        }
    }
}

impl FilesKeeper {
    /// Holds a start back until the final save has succeeded or failed, if starts keep setting the key's saves back.
    pub(super) async fn let_save_catch_up(self: &Arc<Self>, key: &KeyConfig) {
        let is_behind = {
            let slot = self.slot(key);
            let state = slot.state.lock();
            state.is_open() && state.backlog.setbacks >= SETBACKS_MAX && state.exceeded.is_none()
        };
        if !is_behind || self.health.usable().is_err() {
            return;
        }
        info!(
            key.namespace,
            key = key.name,
            "its start waits for a save, since restarts keep interrupting that"
        );
        // A store that is silent fails a probe much sooner than a large upload.
        let store_fails = async {
            loop {
                sleep(CHECK_INTERVAL).await;
                if self.health.probe().await.is_err() {
                    break;
                }
                sleep(5 * CHECK_INTERVAL).await;
            }
        };
        tokio::select! {
            _ = self.look(key) => {}
            () = store_fails => {}
        }
    }

    /// Does a part of a save that precedes its commit, and tells the log if the save becomes overdue meanwhile.
    pub(super) async fn reporting_overdue<T>(&self, slot: &KeySlot, work: impl Future<Output = T>) -> T {
        let every_seconds = slot.note().map_or(0, |note| note.every_seconds);
        let limit = Duration::from_secs(every_seconds.clamp(OVERDUE_SECONDS_MIN, OVERDUE_SECONDS_MAX).into());
        let mut due = *slot.state.lock().backlog.since.get_or_insert_with(Instant::now) + limit;
        let done = CancellationToken::new();
        let work = async {
            let _done = done.drop_guard_ref();
            work.await
        };
        // A report is never abandoned halfway, or it could reach the log after the commit that is to clear it.
        let report = async {
            while timeout_at(due, done.cancelled()).await.is_err() {
                slot.state.lock().backlog.is_reported = true;
                if self.report_overdue(&slot.key, limit).await.is_ok() {
                    break;
                }
                due = Instant::now() + CHECK_INTERVAL;
            }
        };
        tokio::join!(biased; work, report).0
    }

    async fn report_overdue(&self, key: &KeyConfig, limit: Duration) -> Result<()> {
        let logged = self.read(key).await?;
        if logged.record.trouble.is_some() || !logged.record.is_open_at(&self.boot.data_id) {
            return Ok(());
        }
        let why = format!("a save is overdue: it has not finished within {limit:?}, and continues");
        self.report(key, &logged, TroubleKind::Pending, why).await
    }
}
