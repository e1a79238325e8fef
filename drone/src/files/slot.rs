//! A drone's state for one key's files: their directory, their tasks, and the lock for working on them.

use super::save_waiter::SaveWaiter;
use super::working_copies::{OtherStore, WorkingCopies, noted_at, overwrite_note, read_note};
use crate::blocking::run_blocking;
use holdfast_agent::Boot;
use holdfast_agent::files::{Failure, Result, WorkingCopy, WorkingCopyMeta};
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{Save, SaveId, Usage};
use holdfast_api::files_socket::JobResult;
use holdfast_files::LiveFiles;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Notify, OwnedMutexGuard, RwLock, Semaphore, mpsc, oneshot};
use tokio::task::AbortHandle;
use tokio_util::task::AbortOnDropHandle;

/// Limits the threads that block on working copies, so that a hung disk leaves the drone some threads.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Runs `work` on a blocking thread. Once started, it runs to completion even if this future is dropped.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    run_blocking(&THREADS, work).await
}

/// The task that captures and uploads a running backend's files. It needs no lock on the working copy:
/// whatever it reads after the backend's processes have resumed is verified.
pub(super) type LiveUpload = AbortOnDropHandle<Result<Option<CapturedSave>>>;

pub(super) struct CapturedSave {
    pub(super) save: Save,
    /// The manifest of a small save, which is not uploaded yet.
    pub(super) unsent: Option<Vec<u8>>,
}

/// The queue of save requests for the backend that holds `token`. The limits on jobs bound its length.
pub(super) struct SaverQueue {
    pub(super) token: u64,
    pub(super) waiters: mpsc::UnboundedSender<SaveWaiter>,
    /// True if the backend started with all its files saved, and a new save has begun since. The new save may
    /// capture a half-done startup, so the files are saved again before the backend becomes ready.
    pub(super) has_left_complete_save: bool,
}

#[derive(Default)]
pub(super) struct SlotTasks {
    /// The task that makes the key's final save, if the working copy differs from the last committed save.
    pub(super) closer: Option<AbortHandle>,
    /// The jobs that wait for the next attempt at the key's final save.
    pub(super) waiters: Vec<oneshot::Sender<JobResult>>,
    pub(super) saver: Option<SaverQueue>,
}

/// A working copy's disk usage, remembered from one backend to the next.
#[derive(Default, Clone, Copy)]
pub(super) struct LastUsage {
    pub(super) used: Option<Usage>,
    /// When the key's backend was killed for filling the disk.
    pub(super) filled_disk_at: Option<Instant>,
}

pub(super) struct KeySlot {
    pub(super) key: KeyConfig,
    pub(super) dir: PathBuf,
    /// The key's tasks. Lock this before `working_copy`, so that none starts or exits based on stale state.
    pub(super) tasks: Mutex<SlotTasks>,
    pub(super) working_copy: Mutex<WorkingCopy>,
    /// Wakes the task that retries the key's final save.
    pub(super) asked: Notify,
    /// The running backend's upload task. Only the holder of the key's permit locks this.
    pub(super) upload: tokio::sync::Mutex<Option<LiveUpload>>,
    /// The last backend's change tracker, kept until the final save has checked it. Dropping it blocks.
    pub(super) live: Mutex<Option<LiveFiles>>,
    pub(super) last_usage: Mutex<LastUsage>,
    /// The save that was downloaded, if no backend has had the working copy since.
    pub(super) downloaded: Mutex<Option<Save>>,
    /// Write-locked while the backend is paused for a save. Exec commands take a read lock to start, since
    /// the pause would miss a command started meanwhile.
    pub(super) stop_gate: Arc<RwLock<()>>,
    pub(super) copies: Arc<WorkingCopies>,
    permit: Arc<tokio::sync::Mutex<()>>,
    /// Held while moving the working copy or accessing its metadata, which the disk sync task also updates.
    writing: Mutex<()>,
}

/// Exclusive access to a key's working copy. A running backend also holds it.
#[derive(Clone)]
pub(super) struct KeyPermit {
    pub(super) slot: Arc<KeySlot>,
    pub(super) guard: Arc<OwnedMutexGuard<()>>,
}

impl KeyPermit {
    /// Runs `work` on a blocking thread, which holds the permit to the end even if this future is dropped.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&KeySlot) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.clone();
        blocking(move || (work(&permit.slot), permit).0).await
    }
}

impl KeySlot {
    pub(super) fn new(key: KeyConfig, copies: Arc<WorkingCopies>, boot: Boot) -> Self {
        Self {
            dir: copies.dir_of(&key),
            key,
            tasks: Mutex::default(),
            working_copy: Mutex::new(WorkingCopy::new(boot)),
            asked: Notify::new(),
            upload: Default::default(),
            live: Mutex::default(),
            last_usage: Mutex::default(),
            downloaded: Mutex::default(),
            stop_gate: Arc::default(),
            copies,
            permit: Arc::default(),
            writing: Mutex::default(),
        }
    }

    pub(super) async fn acquire(self: &Arc<Self>) -> KeyPermit {
        KeyPermit { slot: Arc::clone(self), guard: Arc::new(Arc::clone(&self.permit).lock_owned().await) }
    }

    pub(super) fn note(&self) -> Option<WorkingCopyMeta> {
        self.working_copy.lock().note.clone()
    }

    /// Queues `waiter` for the next save pass of the backend with `token`, or fails it if there is none.
    pub(super) fn request_save(&self, token: u64, waiter: SaveWaiter) {
        if let Some(saver) = self.tasks.lock().saver.as_ref().filter(|saver| saver.token == token) {
            drop(saver.waiters.send(waiter));
        }
    }

    /// Waits for the key's upload, if there is one. Cancel-safe: the upload continues.
    pub(super) async fn join_upload(&self) -> Option<Result<Option<CapturedSave>>> {
        let mut upload = self.upload.lock().await;
        let joined = upload.as_mut()?.await;
        *upload = None;
        Some(joined.unwrap_or_else(|error| Err(Failure::Other(format!("the upload has failed: {error}")))))
    }

    /// Waits for any upload that the previous backend left running, and counts it as an interrupted save.
    pub(super) async fn join_earlier_upload(&self) {
        if self.join_upload().await.is_some() {
            self.working_copy.lock().backlog.setbacks += 1;
        }
    }

    /// Rereads the working copy's metadata, since the operator may have deleted or replaced the copy. Blocks.
    pub(super) fn refresh(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        let found = self.copies.examine(&self.dir, OtherStore::SetAside)?;
        if found.as_ref().is_some_and(|(key, _)| *key != self.key) {
            return Err(io::Error::other(format!("{} is the copy of another key", self.dir.display())));
        }
        self.working_copy.lock().refresh(found.map(|(_, note)| note));
        Ok(())
    }

    /// Applies `change` to the working copy's metadata and syncs that, unless `change` returns false. Blocks.
    pub(super) fn change_note(&self, change: impl FnOnce(&mut WorkingCopyMeta) -> bool) -> io::Result<()> {
        let _writing = self.writing.lock();
        let mut note = self.note().ok_or(io::ErrorKind::NotFound)?;
        let before = (note.facts.base, note.facts.opened);
        if change(&mut note) {
            let noted_at = noted_at(&self.dir)?;
            let file = overwrite_note(&self.dir, &note)?;
            if before == (note.facts.base, note.facts.opened) {
                file.set_modified(noted_at)?;
            }
            file.sync_data()?;
            self.working_copy.lock().note = Some(note);
        }
        Ok(())
    }

    /// Records in the working copy's metadata that it is based on `save`, without fsync. Blocks.
    pub(super) fn note_commit(&self, save: SaveId) -> io::Result<()> {
        let _writing = self.writing.lock();
        let mut note = self.note().ok_or(io::ErrorKind::NotFound)?;
        note.facts.base = Some(save);
        overwrite_note(&self.dir, &note)?;
        self.working_copy.lock().note = Some(note);
        Ok(())
    }

    /// Returns true if the metadata file names an older save than the one in memory, which happens if the
    /// directory was restored from a backup. Blocks.
    pub(super) fn has_earlier_note(&self) -> bool {
        let notes = read_note(&self.dir).ok().flatten().zip(self.note());
        notes.is_some_and(|(found, known)| found.facts.base < known.facts.base)
    }

    /// Drops `live`, which tracks the files that the last backend changed. Blocks.
    pub(super) fn forget_live(&self) {
        let live = self.live.lock().take();
        drop(live);
    }

    pub(super) fn discard(&self) -> io::Result<()> {
        self.give_up(|| self.copies.discard(&self.dir))
    }

    pub(super) fn set_aside(&self) -> io::Result<()> {
        self.give_up(|| self.copies.set_aside(&self.dir, Some(&self.key), "the key cannot go on from them"))
    }

    /// Removes the working copy by calling `remove`. Blocks. The caller must hold the key's lock, `permit`.
    fn give_up(&self, remove: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        self.forget_live();
        let _writing = self.writing.lock();
        remove()?;
        self.working_copy.lock().note = None;
        *self.last_usage.lock() = LastUsage::default();
        Ok(())
    }

    /// Deletes the working copy if it is an unused cache, and returns whether it did. Blocks.
    pub(super) fn evict(&self) -> io::Result<bool> {
        let Ok(_permit) = self.permit.try_lock() else { return Ok(false) };
        self.refresh()?;
        let is_cache = self.working_copy.lock().may_be_evicted();
        if is_cache { self.discard().map(|()| true) } else { Ok(false) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_agent::files::{FilesEffect, FilesEvent, Logged, WorkingCopyClose};
    use holdfast_api::files_record::Note;
    use std::ops::ControlFlow::Continue;

    fn slot_with_copy(data_dir: &std::path::Path) -> Arc<KeySlot> {
        let copies = Arc::new(WorkingCopies::new(data_dir, "file:///store"));
        let key = KeyConfig { name: "a".into(), ..KeyConfig::default() };
        let facts =
            Note { data_id: "d".into(), boot_id: "b".into(), base: None, opened: None, is_synced: true };
        let note = WorkingCopyMeta::new(facts, "ba-1");
        copies.begin(&key, &note).unwrap().install_empty(&key).unwrap();
        let slot = Arc::new(KeySlot::new(key, copies, Boot { id: "b".into(), data_id: "d".into() }));
        slot.refresh().unwrap();
        slot
    }

    #[tokio::test]
    async fn a_copy_is_not_evicted_during_another_turn() {
        let data_dir = tempfile::tempdir().unwrap();
        let slot = slot_with_copy(data_dir.path());
        assert!(!slot.evict().unwrap(), "it has not been compared with its record");
        let mut close = WorkingCopyClose::new(true);
        let mut event = FilesEvent::Done;
        while let Continue(effects) =
            close.step(&mut slot.working_copy.lock(), Ok(event), Instant::now()).unwrap()
        {
            event = if let [FilesEffect::Read] = effects[..] { without_record() } else { FilesEvent::Done };
        }
        let permit = slot.acquire().await;
        assert!(!slot.evict().unwrap());
        drop(permit);
        assert!(slot.evict().unwrap() && !slot.dir.exists() && slot.note().is_none());
    }

    fn without_record() -> FilesEvent {
        let log = serde_json::json!({"verdict": "Done", "cluster_id": "c", "epoch": 1, "is_owner": true,
            "is_awaited": false, "is_settled": true, "wall_ms": 0, "keys": []});
        let log = serde_json::from_value(log).unwrap();
        Logged { log, record: Default::default(), held_by: None, is_foreign: false }.into()
    }

    #[tokio::test]
    async fn a_cancelled_operation_keeps_its_turn_until_the_disk_is_done() {
        let data_dir = tempfile::tempdir().unwrap();
        let slot = slot_with_copy(data_dir.path());
        let (begin, begun) = oneshot::channel();
        let (finish, finished) = oneshot::channel::<()>();
        let work = move |slot: &KeySlot| {
            begin.send(()).unwrap();
            finished.blocking_recv().unwrap();
            slot.discard()
        };
        tokio::select! {
            _ = async { slot.acquire().await.on_disk(work).await } => panic!("the work cannot be done"),
            _ = begun => {}
        }
        assert!(slot.permit.try_lock().is_err());
        finish.send(()).unwrap();
        assert_eq!(slot.acquire().await.slot.note(), None);
    }

    #[test]
    fn a_copy_whose_files_were_deleted_is_forgotten() {
        let data_dir = tempfile::tempdir().unwrap();
        let slot = slot_with_copy(data_dir.path());
        assert!(slot.note().is_some());
        std::fs::remove_dir(slot.dir.join("data")).unwrap();
        slot.refresh().unwrap();
        assert!(slot.note().is_none() && !slot.dir.exists());
    }
}
