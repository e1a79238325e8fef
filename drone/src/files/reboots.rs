//! What makes a copy usable after a power loss: a sync that nothing has written after, or a comparison with the head.
//!
//! A file system may keep any part of what was not synced, such as the deletion of an old file without the content of the one that
//! has replaced it. So an earlier sync says nothing about a copy that a backend has had since.

use super::copies::DATA;
use super::failure::Result;
use super::keeper::{FilesKeeper, Logged};
use super::slot::{KeySlot, Turn, blocking};
use holdfast_api::files_record::{FilesChange, Note, Save, SaveKind};
use holdfast_files::Progress;
use std::fs::{self, File};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

/// Lets a restart or a small final save finish first. Writing a copy back delays every other sync on that disk.
const SYNC_DELAY: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(10);

impl FilesKeeper {
    /// Has the copy synced soon. The caller has its turn, and nothing is left of its backend.
    pub(super) fn request_sync(&self, turn: &Turn) {
        if let Some(note) = &mut turn.slot.state.lock().note {
            note.await_sync(&self.boot.id);
        }
        self.needs_sync.notify_one();
    }

    /// Has the file system synced soon, for a running backend that has gone quiet. That proves nothing, but after a power loss its copy
    /// then equals the head, however long the kernel would have waited to write it back.
    pub(super) fn request_flush(&self) {
        self.needs_flush.store(true, Relaxed);
        self.needs_sync.notify_one();
    }

    /// Syncs the file system when copies wait for that, and then notes that they survive a power loss.
    pub(super) async fn keep_syncing(self: Arc<Self>) {
        loop {
            let slots =
                self.slots_where(|state| state.note.as_ref().is_some_and(|it| it.unsynced_since.is_some()));
            if !self.needs_flush.swap(false, Relaxed) && slots.is_empty() {
                let _ = timeout(IDLE_INTERVAL, self.needs_sync.notified()).await;
                continue;
            }
            sleep(SYNC_DELAY).await;
            let root = self.copies.root.clone();
            match blocking(move || Ok(sync(&File::open(root)?, &slots))).await {
                Ok(Ok(())) => {}
                // The kernel may have dropped what it could not write, and a second sync would succeed.
                Ok(Err(e)) => {
                    return warn!(
                        "cannot sync the keys' files, so they will not be trusted after a reboot: {e}"
                    );
                }
                Err(e) => {
                    warn!("cannot sync the keys' files, and will try again: {e}");
                    sleep(IDLE_INTERVAL).await;
                }
            }
        }
    }

    /// Marks a copy that was in use at a power loss as whole, if it equals the head. Its key then goes on without a loss.
    pub(super) async fn check_after_reboot(
        &self,
        turn: &Turn,
        logged: &Logged,
        head: Option<Save>,
    ) -> Result<()> {
        let slot = &turn.slot;
        let is_doubtful = slot.note().is_some_and(|note| note.facts.needs_comparison(head, self.here()));
        if !is_doubtful || self.is_foreign(&logged.record) || !self.equals(turn, head).await? {
            return Ok(());
        }
        if logged.record.is_open_at(&self.boot.data_id) {
            slot.state.lock().may_be_open = true;
            self.report_reboot(turn, logged).await?;
        }
        let base = head.map(|head| head.id);
        let boot_id = self.boot.id.clone();
        // A record from before a take-over may not know this drone, which then has still to reopen it.
        let opened = slot.note().and_then(|note| note.facts.opened).filter(|_| !logged.is_current());
        let close = move |slot: &KeySlot| {
            slot.change_note(|note| {
                note.facts = Note { base, opened, boot_id, is_synced: true, ..note.facts.clone() };
                true
            })
        };
        turn.on_disk(close).await?;
        info!(slot.key.namespace, key = slot.key.name, "after the reboot its files equal their last save");
        Ok(())
    }

    async fn equals(&self, turn: &Turn, head: Option<Save>) -> Result<bool> {
        let dir = turn.slot.dir.join(DATA);
        let Some(save) = head.filter(|head| head.kind != SaveKind::Delete) else {
            return Ok(turn.on_disk(move |_| Ok(fs::read_dir(dir)?.next().is_none())).await?);
        };
        let store = self.store_of(&turn.slot.key);
        let progress = Progress::default();
        self.health.transfer(&progress, store.equals(save.id, &dir, &progress)).await
    }

    /// Tells the log if the home's usable copy has come through a reboot while it was open.
    pub(super) async fn report_reboot(&self, turn: &Turn, logged: &Logged) -> Result<()> {
        let has_rebooted =
            turn.slot.note().is_some_and(|note| note.is_open() && note.facts.boot_id != self.boot.id);
        let generation = logged.record.generation;
        if has_rebooted && logged.is_current() && logged.record.abandoned < generation {
            let rebooted = FilesChange::Rebooted { generation, head: logged.record.head_id() };
            self.apply(&turn.slot.key, logged.log.epoch, rebooted).await?;
        }
        Ok(())
    }
}

/// It blocks.
fn sync(root: &File, slots: &[Arc<KeySlot>]) -> nix::Result<()> {
    let began = Instant::now();
    nix::unistd::syncfs(root)?;
    for slot in slots {
        // A note that cannot be written stays unsynced, and a copy that is gone needs none.
        let _ = slot.change_note(|note| {
            let is_covered = note.unsynced_since.take_if(|since| *since < began).is_some();
            note.facts.is_synced |= is_covered;
            is_covered
        });
    }
    Ok(())
}
