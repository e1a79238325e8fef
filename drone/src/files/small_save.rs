//! Sends a small save of a running backend to the built-in store in one query, which uploads it, commits it
//! and ends the jobs that wait for it.
//!
//! If that does not succeed, the save is uploaded like any other. So only that path deals with a store that
//! is full, slow or damaged.

use super::keeper::FilesKeeper;
use super::link::{FilesSession, ask_in};
use super::overdue::reporting_overdue;
use super::save_waiter::SaveWaiter;
use super::worker::KeyWorker;
use holdfast_agent::files::{FilesEffect, FilesEvent, Result};
use holdfast_api::files_record::{FilesChange, Save, SaveId, Verdict};
use holdfast_api::files_socket::{FilesQuery, SMALL_SAVE_BYTES_MAX, SmallSave};
use holdfast_files::ObjectName;
use std::sync::Arc;
use std::time::Duration;

/// A session whose fastest reply took this long has a long or slow link.
const FAR_REPLY: Duration = Duration::from_millis(10);
/// The largest small save on such a link. An idle session sends only 4 KiB in a round trip, so an upload of
/// its own is faster for more.
const FAR_BYTES_MAX: usize = 6 << 10;

/// The size up to which a manifest is to be sent with its commit.
pub(super) fn small_save_bytes_max(keeper: &FilesKeeper) -> usize {
    match &*keeper.small_save_session.lock() {
        Some(session) if session.fastest_reply() < FAR_REPLY => SMALL_SAVE_BYTES_MAX,
        Some(_) => FAR_BYTES_MAX,
        None => 0,
    }
}

/// Carries out a [`FilesEffect::Commit`] of a save that the store does not have yet. `waiters` are those of
/// the pass that has captured it.
pub(super) async fn commit_small_save(
    worker: &KeyWorker,
    parent: Option<SaveId>,
    save: Save,
    manifest: Vec<u8>,
    waiters: &mut [SaveWaiter],
) -> Result<FilesEvent> {
    let keeper = &worker.keeper;
    let slot = &worker.permit.slot;
    let session: Option<Arc<FilesSession>> = keeper.small_save_session.lock().clone();
    let mut replied = Ok(());
    if let Some(session) = session {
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
    // Also if the outcome is unknown: the next save builds on this one, or has to read every file again.
    let store = keeper.store_of(&slot.key);
    let upload = store.put_save(ObjectName { save: save.id, part: 0 }, vec![manifest.into()]);
    Box::pin(reporting_overdue(keeper, slot, keeper.health.request(upload))).await?;
    slot.working_copy.lock().backlog.uploaded = Some((save.id, parent));
    replied?;
    let commit = FilesEffect::Commit(save.id.generation.epoch, FilesChange::Commit { parent, save });
    Box::pin(worker.carry_out(commit)).await
}
