//! Reports overdue saves to the controllers.

use super::keeper::FilesKeeper;
use super::slot::KeySlot;
use crate::config::FILES_OVERDUE_MS;
use holdfast_agent::files::Result;
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{FilesChange, SaveProblemKind};
use std::time::{Duration, Instant};
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);

/// Runs `work`, a part of a save. Tells the controller if the save meanwhile takes longer than both the key's
/// save interval (capped at 10 minutes) and `--files-overdue-after`.
pub(super) async fn reporting_overdue<T>(
    keeper: &FilesKeeper,
    slot: &KeySlot,
    work: impl Future<Output = T>,
) -> T {
    let interval_ms = slot.note().map_or(0, |note| u64::from(note.every_seconds) * 1_000);
    let limit_ms = interval_ms.min(*FILES_OVERDUE_MS.end()).max(keeper.settings.overdue_after_ms);
    let limit = Duration::from_millis(limit_ms);
    let mut due = *slot.working_copy.lock().backlog.since.get_or_insert_with(Instant::now) + limit;
    let done = CancellationToken::new();
    let work = async {
        let _done = done.drop_guard_ref();
        work.await
    };
    // Never cancel a report that was sent, even if `work` ends. It could then reach the Raft log after this
    // save's commit, which is what clears the overdue mark.
    let report = async {
        while timeout_at(due.into(), done.cancelled()).await.is_err() {
            slot.working_copy.lock().backlog.is_reported = true;
            if report_overdue(keeper, &slot.key, limit).await.is_ok() {
                break;
            }
            due = Instant::now() + REPORT_INTERVAL;
        }
    };
    tokio::join!(biased; work, report).0
}

async fn report_overdue(keeper: &FilesKeeper, key: &KeyConfig, limit: Duration) -> Result<()> {
    let logged = keeper.read(key).await?;
    if logged.record.save_problem.is_some() || !logged.record.is_open_at(&keeper.boot.data_id) {
        return Ok(());
    }
    let message = format!("a save is overdue: it has not finished within {limit:?}, and continues");
    let save_problem = FilesChange::SaveProblem {
        generation: logged.record.generation,
        kind: SaveProblemKind::Pending,
        message,
    };
    keeper.apply(key, logged.log.epoch, save_problem).await.map(drop)
}
