//! The task that saves a key's files after its backend has ended. It retries until the Raft state records
//! that nothing is left to save.

use super::keeper::FilesKeeper;
use super::slot::KeySlot;
use super::worker::KeyWorker;
use holdfast_agent::files::{Failure, Result, WorkingCopyClose};
use holdfast_api::KeyConfig;
use holdfast_api::backoff::Backoff;
use holdfast_api::files_record::Save;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tracing::{debug, info, warn};

/// Backoff for failed uploads. They are retried forever, since the working copy may be the only copy.
const UPLOAD_PAUSES: Backoff = Backoff::from_ms(500, 10_000);
/// How often the key's entry in the Raft state is polled, to notice soon that another drone wants the key.
const POLL: Duration = Duration::from_secs(1);
/// Time between checks of the file store while a key's start waits for its final save.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);

/// Starts the key's final-save task, if it has none. Returns false instead if a backend uses the files.
pub(super) fn close(keeper: &Arc<FilesKeeper>, slot: &Arc<KeySlot>) -> bool {
    let mut tasks = slot.tasks.lock();
    if keeper.is_watched(&slot.working_copy.lock()) {
        return false;
    }
    if tasks.closer.as_ref().is_none_or(|closer| closer.is_finished()) {
        let closer = keeper.tasks.spawn(keep_closing(Arc::clone(keeper), Arc::clone(slot)));
        tasks.closer = Some(closer.abort_handle());
    }
    true
}

/// Retries the final save of the key's files until they are marked as fully saved, both on disk and in the
/// Raft state. A new backend of the key aborts this task.
async fn keep_closing(keeper: Arc<FilesKeeper>, slot: Arc<KeySlot>) {
    keeper.loaded.cancelled().await;
    let KeyConfig { namespace, name: key, .. } = &slot.key;
    let mut pauses = UPLOAD_PAUSES;
    let mut failed_until = None;
    loop {
        let waiters = std::mem::take(&mut slot.tasks.lock().waiters);
        let is_due = !waiters.is_empty() || failed_until.is_none_or(|until| Instant::now() >= until);
        let worker = KeyWorker::new(&keeper, &slot).await;
        if !waiters.is_empty() {
            slot.working_copy.lock().invalidate_close();
        }
        let mut attempt = WorkingCopyClose::new(is_due);
        let result = worker.run(|copy, outcome, now| attempt.step(copy, outcome, now)).await;
        drop(worker);
        for waiter in waiters {
            let _ = waiter.send(result.as_ref().map(|()| Vec::new()).map_err(Failure::for_controller));
        }
        match &result {
            Ok(()) if failed_until.is_some() => {
                info!(namespace, key, "the key's files no longer wait to be saved")
            }
            Ok(()) => {}
            Err(failure) if failure.is_save_problem() || matches!(failure, Failure::Refused(_)) => {
                if failed_until.replace(Instant::now() + pauses.next_pause()).is_none() {
                    warn!(namespace, key, "cannot save or check its files, and will try again: {failure}");
                }
            }
            Err(failure) => debug!(namespace, key, "final save postponed: {failure}"),
        }
        {
            let mut tasks = slot.tasks.lock();
            let mut copy = slot.working_copy.lock();
            copy.compared_at = Some(Instant::now());
            if tasks.waiters.is_empty() && (!copy.is_open() || keeper.is_watched(&copy)) {
                tasks.closer.take_if(|closer| closer.id() == tokio::task::id());
                return;
            }
        }
        let pause = if result.is_ok() { POLL / 10 } else { POLL };
        let _ = timeout(pause, slot.asked.notified()).await;
    }
}

/// Triggers an immediate attempt at the key's final save, and waits for the result.
pub(super) async fn close_now(keeper: &Arc<FilesKeeper>, key: &KeyConfig) -> Result<Vec<Save>> {
    let slot = keeper.slot(key);
    let (waiter, result) = oneshot::channel();
    slot.tasks.lock().waiters.push(waiter);
    if !close(keeper, &slot) {
        slot.tasks.lock().waiters.clear();
    }
    slot.asked.notify_one();
    Ok(result.await.map_err(|_| Failure::NotYet("a backend has the key's files"))??)
}

/// Delays a backend's start if restarts of its key keep interrupting the saves of the key's files. Waits
/// until the previous backend's files are saved, or that save has failed.
pub(super) async fn wait_for_final_save(keeper: &Arc<FilesKeeper>, key: &KeyConfig) {
    let is_behind = keeper.slot(key).working_copy.lock().is_behind();
    if !is_behind || keeper.health.usable().is_err() {
        return;
    }
    info!(key.namespace, key = key.name, "start delayed for a save that restarts keep interrupting");
    // Stop waiting if a test write to the store fails. That shows an outage sooner than a large upload does.
    let store_fails = async {
        loop {
            sleep(PROBE_INTERVAL).await;
            if keeper.health.probe().await.is_err() {
                break;
            }
            sleep(5 * PROBE_INTERVAL).await;
        }
    };
    tokio::select! {
        _ = close_now(keeper, key) => {}
        () = store_fails => {}
    }
}
