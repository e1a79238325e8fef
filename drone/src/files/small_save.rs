//! The fast path for small saves to the built-in store: one query uploads, commits and answers waiting jobs.
//!
//! If that query fails, the save is uploaded normally. Only that path handles a full, slow or damaged store.

use super::keeper::FilesKeeper;
use super::link::{FilesSession, ask_in};
use super::overdue::reporting_overdue;
use super::save_waiter::SaveWaiter;
use super::worker::KeyWorker;
use holdfast_agent::files::{FilesEffect, FilesEvent, Result};
use holdfast_api::files_record::{FilesChange, Save, SaveId, Verdict};
use holdfast_api::files_socket::{FilesQuery, SMALL_SAVE_BYTES_MAX, SmallSave};
use holdfast_files::ObjectName;
use holdfast_types::files::CLUSTER_STORE;
use std::sync::Arc;
use std::time::Duration;

/// A controller counts as distant if its fastest reply in this session took at least this long.
const FAR_REPLY: Duration = Duration::from_millis(10);
/// Size limit of a small save if the controller is distant. A connection that has been idle sends only 4 KiB
/// per round trip, so a separate upload is faster for larger saves.
const FAR_BYTES_MAX: usize = 6 << 10;

/// Returns the current session with a controller, if the store accepts small saves inside commit messages.
fn small_save_session(keeper: &FilesKeeper) -> Option<Arc<FilesSession>> {
    keeper.link.session.borrow().clone().filter(|_| keeper.settings.store.url() == CLUSTER_STORE)
}

/// Returns the size up to which a manifest is sent together with its commit.
pub(super) fn small_save_bytes_max(keeper: &FilesKeeper) -> usize {
    match small_save_session(keeper) {
        Some(session) if session.fastest_reply() < FAR_REPLY => SMALL_SAVE_BYTES_MAX,
        Some(_) => FAR_BYTES_MAX,
        None => 0,
    }
}

/// Sends a small save's `manifest` together with its commit, or else uploads and commits it separately.
pub(super) async fn commit_small_save(
    worker: &KeyWorker,
    parent: Option<SaveId>,
    save: Save,
    manifest: Vec<u8>,
    waiters: &mut [SaveWaiter],
) -> Result<FilesEvent> {
    let keeper = &worker.keeper;
    let slot = &worker.permit.slot;
    let mut replied = Ok(());
    if let Some(session) = small_save_session(keeper) {
        let jobs = waiters.iter().filter_map(|waiter| waiter.job_in(&session)).collect();
        let small = SmallSave { key: slot.key.clone(), parent, save, manifest: manifest.clone(), jobs };
        match ask_in(&session, FilesQuery::Commit(Box::new(small))).await {
            Ok(reply) if reply.verdict == Verdict::Done => {
                waiters.iter_mut().for_each(|waiter| waiter.note_commit_in(&session));
                keeper.counters.saves.inc();
                return Ok(keeper.logged(reply)?.into());
            }
            other => replied = other.map(drop),
        }
    }
    // Fall back to a separate upload, even if the commit above got no reply and may have succeeded. The
    // upload lets this drone set `backlog.uploaded`, without which the next save would reread every file.
    let store = keeper.store_of(&slot.key);
    let upload = store.put_save(ObjectName { save: save.id, part: 0 }, vec![manifest.into()]);
    Box::pin(reporting_overdue(keeper, slot, keeper.health.request(upload))).await?;
    slot.working_copy.lock().backlog.uploaded = Some((save.id, parent));
    replied?;
    let commit = FilesEffect::Commit(save.id.generation.epoch, FilesChange::Commit { parent, save });
    Box::pin(worker.carry_out(commit)).await
}
