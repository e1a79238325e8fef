//! Reads a directory's changed files. With the tracker's metadata, they form a snapshot of one instant.
//!
//! A program can notice being stopped, so a capture first tries to run without stopping it:
//!
//! 1. It reads each inode's *stamp* (its times, size and other metadata), and makes sure that any later
//!    system call that changes the inode moves its stamp.
//! 2. It checks that no file to be read is memory-mapped, since a write to an existing mapping may not move
//!    the stamp. That check can miss a mapping that is being moved, so it also flushes the files.
//! 3. It reads the stamps again. If none has moved, the snapshot's instant is the start of this step.
//! 4. It reads each file, whose stamp must not move before the read ends. Later changes do no harm.
//!
//! The capture waits for any write in progress at the instant, except direct I/O. A crash could tear such a
//! write too, and anything that waits for it happens after the instant.
//!
//! If a file is mapped, or stamps move in several attempts, the capture stops the writers instead. In both
//! cases it reads large amounts of data in advance, and then rereads only the files that changed since.

pub(crate) mod compare;
pub(crate) mod cut;
pub(crate) mod exclude;
pub(crate) mod live;
pub(crate) mod spool;
pub(crate) mod sqlite;
pub(crate) mod tracker;
pub(crate) mod update;
pub(crate) mod usage;
pub(crate) mod writers;

use crate::budget::{Transfer, yielding};
use crate::capture::cut::{Cut, Cutter, PieceMemo};
use crate::capture::spool::Spool;
use crate::capture::tracker::{Dirs, Id, OpenFile, Purpose, ReadMode, Stamp, Tracker, WriterCache};
use crate::capture::writers::Writers;
use crate::format::catalog::{Catalog, Inventory};
use crate::format::chunk::Hash;
use crate::format::tree::{EXTENTS_MAX, check_data};
use crate::store::error::{FilesError, Result};
use crate::transfer::packer::Packer;
use holdfast_types::files::SaveFormat;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The most data that should be left to read while the writers are stopped.
const STOPPED_BYTES_MAX: u64 = 16 << 20;
/// The cost of opening a file, as the number of bytes that could be read in the same time.
const OPEN_BYTES: u64 = 16 << 10;
/// Up to this many bytes, rereading files that may have changed unnoticed is cheaper than flushing them and
/// checking the writers' memory mappings.
pub(crate) const DOUBTFUL_BYTES_MAX: u64 = 256 << 10;
/// Files above this size count as large. A capture avoids reading them while the backend is paused.
pub(crate) const SMALL_FILE_BYTES: u64 = 1 << 20;
const ROUNDS_MAX: usize = 4;
const STOPS_MAX: usize = 5;
/// The guard resumes a paused backend at a deadline. A capture gives up this long before that deadline.
const STOP_MARGIN: Duration = Duration::from_millis(100);
/// The waits between attempts to capture while the backend runs. They let a burst of writes end.
const RETRY_PAUSES: [Duration; 4] =
    [Duration::ZERO, Duration::from_micros(500), Duration::from_millis(1), Duration::from_millis(2)];
/// After trying this long to capture a running backend, skip the retries that would sleep first.
const RETRY_TIMEOUT: Duration = Duration::from_millis(50);
/// After a failed capture of a running backend, later captures pause the backend without trying that first.
/// This cooldown lasts this many times as long as the failed capture took.
const COOLDOWN_FACTOR: u32 = 16;
const COOLDOWN_MAX: Duration = Duration::from_millis(500);
/// With this many changed files, a capture checks the writers for direct I/O, which can alter a file
/// unnoticed. With fewer small files it skips the check, since rereading them at the next save is cheaper.
const TRUSTED_FILES_MIN: usize = 8;

/// The outcome of an attempt to capture without stopping the backend.
#[derive(PartialEq, Eq)]
enum Attempt {
    Captured,
    /// A file changed during the attempt.
    Conflict,
    /// A change might go unnoticed unless the writers are stopped.
    NeedsStop,
}

pub(crate) trait Sink {
    /// Called for each name and block. An error aborts the capture.
    fn step(&mut self, bytes: usize) -> Result<()>;

    /// Stores a chunk that is not in the inventory yet.
    fn keep(&mut self, inventory: &mut Inventory, hash: Hash, data: &[u8]) -> Result<()>;
}

/// Packs chunks as they are read, without buffering. Used only when no paused backend waits for the capture.
impl Sink for Packer {
    fn step(&mut self, bytes: usize) -> Result<()> {
        self.grow(bytes)
    }

    fn keep(&mut self, inventory: &mut Inventory, hash: Hash, data: &[u8]) -> Result<()> {
        self.store(inventory, hash, data).map(drop)
    }
}

struct Spooling<'a> {
    spool: &'a mut Spool,
    transfer: &'a Transfer,
    until: Option<Instant>,
}

impl Sink for Spooling<'_> {
    fn step(&mut self, bytes: usize) -> Result<()> {
        if self.until.is_some_and(|until| Instant::now() >= until) {
            return Err(too_long());
        }
        self.transfer.step(bytes)
    }

    fn keep(&mut self, _: &mut Inventory, hash: Hash, data: &[u8]) -> Result<()> {
        self.spool.add(hash, data)
    }
}

fn too_long() -> FilesError {
    FilesError::Disk("the backend would be stopped for too long: too much of its files keeps changing".into())
}

/// Estimates the cost of reading the files `ids`, in bytes.
pub(crate) fn cost<'a>(tracker: &Tracker, ids: impl IntoIterator<Item = &'a Id>) -> u64 {
    ids.into_iter().fold(0, |sum, &id| sum.saturating_add(size(tracker, id)).saturating_add(OPEN_BYTES))
}

pub(crate) fn size(tracker: &Tracker, id: Id) -> u64 {
    tracker.mirror[id].stamp.node.size
}

/// Returns whether a file's content equals the catalog's, and its stamp did not change during the read.
pub(crate) fn equals_saved(
    tracker: &mut Tracker,
    catalog: &mut Catalog,
    id: Id,
    open: &OpenFile,
    mut step: impl FnMut(usize) -> Result<()>,
) -> Result<bool> {
    let Some(saved_id) = tracker.mirror[id].saved_id else { return Ok(false) };
    let saved = catalog.extents(saved_id, 0..u64::MAX)?;
    let mut cutter = Cutter::comparing(&saved);
    let is_whole = tracker.read(open, 0..u64::MAX, |position, data| {
        data.map(|data| cutter.cut(position, data, |_| true));
        step(data.map_or(0, <[u8]>::len))
    })?;
    Ok(is_whole && cutter.is_same())
}

pub(crate) struct Capture<'a> {
    tracker: &'a mut Tracker,
    catalog: &'a mut Catalog,
    memo: Option<&'a mut PieceMemo>,
    /// The chunks of each file read. Without a `memo`, unchanged files are left out, to save memory.
    pub contents: BTreeMap<Id, Box<[Cut]>>,
    /// The files in `contents` whose content differs from the catalog's.
    pub differing: BTreeSet<Id>,
    data_bytes: u64,
    spare_extents: Option<usize>,
    /// Large files that change too often to be worth reading before the backend is paused.
    busy: BTreeSet<Id>,
}

impl<'a> Capture<'a> {
    /// Creates a capture. The inodes in `tracker` must already be matched to their ids in `catalog`.
    pub fn new(tracker: &'a mut Tracker, catalog: &'a mut Catalog, memo: Option<&'a mut PieceMemo>) -> Self {
        let spare_extents = match catalog.format {
            SaveFormat::V1 => None,
            SaveFormat::V2 => Some((EXTENTS_MAX / 2).saturating_sub(catalog.totals.extents)),
        };
        let (contents, differing, busy) = Default::default();
        Self { tracker, catalog, memo, contents, differing, data_bytes: 0, spare_extents, busy }
    }

    /// Reads all changed files of a directory without writers. Returns false if a file changes anyway.
    pub fn read_all(&mut self, sink: &mut dyn Sink) -> Result<bool> {
        let mut dirs = Dirs::new(self.tracker.dir())?;
        for id in self.to_read() {
            sink.step(0)?;
            let Some(open) = self.tracker.open_file(&mut dirs, id, ReadMode::Stop)? else { return Ok(false) };
            if !self.read(id, open, sink)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Captures a directory that is in use. Afterwards the spool holds the chunks that the last save lacks.
    ///
    /// First tries to capture while the backend runs, and pauses it if that fails. A failure sets
    /// `cooldown_until`, before which captures pause at once, so a busy backend seldom pays for both methods.
    pub fn run(
        &mut self,
        writers: &dyn Writers,
        spool: &mut Spool,
        transfer: &Transfer,
        cooldown_until: &mut Instant,
    ) -> Result<()> {
        let sink = &mut Spooling { spool, transfer, until: None };
        yielding(self.is_bulk(), || self.read_ahead(writers, sink))?;
        let began = Instant::now();
        if self.tracker.has_trusted_times() && began >= *cooldown_until {
            if yielding(self.is_bulk(), || self.without_stop(writers, sink))? {
                return Ok(());
            }
            *cooldown_until = Instant::now() + COOLDOWN_MAX.min(began.elapsed() * COOLDOWN_FACTOR);
        }
        self.with_stops(writers, spool, transfer)
    }

    fn is_bulk(&self) -> bool {
        cost(self.tracker, &self.tracker.changes.unread) > STOPPED_BYTES_MAX
    }

    /// Tries to capture while the writers run, with retries. Returns false if they must be stopped.
    fn without_stop(&mut self, writers: &dyn Writers, sink: &mut dyn Sink) -> Result<bool> {
        let began = Instant::now();
        let mut attempt = self.while_running(writers, sink)?;
        for pause in RETRY_PAUSES {
            if attempt != Attempt::Conflict || (!pause.is_zero() && began.elapsed() > RETRY_TIMEOUT) {
                break;
            }
            std::thread::sleep(pause);
            self.tracker.refresh(Purpose::Update, &mut || sink.step(0))?;
            attempt = self.while_running(writers, sink)?;
        }
        Ok(attempt == Attempt::Captured)
    }

    /// Makes one attempt to capture while the writers run. The tracker must have just been refreshed.
    fn while_running(&mut self, writers: &dyn Writers, sink: &mut dyn Sink) -> Result<Attempt> {
        if !self.tracker.settle_stamps(&mut || sink.step(0))? {
            return Ok(Attempt::Conflict);
        }
        let mut ids = self.to_read();
        let has_any =
            |mapped: BTreeSet<u64>| ids.iter().any(|&id| mapped.contains(&self.tracker.mirror[id].inode.1));
        if !ids.is_empty() && writers.mapped().is_none_or(has_any) {
            return Ok(Attempt::NeedsStop);
        }
        let pace = &mut || sink.step(0);
        if !self.tracker.write_protect(&ids, pace)? || !self.tracker.is_current(pace)? {
            return Ok(Attempt::Conflict);
        }
        let is_much = ids.len() >= TRUSTED_FILES_MIN || cost(self.tracker, &ids) > STOPPED_BYTES_MAX;
        let witness = WriterCache::new(is_much.then_some(writers));
        // Read small, recently changed files such as logs first, before they can change again.
        ids.sort_by_key(|&id| {
            let node = self.tracker.mirror[id].stamp.node;
            (node.size > SMALL_FILE_BYTES, Reverse((node.mtime_seconds, node.mtime_nanos)))
        });
        let mut dirs = Dirs::new(self.tracker.dir())?;
        for id in ids {
            sink.step(0)?;
            let stamp = self.tracker.mirror[id].stamp;
            let moment = ReadMode::Unmapped { witness: &witness };
            let Some(open) = self.tracker.open_file(&mut dirs, id, moment)? else {
                return Ok(Attempt::Conflict);
            };
            if self.tracker.mirror[id].stamp != stamp || !self.read(id, open, sink)? {
                return Ok(Attempt::Conflict);
            }
        }
        Ok(Attempt::Captured)
    }

    /// Captures by stopping the writers, up to `STOPS_MAX` times. Call [`Self::read_ahead`] first.
    fn with_stops(&mut self, writers: &dyn Writers, spool: &mut Spool, transfer: &Transfer) -> Result<()> {
        let not_stopped = |why| FilesError::Disk(format!("cannot stop the backend for a save: {why}"));
        let mut failure = too_long();
        for stop in 1..=STOPS_MAX {
            if stop > 1 {
                // Read ahead before pausing again. Unlike reads during a pause, this may run at low priority.
                let sink = &mut Spooling { spool, transfer, until: None };
                yielding(self.is_bulk(), || self.read_ahead(writers, sink))?;
            }
            let mut quiescent = Vec::new();
            let mut captured = Ok(false);
            let stopped = writers.while_stopped(&mut |until| {
                let sink = &mut Spooling { spool, transfer, until: until.checked_sub(STOP_MARGIN) };
                captured = self.while_stopped(sink, &mut quiescent, stop < STOPS_MAX);
            });
            if captured.as_ref().is_err_and(|error| *error != too_long()) {
                return captured.map(drop);
            }
            stopped.map_err(not_stopped)?;
            self.tracker.quiesce(quiescent);
            failure = match captured {
                Ok(true) => return Ok(()),
                Ok(false) => FilesError::Disk("its files keep changing while the backend is stopped".into()),
                // Give up if the constantly changing files are too large: another pause would time out too.
                Err(error) if cost(self.tracker, &self.busy) > STOPPED_BYTES_MAX => return Err(error),
                Err(error) => error,
            };
        }
        Err(failure)
    }

    fn to_read(&self) -> Vec<Id> {
        self.tracker.changes.unread.union(&self.tracker.changes.doubtful).copied().collect()
    }

    /// Reads changed files while the writers run, until few bytes remain or a pass fails to halve them.
    fn read_ahead(&mut self, writers: &dyn Writers, sink: &mut dyn Sink) -> Result<()> {
        let mut last_cost = u64::MAX;
        for _ in 0..ROUNDS_MAX {
            self.tracker.refresh(Purpose::Update, &mut || sink.step(0))?;
            let mut ids = self.to_read();
            ids.retain(|id| !self.busy.contains(id) && self.tracker.has_trusted_times());
            let left = cost(self.tracker, &ids);
            let is_last = left <= STOPPED_BYTES_MAX || left > last_cost / 2;
            if is_last {
                ids.retain(|id| self.tracker.changes.doubtful.contains(id));
                if last_cost != u64::MAX || cost(self.tracker, &ids) <= DOUBTFUL_BYTES_MAX {
                    break;
                }
            }
            last_cost = left;
            self.tracker.wait_out_stamps(&ids);
            let witness = WriterCache::new(Some(writers));
            let mut dirs = Dirs::new(self.tracker.dir())?;
            for id in ids {
                sink.step(0)?;
                let Some(open) = self.tracker.open_file(
                    &mut dirs,
                    id,
                    ReadMode::Running { witness: &witness, are_many: !is_last },
                )?
                else {
                    continue;
                };
                let is_large = size(self.tracker, id) > SMALL_FILE_BYTES;
                let may_gain_by_stop = open.may_gain_by_stop;
                let is_read = open.is_trusted && self.read(id, open, sink)?;
                if is_large && !is_read && !may_gain_by_stop {
                    self.busy.insert(id);
                }
            }
            if is_last {
                break;
            }
        }
        Ok(())
    }

    /// Captures while the writers are paused. Returns false if the caller must resume them and retry. Fills
    /// `quiescent` with the files whose timestamps are too old to hide a change, for [`Tracker::quiesce`].
    fn while_stopped(
        &mut self,
        sink: &mut dyn Sink,
        quiescent: &mut Vec<(Id, Stamp)>,
        may_defer: bool,
    ) -> Result<bool> {
        let pace = &mut || sink.step(0);
        // Retry an incomplete refresh: removing watches raises events, which can overflow the inotify queue.
        let is_complete =
            self.tracker.refresh(Purpose::Stop, pace)? || self.tracker.refresh(Purpose::Stop, pace)?;
        *quiescent = self.tracker.quiescent(&self.to_read());
        let is_deferrable =
            |id: &&Id| size(self.tracker, **id) > SMALL_FILE_BYTES && !self.busy.contains(*id);
        let deferrable = cost(self.tracker, quiescent.iter().map(|(id, _)| id).filter(is_deferrable));
        if may_defer && deferrable > STOPPED_BYTES_MAX && self.tracker.has_trusted_times() {
            return Ok(false);
        }
        Ok(is_complete && self.read_all(sink)?)
    }

    /// Reads one file and passes its new chunks to `sink`. Returns false if the file changed during the read.
    fn read(&mut self, id: Id, open: OpenFile, sink: &mut dyn Sink) -> Result<bool> {
        let saved = match self.tracker.mirror[id].saved_id {
            Some(saved_id) => self.catalog.extents(saved_id, 0..u64::MAX)?,
            None => Vec::new(),
        };
        let bytes = |cuts: &[Cut]| cuts.iter().map(|cut| u64::from(cut.len)).sum::<u64>();
        let mut data_bytes = self.data_bytes - self.contents.get(&id).map_or(0, |cuts| bytes(cuts));
        let mut cutter = Cutter::new(&saved, self.spare_extents);
        cutter.memo = self.memo.as_deref_mut();
        let mut cuts = Vec::new();
        let inventory = &mut self.catalog.inventory;
        let is_whole = self.tracker.read(&open, 0..u64::MAX, |position, data| {
            let Some(data) = data else { return sink.step(0) };
            for cut in cutter.cut(position, data, |hash| inventory.find(hash).is_some()) {
                data_bytes += u64::from(cut.len);
                check_data(data_bytes)?;
                if cut.find(&saved).is_none() && inventory.find(&cut.hash).is_none() {
                    let start = (cut.position - position) as usize;
                    sink.keep(inventory, cut.hash, &data[start..start + cut.len as usize])?;
                }
                cuts.push(cut);
            }
            sink.step(data.len())
        })?;
        if is_whole {
            if !cutter.is_same() && self.tracker.mirror[id].saved_id.is_some() {
                self.differing.insert(id);
            }
            self.data_bytes = data_bytes;
            self.spare_extents = cutter.spare_extents;
            // Store no chunk list for unchanged files, to save memory: a final save reads mostly such files.
            let is_saved = self.memo.is_none() && !cuts.is_empty() && cuts.len() == saved.len();
            if !(is_saved && cuts.iter().all(|cut| cut.find(&saved).is_some())) {
                self.contents.insert(id, cuts.into());
            }
            self.tracker.changes.captured.insert(id);
            self.tracker.accept(open);
        }
        Ok(is_whole)
    }
}
