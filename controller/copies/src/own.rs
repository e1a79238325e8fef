//! This controller's replica: reads and writes its objects, and tracks the health of its disk.
//!
//! Only a bounded set of threads uses the disk, so a hanging disk blocks nothing else in the controller.

use crate::contents::{Contents, Fingerprint};
use crate::disk::{Disk, DiskObject, Incoming, Space, fingerprint_of};
use crate::error::{FULL, NO_INODES, ReplicaError, Result};
use crate::marker::Marker;
use crate::opening::CONSENT;
use crate::raft::RaftNode;
use crate::wire::SizeClass::{self, Bulk, Small};
use crate::wire::{Integrity, Progress, Report, SMALL_BYTES_MAX};
use bytes::Bytes;
use holdfast_files::{Folder, ObjectName, identify_manifest};
use holdfast_types::files::{DirectoryId, SaveKind};
use holdfast_types::if_there;
use parking_lot::{Mutex, MutexGuard};
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::mem::DropGuard;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot, watch};
use tokio::time::Instant;

/// The number of threads for small objects, whose concurrent syncs share journal commits.
const SMALL_THREADS: usize = 32;
const BULK_THREADS: usize = 2;
/// The disk counts as failing while any operation has been running for longer than this.
const STALL: Duration = Duration::from_secs(5);
/// Maximum number of damaged objects that are tracked in memory. The scrub finds any others again.
const DAMAGED_MAX: usize = 10_000;
/// The number of locks that serialise writes of fetched objects. The lock is chosen by the object's size, so
/// that a duplicate waits until the first copy is written and can then be hard-linked to it.
const FETCH_LANES: usize = 16;

/// The problem that a directory reports until its first attempt to open has finished.
pub(crate) const OPENING: &str = "it is not open yet";

/// The objects that a running garbage collection must not delete. Lives until its last deletion has ended.
#[derive(Default)]
struct Pins {
    /// Objects that saves have needed since the garbage collection began. This lock is held while a file is
    /// deleted and can block for that long, so only disk threads may take it.
    names: Mutex<HashSet<String>>,
    is_stopped: AtomicBool,
}

/// A guard that allows deletions in one folder until it is dropped.
pub(crate) struct DeletionGuard(Arc<Pins>);

impl DeletionGuard {
    pub fn was_stopped(&self) -> bool {
        self.0.is_stopped.load(SeqCst)
    }
}

impl Drop for DeletionGuard {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, SeqCst);
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectSource {
    Client,
    /// An object from another replica. It may use all free space, and is hard-linked to any identical object.
    OtherReplica,
}

/// An object between [`ReplicaDirectory::begin_write`] and [`ReplicaDirectory::finish_writes`].
pub(crate) struct PendingWrite {
    object: (Folder, String),
    path: String,
    content: Fingerprint,
    was_damaged: bool,
    incoming: Incoming,
}

#[derive(Default)]
pub(crate) struct DirectoryState {
    /// The current content of the directory's marker file, which is written to the disk periodically.
    pub marker: Marker,
    pub written: Marker,
    pub progress: Progress,
    /// The last applied log index at which the marker file on disk listed the current voters. The replica
    /// reports no progress beyond it, since a majority must store the voter list before it changes again.
    pub noted_index: u64,
    /// The highest epoch in this directory's ownership records. `foreign_epoch` counts only other clusters'.
    pub epoch: u64,
    pub foreign_epoch: u64,
    pub space: Space,
    pub contents: Contents,
    /// The most disk space that a refused write has needed since the last background cleanup.
    pub wanted_room_bytes: Option<u64>,
    pub stuck_because: Option<String>,
    pub has_checksums: bool,
    pub closed_because: Option<String>,
    /// The last measured size of a directory without a marker file. It opens only once its size is stable.
    pub unmarked_bytes: u64,
    /// The number of keys' folders at the last check.
    pub key_folders: u64,
    pub write_failure: Option<String>,
    pub damaged: BTreeSet<(Folder, String)>,
    pub fetched_objects: u64,
    pub fetched_bytes: u64,
    pub repaired_objects: u64,
    operations: BTreeMap<u64, Instant>,
    next_operation: u64,
    collections: BTreeMap<Folder, Weak<Pins>>,
}

pub(crate) struct ReplicaDirectory {
    disk: Disk,
    raft: Arc<dyn RaftNode>,
    pub state: Mutex<DirectoryState>,
    /// The directory's id while it is open. Every update, even to the same id, invalidates caches.
    pub opened: watch::Sender<Option<DirectoryId>>,
    /// Notified when an object fails its check, which starts a scrub.
    pub suspicion: Notify,
    pub verification: Notify,
    fetch_lanes: [tokio::sync::Mutex<()>; FETCH_LANES],
    small_threads: Arc<Semaphore>,
    bulk_threads: Arc<Semaphore>,
}

/// Returns true if even a full replica accepts this kind of save, so that a key's backend can still start or
/// its files be deleted. Such saves add no data, except a restore from a backup, whose packs do need space.
pub(crate) fn needs_no_room(kind: SaveKind) -> bool {
    matches!(kind, SaveKind::Delete | SaveKind::Resume | SaveKind::Restore)
}

fn is_taken_when_full(folder: &Folder, name: &str, bytes: &[u8]) -> bool {
    match (folder, ObjectName::parse(name).map(|object| object.part)) {
        (Folder::Key { .. }, Some(0)) => {
            identify_manifest(bytes).is_some_and(|(_, save)| needs_no_room(save.kind))
        }
        // Also accept the small object that marks a deletion.
        (Folder::Key { .. }, part) => part == Some(u32::MAX) && bytes.len() <= 4096,
        _ => true,
    }
}

impl ReplicaDirectory {
    pub fn new(disk: Disk, raft: Arc<dyn RaftNode>) -> Self {
        let state = DirectoryState { closed_because: Some(OPENING.into()), ..DirectoryState::default() };
        Self {
            disk,
            raft,
            state: Mutex::new(state),
            opened: watch::Sender::new(None),
            suspicion: Notify::new(),
            verification: Notify::new(),
            fetch_lanes: Default::default(),
            small_threads: Arc::new(Semaphore::new(SMALL_THREADS)),
            bulk_threads: Arc::new(Semaphore::new(BULK_THREADS)),
        }
    }

    pub fn named(&self, problem: impl std::fmt::Display) -> String {
        format!("--files-dir {}: {problem}", self.disk.root.display())
    }

    pub fn failed(&self, error: io::Error) -> ReplicaError {
        ReplicaError::Failed(self.named(error))
    }

    pub fn directory(&self) -> Result<DirectoryId> {
        let opened = *self.opened.borrow();
        let why = || self.state.lock().closed_because.clone().unwrap_or_default();
        opened.ok_or_else(|| ReplicaError::Failed(self.named(why())))
    }

    /// Fails if the directory has been closed since `opened` was subscribed to [`Self::opened`].
    pub fn check_not_replaced(&self, opened: &watch::Receiver<Option<DirectoryId>>) -> Result<()> {
        if opened.has_changed().unwrap_or(true) {
            return Err(ReplicaError::Busy(self.named("it has been replaced")));
        }
        Ok(())
    }

    pub fn is_stalled(&self) -> bool {
        self.state.lock().operations.first_key_value().is_some_and(|(_, began)| began.elapsed() >= STALL)
    }

    /// Fails if the directory is closed, or its disk is stalled, failing or full.
    pub fn check_writable(&self) -> Result<()> {
        self.directory()?;
        let stall = self.is_stalled().then(|| self.named("its disk does not respond"));
        let state = self.state.lock();
        match stall.or(state.write_failure.clone()) {
            Some(why) => Err(ReplicaError::Failed(why)),
            None if state.space.room_bytes == 0 => Err(self.full(state.space)),
            None => Ok(()),
        }
    }

    fn full(&self, space: Space) -> ReplicaError {
        let why = match space.room_inodes {
            0 => NO_INODES,
            _ => "only the reserve of its disk is free",
        };
        ReplicaError::Full(format!("{FULL}: {}", self.named(why)))
    }

    /// Asks the background cleanup to free disk space, and returns the error for the refused write.
    pub fn refuse(&self, needed_room_bytes: u64) -> ReplicaError {
        let mut state = self.state.lock();
        state.wanted_room_bytes = state.wanted_room_bytes.max(Some(needed_room_bytes));
        self.full(state.space)
    }

    pub async fn refresh_space(self: &Arc<Self>) -> Result<Space> {
        let space = self.on_disk(Small, |_, disk| disk.space()).await?;
        self.state.lock().space = space;
        Ok(space)
    }

    /// Fails if this directory replaces another and too few voters know that, so it must not confirm saves.
    pub fn check_announced(&self) -> Result<()> {
        if !self.state.lock().marker.is_unannounced {
            return Ok(());
        }
        Err(ReplicaError::Failed(self.named(format_args!(
            "it replaces another directory, and counts once the other controllers have noted that; start them, or create the \
             file {CONSENT} in it if the old directory is gone for good"
        ))))
    }

    pub fn has_damage(&self, folder: &Folder) -> bool {
        self.state
            .lock()
            .damaged
            .range((folder.clone(), String::new())..)
            .next()
            .is_some_and(|it| it.0 == *folder)
    }

    pub fn report(&self) -> Report {
        let directory = self.directory().ok();
        let problem =
            self.check_writable().and_then(|()| self.check_announced()).err().map(|error| error.to_string());
        let state = self.state.lock();
        Report {
            directory,
            voters: state.written.voters.clone(),
            epoch: state.epoch,
            foreign_epoch: state.foreign_epoch,
            progress: Progress {
                complete: state.progress.complete.min(state.noted_index),
                ..state.progress.clone()
            },
            bytes: state.marker.bytes,
            room_bytes: state.space.bulk_room_bytes,
            damaged_objects: state.damaged.len() as u64,
            problem: problem.or(state.stuck_because.clone()),
            has_checksums: state.has_checksums,
        }
    }

    /// Runs `work` on one of the replica's disk threads. It completes even if the caller is cancelled.
    pub async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        class: SizeClass,
        work: impl FnOnce(&Self, &Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let threads = if class == Bulk { &self.bulk_threads } else { &self.small_threads };
        let permit = threads.clone().acquire_owned().await;
        let operation = {
            let mut state = self.state.lock();
            let number = state.next_operation;
            state.next_operation += 1;
            state.operations.insert(number, Instant::now());
            DropGuard::new(self.clone(), move |this| _ = this.state.lock().operations.remove(&number))
        };
        let (sender, result) = oneshot::channel();
        let run = move || {
            let result = work(&operation, &operation.disk);
            drop((operation, permit));
            drop(sender.send(result));
        };
        self.raft.spawn_disk_work(class == Bulk, Box::new(run));
        let result = result.await.unwrap_or_else(|_| Err(io::Error::other("its thread has failed")));
        result.map_err(|error| self.failed(error))
    }

    fn note_failed_write(&self, error: &io::Error) {
        let failure = match self.disk.space() {
            Ok(space) if error.kind() == io::ErrorKind::StorageFull && space.room_bytes == 0 => {
                self.full(space).to_string()
            }
            _ => self.named(error),
        };
        self.state.lock().write_failure = Some(failure);
    }

    /// Durably writes a file, and records whether the write failed. Blocks.
    pub fn write_file(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        self.disk.write(path, bytes).inspect_err(|error| self.note_failed_write(error))?;
        self.state.lock().write_failure = None;
        Ok(())
    }

    /// Updates the size and content index after a file changed. Only keys' objects count.
    fn note_change(&self, path: &str, before: Option<Fingerprint>, after: Option<Fingerprint>) {
        if let Some((folder, name)) = path.rsplit_once('/')
            && folder.starts_with(holdfast_files::KEYS)
            && let Some(object) = ObjectName::parse(name)
        {
            let [removed, added] = [before, after].map(|it| it.map_or(0, |it| it.size));
            let mut state = self.state.lock();
            state.marker.bytes = (state.marker.bytes + added).saturating_sub(removed);
            state.contents.change(folder, object, before, after);
        }
    }

    /// If the replica already has an object with this content, hard-links it instead of copying. Blocks.
    fn share(&self, path: &str, bytes: &[u8], content: Fingerprint) -> Option<Incoming> {
        let twin = self.state.lock().contents.find(content).filter(|twin| twin != path)?;
        let shared = self.disk.receive_as_link(&twin, bytes);
        if shared.is_none() {
            self.state.lock().contents.remove_from_index(content);
        }
        shared
    }

    /// Durably writes an object. Objects are immutable, so an existing one is kept if it verifies.
    pub async fn write(
        self: &Arc<Self>,
        folder: &Folder,
        name: &str,
        bytes: Bytes,
        source: ObjectSource,
    ) -> Result<()> {
        let object = (folder.clone(), name.to_owned());
        let class = SizeClass::of(&bytes);
        let is_fetched = source == ObjectSource::OtherReplica;
        // Small and large objects use separate locks, so that a small one never queues behind a large one.
        let lane = &self.fetch_lanes[(2 * bytes.len() + class as usize) % FETCH_LANES];
        let _lane = if is_fetched { Some(lane.lock().await) } else { None };
        let write = move |this: &Self, _: &Disk| {
            let mut write = this.begin_write(object, &bytes, source);
            this.finish_writes(std::slice::from_mut(&mut write));
            Ok(write.map(drop))
        };
        self.on_disk(class, write).await?
    }

    /// Writes an object to `incoming/`. Returns `None` if the replica already has it durably. Blocks.
    pub fn begin_write(
        &self,
        object: (Folder, String),
        bytes: &[u8],
        source: ObjectSource,
    ) -> Result<Option<PendingWrite>> {
        let failed = |error| self.failed(error);
        let (folder, name) = &object;
        let path = format!("{}/{name}", folder.path());
        let existing = self.disk.read(&path, 0..u64::MAX).map_err(failed)?;
        // Skip an existing intact object, but always write a probe, which tests that the disk is writable.
        if let Some(existing) =
            existing.as_ref().filter(|it| it.integrity == Integrity::Good && *folder != Folder::Probes)
        {
            if existing.bytes != bytes {
                return Err(failed(io::Error::other(format!("{path} exists, and has another content"))));
            }
            self.state.lock().damaged.remove(&object);
            return self.disk.sync_folder(&folder.path()).map(|()| None).map_err(failed);
        }
        let content = fingerprint_of(bytes);
        let shared =
            if source == ObjectSource::OtherReplica { self.share(&path, bytes, content) } else { None };
        let space = self.disk.space().map_err(failed)?;
        self.state.lock().space = space;
        let needed_room = match source {
            _ if bytes.len() <= SMALL_BYTES_MAX => 1,
            ObjectSource::OtherReplica => content.size,
            ObjectSource::Client => content.size + space.small_only_bytes,
        };
        let takes_room = shared.is_none() && existing.is_none();
        if space.room_bytes < needed_room && takes_room && !is_taken_when_full(folder, name, bytes) {
            return Err(self.refuse(needed_room));
        }
        // Check for damage before writing: once the new file exists, a read of it would clear `damaged`.
        let was_damaged = self.state.lock().damaged.contains(&object);
        let incoming = shared.map_or_else(|| self.disk.receive(bytes), Ok);
        let incoming = incoming.inspect_err(|error| self.note_failed_write(error)).map_err(failed)?;
        Ok(Some(PendingWrite { object, path, content, was_damaged, incoming }))
    }

    /// Syncs and renames the pending writes, finishing each step for all of them before the next step. A
    /// write that fails is replaced by its error. Returns the duration of the fastest sync. Blocks.
    pub fn finish_writes(&self, writes: &mut [Result<Option<PendingWrite>>]) -> Duration {
        let mut for_each_write = |step: &mut dyn FnMut(&mut PendingWrite) -> io::Result<()>| {
            for write in &mut *writes {
                if let Ok(Some(pending)) = write
                    && let Err(error) = step(pending)
                {
                    self.note_failed_write(&error);
                    *write = Err(self.failed(error));
                }
            }
        };
        let mut fastest_sync = Duration::MAX;
        for_each_write(&mut |write| {
            let began = Instant::now();
            write.incoming.sync().map(|()| fastest_sync = fastest_sync.min(began.elapsed()))
        });
        for_each_write(&mut |PendingWrite { path, content, incoming, .. }| {
            self.disk.place(incoming, path).map(|replaced| self.note_change(path, replaced, Some(*content)))
        });
        for_each_write(&mut |write| {
            self.disk.sync_name(&write.path)?;
            let mut state = self.state.lock();
            state.write_failure = None;
            state.repaired_objects += u64::from(state.damaged.remove(&write.object) || write.was_damaged);
            Ok(())
        });
        fastest_sync
    }

    /// Hard-links objects into `to`. Skips missing and damaged ones, which are later fetched from peers.
    pub async fn link(
        self: &Arc<Self>,
        from: &Folder,
        to: &Folder,
        names: Vec<(String, String)>,
    ) -> Result<()> {
        let present: Vec<String> = names.iter().map(|(name, _)| name.clone()).collect();
        let sizes = self.sizes(from, present).await?;
        let from = from.path();
        let to = to.path();
        self.on_disk(Small, move |this, disk| {
            disk.create_folder(&to)?;
            for ((name, new_name), size) in names.iter().zip(sizes) {
                let path = format!("{to}/{new_name}");
                if size.is_some() && disk.link(&format!("{from}/{name}"), &path)? {
                    this.note_change(&path, None, disk.fingerprint(&path)?);
                }
            }
            disk.sync_folder(&to)
        })
        .await
    }

    /// Reads and verifies an object, and records whether it is damaged.
    pub async fn read(
        self: &Arc<Self>,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<DiskObject>> {
        let path = format!("{}/{name}", folder.path());
        let class = SizeClass::of_read(range.as_ref());
        let mut found =
            self.on_disk(class, move |_, disk| disk.read(&path, range.unwrap_or(0..u64::MAX))).await?;
        let mut state = self.state.lock();
        match found.as_mut().map(|it| &mut it.integrity) {
            // Without checksum support, trust the object: no other copy could be shown to be better.
            Some(integrity @ Integrity::Unknown) if !state.has_checksums => *integrity = Integrity::Good,
            Some(Integrity::Unknown) => self.suspicion.notify_waiters(),
            Some(Integrity::Damaged) => {
                if state.damaged.len() < DAMAGED_MAX
                    && state.damaged.insert((folder.clone(), name.to_owned()))
                {
                    tracing::warn!("{}", self.named(format_args!("{}/{name} is damaged", folder.path())));
                    self.suspicion.notify_waiters();
                }
            }
            _ if state.damaged.is_empty() => {}
            _ => drop(state.damaged.remove(&(folder.clone(), name.to_owned()))),
        }
        Ok(found)
    }

    /// Returns the objects' sizes, `None` if missing or damaged. Pins them against garbage collection.
    pub async fn sizes(self: &Arc<Self>, folder: &Folder, names: Vec<String>) -> Result<Vec<Option<u64>>> {
        let folder = folder.clone();
        self.on_disk(Small, move |this, _| this.sizes_blocking(&folder, names)).await
    }

    /// Returns true if [`Self::sizes`] would find each object with the given size. Blocks.
    pub fn has_objects(&self, folder: &Folder, objects: &[(ObjectName, u64)]) -> io::Result<bool> {
        if objects.is_empty() {
            return Ok(true);
        }
        let names = objects.iter().map(|(name, _)| name.to_string()).collect();
        Ok(self.sizes_blocking(folder, names)?.into_iter().eq(objects.iter().map(|(_, size)| Some(*size))))
    }

    fn sizes_blocking(&self, folder: &Folder, names: Vec<String>) -> io::Result<Vec<Option<u64>>> {
        self.pins(folder).inspect(|pins| pins.names.lock().extend(names.iter().cloned()));
        let sizes = self.disk.sizes(&folder.path(), &names)?;
        let damaged = &self.state.lock().damaged;
        let is_good = |name| damaged.is_empty() || !damaged.contains(&(folder.clone(), name));
        Ok(sizes.into_iter().zip(names).map(|(size, name)| if is_good(name) { size } else { None }).collect())
    }

    pub async fn list(self: &Arc<Self>, path: String) -> Result<Vec<(String, u64)>> {
        self.on_disk(Small, move |_, disk| disk.list(&path)).await
    }

    /// Deletes objects in the given order, except pinned ones. Fails unless a [`DeletionGuard`] allows it.
    pub async fn delete(self: &Arc<Self>, folder: &Folder, names: Vec<String>) -> Result<()> {
        let folder = folder.clone();
        let pins = self.pins(&folder);
        // Use the threads for small objects, since small saves may wait for this deletion's lock.
        self.on_disk(Small, move |this, disk| {
            let path = folder.path();
            for name in names {
                let pins = pins.as_ref().filter(|pins| !pins.is_stopped.load(SeqCst));
                let pins = pins.ok_or_else(|| io::Error::other("the collection was stopped"))?;
                let pinned = pins.names.lock();
                if !pinned.contains(&name) {
                    this.remove_file(disk, &format!("{path}/{name}"))?;
                    this.state.lock().damaged.remove(&(folder.clone(), name));
                }
                MutexGuard::unlock_fair(pinned);
            }
            Ok(())
        })
        .await
    }

    pub fn remove_file(&self, disk: &Disk, path: &str) -> io::Result<()> {
        let content = disk.fingerprint(path)?;
        if if_there(std::fs::remove_file(disk.root.join(path)))?.is_some() {
            self.note_change(path, content, None);
        }
        Ok(())
    }

    /// Allows deletions in `folder`. Returns `None` while an earlier garbage collection is still deleting.
    pub fn begin_deleting(&self, folder: Folder) -> Option<DeletionGuard> {
        let collections = &mut self.state.lock().collections;
        collections.retain(|_, pins| pins.strong_count() > 0);
        if collections.contains_key(&folder) {
            return None;
        }
        let pins = Arc::default();
        collections.insert(folder, Arc::downgrade(&pins));
        Some(DeletionGuard(pins))
    }

    pub fn is_collecting(&self, folder: &Folder) -> bool {
        self.pins(folder).is_some()
    }

    pub fn stop_deleting(&self, folder: &Folder) {
        self.pins(folder).inspect(|pins| pins.is_stopped.store(true, SeqCst));
    }

    fn pins(&self, folder: &Folder) -> Option<Arc<Pins>> {
        self.state.lock().collections.get(folder)?.upgrade()
    }
}
