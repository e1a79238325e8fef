//! What the drone knows of one key's files, and whose turn it is to work on them.

use super::backlog::{Backlog, LiveUpload};
use super::copies::{Copies, CopyNote, DATA};
use holdfast_api::KeyConfig;
use holdfast_api::files_record::{FilesRecord, Save, SaveId};
use holdfast_api::files_socket::JobResult;
use parking_lot::Mutex;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Notify, OwnedMutexGuard, Semaphore, mpsc, oneshot};
use tokio::task::{AbortHandle, spawn_blocking};

/// One permit for each thread that may wait for the copies. If the disk hangs, the drone needs the other threads.
static THREADS: Semaphore = Semaphore::const_new(64);

/// Work that has begun runs to its end even if this future is dropped.
pub(super) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    // It is never closed.
    let permit = THREADS.acquire().await;
    spawn_blocking(move || (work(), permit).0).await?
}

/// A save that is in the store, and perhaps not in the log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Uploaded {
    pub(super) save: Save,
    pub(super) parent: Option<SaveId>,
    pub(super) reuses: bool,
}

/// The way to the saver of the backend with this token. The permits of jobs bound it.
pub(super) struct SaverQueue {
    pub(super) token: u64,
    pub(super) askers: mpsc::UnboundedSender<oneshot::Sender<JobResult>>,
}

#[derive(Default)]
pub(super) struct SlotState {
    /// Absent without a copy.
    pub(super) note: Option<CopyNote>,
    /// The key's backends that this process is starting or has started, and that have not ended.
    pub(super) backends: usize,
    /// It is known that nothing is left of the note's backend.
    pub(super) is_vacant: bool,
    /// Whether a file was still open for writing after that backend's end. Absent until that is checked.
    pub(super) has_stray_writer: Option<bool>,
    /// The record may be open at this drone, whatever the note says.
    pub(super) may_be_open: bool,
    /// The task that compares the copy with its record, and saves it.
    pub(super) closer: Option<AbortHandle>,
    /// The jobs that wait for the closer's next attempt.
    pub(super) askers: Vec<oneshot::Sender<JobResult>>,
    pub(super) uploaded: Option<Uploaded>,
    pub(super) backlog: Backlog,
    pub(super) last_attempt: Option<SaveId>,
    /// Of a running backend. The note's base may be older.
    pub(super) last_committed: Option<SaveId>,
    pub(super) saver: Option<SaverQueue>,
    /// The limit that the files exceed. Only a backend or the operator can change that, so they are not read again until then.
    pub(super) exceeded: Option<String>,
    /// The last save has failed for this machine's sake, and not for the store's.
    pub(super) has_disk_failed: bool,
    /// The store's largest save is damaged after a take-over, so the key starts nowhere until an operator replaces it.
    pub(super) awaits_operator: bool,
    /// The epoch and the record for which the closer has found nothing to do.
    pub(super) settled: Option<Box<(u64, FilesRecord)>>,
    pub(super) compared_at: Option<Instant>,
}

impl SlotState {
    /// Whether the copy or the record has still to be closed.
    pub(super) fn is_open(&self) -> bool {
        self.may_be_open || self.note.as_ref().is_some_and(CopyNote::is_open)
    }

    pub(super) fn is_settled(&self, epoch: u64, record: &FilesRecord) -> bool {
        self.settled.as_ref().is_some_and(|it| it.0 == epoch && it.1 == *record)
    }
}

pub(super) struct KeySlot {
    pub(super) key: KeyConfig,
    pub(super) dir: PathBuf,
    pub(super) state: Mutex<SlotState>,
    /// Ends a pause of the closer.
    pub(super) asked: Notify,
    /// Only the holder of the turn locks it.
    pub(super) upload: tokio::sync::Mutex<Option<LiveUpload>>,
    copies: Arc<Copies>,
    turn: Arc<tokio::sync::Mutex<()>>,
    /// Held while the copy is moved or its note is read or written, because a sync is noted without a turn.
    writing: Mutex<()>,
}

/// The right to work on a key's copy. A running backend has it too.
#[derive(Clone)]
pub(super) struct Turn {
    pub(super) slot: Arc<KeySlot>,
    pub(super) guard: Arc<OwnedMutexGuard<()>>,
}

impl Turn {
    /// The work keeps the turn, so the next operation waits for it even if this one is cancelled.
    pub(super) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce(&KeySlot) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let turn = self.clone();
        blocking(move || (work(&turn.slot), turn).0).await
    }

    /// Finds out, once after each backend's end, whether one of its writes may still be in flight.
    pub(super) async fn check_stray_writers(&self) -> io::Result<()> {
        let is_open = self.slot.note().is_some_and(|note| note.is_open());
        if !is_open || self.slot.state.lock().has_stray_writer.is_some() {
            return Ok(());
        }
        self.on_disk(|slot| {
            let is_found = holdfast_files::has_writers(&slot.dir.join(DATA));
            slot.state.lock().has_stray_writer = Some(is_found);
            Ok(())
        })
        .await
    }
}

impl KeySlot {
    pub(super) fn new(key: KeyConfig, copies: Arc<Copies>) -> Self {
        Self {
            dir: copies.dir_of(&key),
            key,
            state: Mutex::default(),
            asked: Notify::new(),
            upload: Default::default(),
            copies,
            turn: Arc::default(),
            writing: Mutex::default(),
        }
    }

    pub(super) async fn turn(self: &Arc<Self>) -> Turn {
        Turn { slot: Arc::clone(self), guard: Arc::new(Arc::clone(&self.turn).lock_owned().await) }
    }

    pub(super) fn note(&self) -> Option<CopyNote> {
        self.state.lock().note.clone()
    }

    /// Reads the note again, since the operator may have deleted or replaced the copy. It blocks.
    pub(super) fn refresh(&self) -> io::Result<()> {
        let _writing = self.writing.lock();
        let found = self.copies.examine(&self.dir, true)?;
        if found.as_ref().is_some_and(|(key, _)| *key != self.key) {
            return Err(io::Error::other(format!("{} is the copy of another key", self.dir.display())));
        }
        let mut state = self.state.lock();
        let known = state.note.take();
        state.note = found.map(|(_, found)| {
            let is_same = |known: &CopyNote| known.facts == found.facts && known.backend == found.backend;
            known.filter(is_same).unwrap_or(found)
        });
        Ok(())
    }

    /// Changes the note durably, unless `change` returns false. It blocks.
    pub(super) fn change_note(&self, change: impl FnOnce(&mut CopyNote) -> bool) -> io::Result<()> {
        let _writing = self.writing.lock();
        let mut note = self.note().ok_or(io::ErrorKind::NotFound)?;
        if change(&mut note) {
            note.overwrite(&self.dir)?;
            self.state.lock().note = Some(note);
        }
        Ok(())
    }

    /// Deletes the copy, or sets it aside. It blocks, and needs the turn.
    pub(super) fn give_up(&self, is_unsaved: bool) -> io::Result<()> {
        let _writing = self.writing.lock();
        if is_unsaved {
            self.copies.set_aside(&self.dir, Some(&self.key), "the key cannot go on from them")?;
        } else {
            self.copies.discard(&self.dir)?;
        }
        self.state.lock().note = None;
        Ok(())
    }

    /// Deletes the copy if it is only a cache and nothing uses it. It blocks.
    pub(super) fn evict(&self) -> io::Result<bool> {
        let Ok(_turn) = self.turn.try_lock() else { return Ok(false) };
        self.refresh()?;
        let state = self.state.lock();
        // Only the log can show that a closed note does not stand for an open record.
        let is_cache =
            state.note.is_some() && !state.is_open() && state.backends == 0 && state.settled.is_some();
        drop(state);
        if is_cache { self.give_up(false).map(|()| true) } else { Ok(false) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files_record::{Generation, Note};

    fn slot_with_copy(data_dir: &std::path::Path) -> Arc<KeySlot> {
        let copies = Arc::new(Copies::new(data_dir, "file:///store"));
        let key = KeyConfig { name: "a".into(), ..KeyConfig::default() };
        let facts =
            Note { data_id: "d".into(), boot_id: "b".into(), base: None, opened: None, is_synced: true };
        let note = CopyNote::new(facts, "ba-1");
        copies.begin(&key, &note).unwrap().install(&key, true).unwrap();
        let slot = Arc::new(KeySlot::new(key, copies));
        slot.refresh().unwrap();
        slot
    }

    #[tokio::test]
    async fn a_copy_that_is_open_or_in_use_is_not_evicted() {
        let data_dir = tempfile::tempdir().unwrap();
        let slot = slot_with_copy(data_dir.path());
        let set_opened = |opened| {
            let change = |note: &mut CopyNote| {
                note.facts.opened = opened;
                true
            };
            slot.change_note(change).unwrap();
        };
        let turn = slot.turn().await;
        assert!(!slot.evict().unwrap());
        drop(turn);
        set_opened(Some(Generation::default()));
        assert!(!slot.evict().unwrap());
        set_opened(None);
        slot.state.lock().may_be_open = true;
        assert!(!slot.evict().unwrap());
        slot.state.lock().may_be_open = false;
        assert!(!slot.evict().unwrap(), "it has not been compared with its record");
        slot.state.lock().settled = Some(Box::default());
        assert!(slot.evict().unwrap() && !slot.dir.exists() && slot.note().is_none());
    }

    #[tokio::test]
    async fn a_cancelled_operation_keeps_its_turn_until_the_disk_is_done() {
        let data_dir = tempfile::tempdir().unwrap();
        let slot = slot_with_copy(data_dir.path());
        let ((begin, begun), (finish, finished)) = (oneshot::channel(), oneshot::channel::<()>());
        let work = move |slot: &KeySlot| {
            begin.send(()).unwrap();
            finished.blocking_recv().unwrap();
            slot.give_up(false)
        };
        tokio::select! {
            _ = async { slot.turn().await.on_disk(work).await } => panic!("the work cannot be done"),
            _ = begun => {}
        }
        assert!(slot.turn.try_lock().is_err());
        finish.send(()).unwrap();
        assert_eq!(slot.turn().await.slot.note(), None);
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
