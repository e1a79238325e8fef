//! This controller's copy: its objects, and what is known of its disk.
//!
//! The disk is used only from a bounded number of threads. If it hangs, they do, and nothing else in the controller.

use crate::disk::{Disk, DiskObject, Space, unless_missing};
use crate::error::{CopyError, FULL, Result};
use crate::marker::Marker;
use crate::wire::{Integrity, Progress, Report, SMALL_BYTES_MAX, is_bulk_read};
use async_trait::async_trait;
use bytes::Bytes;
use holdfast_files::{FilesError, Folder, ObjectName, Objects, identify_manifest};
use holdfast_types::files::{DirectoryId, SaveKind};
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::{Notify, Semaphore, watch};

/// Threads for small objects, whose syncs then share commits of the file system's journal, and for all other work.
const SMALL_THREADS: usize = 32;
const BULK_THREADS: usize = 2;
/// The disk counts as failing while an operation has taken longer.
const STALL: Duration = Duration::from_secs(5);
/// Bounds the memory of a copy that is damaged throughout. The scrub finds the others again.
const DAMAGED_MAX: usize = 10_000;

/// The names that a collection must not delete, because a save has come to rely on them since it began.
type Pins = Arc<Mutex<HashSet<String>>>;

#[derive(Default)]
pub(crate) struct CopyState {
    /// It is written to the disk from time to time.
    pub marker: Marker,
    pub progress: Progress,
    /// The marker on the disk has the voters as of this log index. No later one is published as complete.
    pub noted_index: u64,
    /// The latest epoch that is claimed here, and the latest that another cluster has claimed.
    pub epoch: u64,
    pub foreign_epoch: u64,
    pub space: Space,
    pub has_checksums: bool,
    /// Why the directory is not open.
    pub closed_because: Option<String>,
    /// The size that a directory without a marker had at the last attempt to open it.
    pub unmarked_bytes: u64,
    /// The number of keys' folders at the last check.
    pub key_folders: u64,
    /// Why the last write has failed.
    pub write_failure: Option<String>,
    pub damaged: BTreeSet<(Folder, String)>,
    pub fetched_objects: u64,
    pub fetched_bytes: u64,
    pub repaired_objects: u64,
    /// When each operation in progress began, by its number.
    operations: BTreeMap<u64, Instant>,
    next_operation: u64,
    collection: Option<(Folder, Pins)>,
}

pub(crate) struct OwnCopy {
    disk: Disk,
    pub state: Mutex<CopyState>,
    /// The directory's id while it is open. All that is known of its content is void when this is sent, even with the same id.
    pub opened: watch::Sender<Option<DirectoryId>>,
    /// An object has failed its check.
    pub suspicion: Notify,
    small_threads: Arc<Semaphore>,
    bulk_threads: Arc<Semaphore>,
}

/// A full copy takes what lets a key start or be deleted. Such a save has no content of its own.
pub(crate) fn needs_no_room(kind: SaveKind) -> bool {
    matches!(kind, SaveKind::Delete | SaveKind::Resume | SaveKind::Restore)
}

fn is_taken_when_full(folder: &Folder, name: &str, bytes: &[u8]) -> bool {
    match (folder, ObjectName::parse(name).map(|object| object.part)) {
        (Folder::Key { .. }, Some(0)) => {
            identify_manifest(bytes).is_some_and(|(_, save)| needs_no_room(save.kind))
        }
        // The marker of a deletion.
        (Folder::Key { .. }, part) => part == Some(u32::MAX) && bytes.len() <= 4096,
        _ => true,
    }
}

impl OwnCopy {
    pub fn new(disk: Disk) -> Self {
        let state = CopyState { closed_because: Some("it is not open yet".into()), ..CopyState::default() };
        Self {
            disk,
            state: Mutex::new(state),
            opened: watch::Sender::new(None),
            suspicion: Notify::new(),
            small_threads: Arc::new(Semaphore::new(SMALL_THREADS)),
            bulk_threads: Arc::new(Semaphore::new(BULK_THREADS)),
        }
    }

    pub fn named(&self, problem: impl std::fmt::Display) -> String {
        format!("--files-dir {}: {problem}", self.disk.root.display())
    }

    /// Fails unless the directory is open.
    pub fn directory(&self) -> Result<DirectoryId> {
        let opened = *self.opened.borrow();
        let why = || self.state.lock().closed_because.clone().unwrap_or_default();
        opened.ok_or_else(|| CopyError::Failed(self.named(why())))
    }

    pub fn is_stalled(&self) -> bool {
        self.state.lock().operations.first_key_value().is_some_and(|(_, began)| began.elapsed() >= STALL)
    }

    /// Fails if a write would.
    pub fn check_writable(&self) -> Result<()> {
        self.directory()?;
        let stall = self.is_stalled().then(|| self.named("its disk does not respond"));
        let state = self.state.lock();
        match stall.or(state.write_failure.clone()) {
            Some(why) => Err(CopyError::Failed(why)),
            None if state.space.room_bytes == 0 => Err(self.full()),
            None => Ok(()),
        }
    }

    fn full(&self) -> CopyError {
        CopyError::Full(format!("{FULL}: {}", self.named("only the reserve of its disk is free")))
    }

    pub fn report(&self) -> Report {
        let directory = self.directory().ok();
        let problem = self.check_writable().err().map(|error| error.to_string());
        let state = self.state.lock();
        Report {
            directory,
            voters: state.marker.voters.clone(),
            epoch: state.epoch,
            foreign_epoch: state.foreign_epoch,
            progress: Progress {
                complete: state.progress.complete.min(state.noted_index),
                ..state.progress.clone()
            },
            bytes: state.marker.bytes,
            room_bytes: state.space.bulk_room_bytes,
            damaged_objects: state.damaged.len() as u64,
            problem,
            has_checksums: state.has_checksums,
        }
    }

    /// Runs `work` on a thread of the copy, to its end even if the caller stops waiting.
    pub async fn on_disk<T: Send + 'static>(
        self: &Arc<Self>,
        is_bulk: bool,
        work: impl FnOnce(&Self, &Disk) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let permit =
            if is_bulk { &self.bulk_threads } else { &self.small_threads }.clone().acquire_owned().await;
        let this = self.clone();
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let number = {
                let mut state = this.state.lock();
                let number = state.next_operation;
                state.next_operation += 1;
                state.operations.insert(number, Instant::now());
                number
            };
            let result = holdfast_files::yielding(is_bulk, || work(&this, &this.disk)).flatten();
            this.state.lock().operations.remove(&number);
            result
        });
        task.await
            .unwrap_or_else(|error| Err(error.into()))
            .map_err(|error| CopyError::Failed(self.named(error)))
    }

    /// Notes how a write has ended. It blocks.
    pub fn write_file(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        let written = self.disk.write(path, bytes);
        self.state.lock().write_failure = written.as_ref().err().map(|error| self.named(error));
        written
    }

    /// An object never changes, so an existing one is replaced only if it cannot be shown to be good.
    pub async fn write(self: &Arc<Self>, folder: &Folder, name: &str, bytes: Bytes) -> Result<()> {
        let object = (folder.clone(), name.to_owned());
        let is_bulk = bytes.len() > SMALL_BYTES_MAX;
        let write = move |this: &Self, disk: &Disk| {
            let (folder, name) = &object;
            let path = format!("{}/{name}", folder.path());
            let existing = disk.read(&path, 0..u64::MAX)?;
            // A probe shows that the disk can be written to.
            if let Some(existing) =
                existing.as_ref().filter(|it| it.integrity == Integrity::Good && *folder != Folder::Probes)
            {
                if existing.bytes != bytes {
                    return Err(io::Error::other(format!("{path} exists, and has another content")));
                }
                this.state.lock().damaged.remove(&object);
                return disk.sync_folder(&folder.path()).map(|()| true);
            }
            let space = disk.space()?;
            this.state.lock().space = space;
            let needed_room = if is_bulk { bytes.len() as u64 } else { 1 };
            let room = if is_bulk { space.bulk_room_bytes } else { space.room_bytes };
            if room < needed_room && existing.is_none() && !is_taken_when_full(folder, name, &bytes) {
                return Ok(false);
            }
            this.write_file(&path, &bytes)?;
            let mut state = this.state.lock();
            state.marker.bytes =
                (state.marker.bytes + bytes.len() as u64).saturating_sub(existing.map_or(0, |it| it.size));
            state.repaired_objects += u64::from(state.damaged.remove(&object));
            Ok(true)
        };
        if self.on_disk(is_bulk, write).await? { Ok(()) } else { Err(self.full()) }
    }

    /// Leaves out the objects that this copy lacks or knows to be damaged. It fetches those when it completes the save that needs them.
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
        self.on_disk(false, move |this, disk| {
            disk.create_folder(&to)?;
            for ((name, new_name), size) in names.iter().zip(sizes) {
                if let Some(size) = size
                    && disk.link(&format!("{from}/{name}"), &format!("{to}/{new_name}"))?
                {
                    this.state.lock().marker.bytes += size;
                }
            }
            disk.sync_folder(&to)
        })
        .await
    }

    /// Reads and verifies an object, and notes if it is damaged.
    pub async fn read(
        self: &Arc<Self>,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> Result<Option<DiskObject>> {
        let path = format!("{}/{name}", folder.path());
        let is_bulk = is_bulk_read(range.as_ref());
        let mut found =
            self.on_disk(is_bulk, move |_, disk| disk.read(&path, range.unwrap_or(0..u64::MAX))).await?;
        let mut state = self.state.lock();
        match found.as_mut().map(|it| &mut it.integrity) {
            // No other copy could be told to be better.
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

    /// An object that is known to be damaged counts as missing. A collection in progress spares them all.
    pub async fn sizes(self: &Arc<Self>, folder: &Folder, names: Vec<String>) -> Result<Vec<Option<u64>>> {
        let folder = folder.clone();
        self.on_disk(false, move |this, disk| {
            this.pins(&folder).inspect(|pins| pins.lock().extend(names.iter().cloned()));
            let sizes = disk.sizes(&folder.path(), &names)?;
            let damaged = &this.state.lock().damaged;
            let is_good = |name| damaged.is_empty() || !damaged.contains(&(folder.clone(), name));
            Ok(sizes.into_iter().zip(names).map(|(size, name)| size.filter(|_| is_good(name))).collect())
        })
        .await
    }

    pub async fn list(self: &Arc<Self>, path: String) -> Result<Vec<(String, u64)>> {
        self.on_disk(false, move |_, disk| disk.list(&path)).await
    }

    pub async fn delete(self: &Arc<Self>, folder: &Folder, name: &str) -> Result<()> {
        let object = (folder.clone(), name.to_owned());
        self.on_disk(true, move |this, disk| {
            let pins = this.pins(&object.0).unwrap_or_default();
            let pins = pins.lock();
            if !pins.contains(&object.1) {
                this.remove_file(disk, &format!("{}/{}", object.0.path(), object.1))?;
                this.state.lock().damaged.remove(&object);
            }
            Ok(())
        })
        .await
    }

    /// It blocks.
    pub fn remove_file(&self, disk: &Disk, path: &str) -> io::Result<()> {
        let size = disk.size(path)?.unwrap_or(0);
        unless_missing(std::fs::remove_file(disk.root.join(path)))?;
        let marker = &mut self.state.lock().marker;
        marker.bytes = marker.bytes.saturating_sub(size);
        Ok(())
    }

    /// Names the one folder that is being collected.
    pub fn set_collection(&self, folder: Option<Folder>) {
        self.state.lock().collection = folder.map(|folder| (folder, Pins::default()));
    }

    fn pins(&self, folder: &Folder) -> Option<Pins> {
        self.state.lock().collection.as_ref().filter(|(of, _)| of == folder).map(|(_, pins)| pins.clone())
    }
}

/// The copy as a store of its own, in which a damaged object is missing.
pub(crate) struct OwnObjects(pub Arc<OwnCopy>);

type FilesResult<T> = std::result::Result<T, FilesError>;

#[async_trait]
impl Objects for OwnObjects {
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> FilesResult<()> {
        Ok(self.0.write(folder, name, holdfast_files::joined(pieces)).await?)
    }

    async fn get(
        &self,
        folder: &Folder,
        name: &str,
        range: Option<Range<u64>>,
    ) -> FilesResult<Option<Bytes>> {
        let found = self.0.read(folder, name, range).await?;
        Ok(found.filter(|it| it.integrity != Integrity::Damaged).map(|it| it.bytes.into()))
    }

    async fn size(&self, folder: &Folder, name: &str) -> FilesResult<Option<u64>> {
        Ok(self.0.sizes(folder, vec![name.to_owned()]).await?.pop().flatten())
    }

    async fn sizes(&self, folder: &Folder, names: Vec<String>) -> FilesResult<Vec<Option<u64>>> {
        Ok(self.0.sizes(folder, names).await?)
    }

    async fn list(&self, folder: &Folder) -> FilesResult<Vec<(String, u64)>> {
        Ok(self.0.list(folder.path()).await?)
    }

    async fn delete(&self, folder: &Folder, name: &str) -> FilesResult<()> {
        Ok(self.0.delete(folder, name).await?)
    }
}
