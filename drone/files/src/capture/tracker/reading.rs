//! Opens tracked files, and decides whether a read stays valid while their metadata (*stamp*) is unchanged.
//!
//! A read can be trusted if the stamp is too old to hide a change (not *fresh*) and no write is in progress.
//! A read lease proves the latter. If the file is open for writing, each kind of write has to be ruled out:
//!
//! | kind of write | how it is ruled out |
//! | --- | --- |
//! | through the page cache | it holds the file's lock, which a seek or a read waits for |
//! | direct | the writers use no direct I/O, or it was [waited for](super::direct) |
//! | to a mapped page that is dirty | a flush makes the next write fault, which updates the stamp |
//! | a fault between updating the stamp and dirtying its page | no mapping, or a pause saw this stamp |

use super::dirs::Dirs;
use super::mirror::Id;
use super::refresh::Pace;
use super::stamp::Stamp;
use super::{Purpose, Tracker};
use crate::capture::exclude::Exclude;
use crate::capture::writers::Writers;
use crate::format::chunk::BLOCK_BYTES;
use crate::format::tree::check_size;
use crate::store::error::Result;
use crate::transfer::disk::{open_file, read_blocks};
use rustix::fs::SeekFrom;
use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Defined here because `libc` lacks it for some targets.
const F_SETSIG: libc::c_int = 10;
/// A read of a file in use rechecks its metadata after this many blocks, and aborts if that has changed.
const BLOCKS_PER_CHECK: usize = 256;
/// With more files than this to flush, each is first checked for writers. One without any needs no flush.
const WRITEBACKS_MAX: usize = 8;

/// Caches the queries about the writers' mappings and direct I/O during one pass over the files.
pub(crate) struct WriterCache<'a> {
    /// The processes to query. `None` skips the queries, for when rereading the files is cheaper.
    writers: Option<&'a dyn Writers>,
    may_write_directly: OnceCell<bool>,
    mapped: OnceCell<Option<BTreeSet<u64>>>,
}

impl<'a> WriterCache<'a> {
    /// Creates an empty cache, which queries `writers` once and uses the answers for all files. That is sound
    /// only if each file's timestamps are already so old that any new write would alter them.
    pub fn new(writers: Option<&'a dyn Writers>) -> Self {
        Self { writers, may_write_directly: OnceCell::new(), mapped: OnceCell::new() }
    }

    fn rules_out_mapping(&self, inode_number: u64) -> bool {
        let Some(writers) = self.writers else { return false };
        self.mapped.get_or_init(|| writers.mapped()).as_ref().is_some_and(|it| !it.contains(&inode_number))
    }

    /// Waits for any direct writes to `file`. Returns true if none can still be in flight.
    fn rules_out_direct_writes(&self, file: &File, tracker: &Tracker) -> bool {
        let Some(writers) = self.writers else { return false };
        !self.may_write_directly.get_or_init(|| writers.may_write_directly())
            || tracker.direct_writes.wait(file, &tracker.dir).is_ok()
    }
}

/// The situation in which a file is opened, which determines how far a read can be trusted.
#[derive(Clone, Copy)]
pub(crate) enum ReadMode<'a> {
    /// The file is read only for a comparison, so no later save relies on this read.
    Compare,
    /// The writers are paused. Tries a read lease, which can't disturb them, but no flush, which is too slow.
    Stop,
    /// The writers are running. Tries a read lease if the file is idle, or if there `are_many` files to read.
    Running { witness: &'a WriterCache<'a>, are_many: bool },
    /// The writers are running. The caller has waited until any new write would alter the file's timestamps.
    /// After that, it has checked that the file is not memory-mapped, and has flushed it.
    Unmapped { witness: &'a WriterCache<'a> },
}

/// A file opened for a capture or comparison. Opening it has updated its metadata in the tracker.
pub(crate) struct OpenFile {
    id: Id,
    file: File,
    is_watched: bool,
    /// Whether to wait for the inode lock after the read, since a write may set the timestamps last.
    waits_after_read: bool,
    /// True if any write during the read, except one with direct I/O, changes the file's timestamps.
    pub is_stable: bool,
    /// True if any write during or after the read changes the file's stamp (the metadata that is compared).
    pub is_trusted: bool,
    /// True if this read may miss a write through a memory mapping, which pausing the backend can rule out.
    pub may_gain_by_stop: bool,
}

impl OpenFile {
    /// Returns the offset of the first block at or after `position` that may contain data.
    pub(super) fn next_data(&self, position: u64) -> Option<u64> {
        match rustix::fs::seek(&self.file, SeekFrom::Data(position)) {
            Ok(data) => Some(data - data % BLOCK_BYTES as u64),
            Err(error) => (error != rustix::io::Errno::NXIO).then_some(position),
        }
    }
}

impl Tracker {
    /// Waits until any write to these files would alter their timestamps, if that takes only a clock tick.
    pub fn wait_out_stamps(&self, ids: &[Id]) {
        let latest = ids.iter().map(|&id| self.mirror[id].stamp).filter(|stamp| stamp.is_fresh());
        latest.for_each(|stamp| stamp.outlast());
    }

    /// Returns the files, not yet quiesced, whose timestamps are too old to hide a change. Call this after a
    /// refresh, with the backend paused. Pass the result to [`Self::quiesce`] unless the pause has timed out.
    pub fn quiescent(&self, ids: &[Id]) -> Vec<(Id, Stamp)> {
        let is_news = |id: &&Id| !self.mirror[**id].is_quiesced && !self.mirror[**id].stamp.is_fresh();
        ids.iter().filter(is_news).map(|&id| (id, self.mirror[id].stamp)).collect()
    }

    pub fn quiesce(&mut self, files: Vec<(Id, Stamp)>) {
        files
            .into_iter()
            .for_each(|(id, stamp)| self.mirror[id].is_quiesced |= self.mirror[id].stamp == stamp);
    }

    /// Flushes these files, so that the next mapped write updates their timestamps. Returns false on failure.
    pub fn write_protect(&mut self, ids: &[Id], pace: Pace<'_>) -> Result<bool> {
        let mut dirs = Dirs::new(&self.dir)?;
        for &id in ids {
            pace()?;
            self.pace();
            self.unwatch(id);
            let Some((file, stamp)) = self.find(&mut dirs, id, |dir, name| open_file(dir, name))? else {
                return Ok(false);
            };
            let has_no_writer = (ids.len() > WRITEBACKS_MAX || stamp.is_past()) && try_lease(&file).is_ok();
            if !has_no_writer && finish_writes(&file).is_err() {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Opens a file and decides how far to trust a read. Returns `None` if it was moved or removed.
    pub fn open_file(&mut self, dirs: &mut Dirs, id: Id, moment: ReadMode<'_>) -> Result<Option<OpenFile>> {
        self.pace();
        self.unwatch(id);
        let Some((file, stamp)) = self.find(dirs, id, |dir, name| open_file(dir, name))? else {
            return Ok(None);
        };
        check_size(stamp.node.size)?;
        let has_moved = self.observe(id, stamp);
        let is_unmapped = matches!(moment, ReadMode::Unmapped { .. });
        if is_unmapped {
            wait_for_lock(&file);
        }
        let mut open = OpenFile {
            id,
            file,
            is_watched: false,
            waits_after_read: is_unmapped,
            is_stable: false,
            is_trusted: false,
            may_gain_by_stop: false,
        };
        if self.pool.is_none() || !self.has_trusted_times || stamp.is_fresh() {
            return Ok(Some(open));
        }
        let may_lease = match moment {
            ReadMode::Compare => false,
            ReadMode::Stop => true,
            ReadMode::Running { are_many, .. } => are_many || stamp.is_past(),
            ReadMode::Unmapped { .. } => stamp.is_past(),
        };
        if may_lease && try_lease(&open.file).is_ok() {
            open.is_watched = self.watch_file(id, &open.file);
            open.is_stable = true;
            open.is_trusted = true;
        } else if let ReadMode::Running { witness, .. } = moment {
            let known = &self.mirror[id];
            let may_fault = has_moved || !(known.is_quiesced || witness.rules_out_mapping(known.inode.1));
            let is_ruled_out = !may_fault && witness.rules_out_direct_writes(&open.file, self);
            open.is_stable = finish_writes(&open.file).is_ok();
            open.is_trusted = open.is_stable && is_ruled_out;
            open.may_gain_by_stop = open.is_stable && may_fault && !has_moved;
        } else if let ReadMode::Unmapped { witness } = moment {
            open.is_stable = !has_moved;
            open.is_trusted = open.is_stable && witness.rules_out_direct_writes(&open.file, self);
        }
        Ok(Some(open))
    }

    /// Passes the blocks in `range` to `each`. Returns false if the file's metadata changes during the read.
    pub fn read(
        &mut self,
        open: &OpenFile,
        range: Range<u64>,
        mut each: impl FnMut(u64, Option<&[u8]>) -> Result<()>,
    ) -> Result<bool> {
        let stamp = self.mirror[open.id].stamp;
        let is_at_rest = self.pool.is_none();
        let is_same = || rustix::fs::fstat(&open.file).is_ok_and(|stat| Stamp::of(&stat) == Some(stamp));
        let mut blocks = 0;
        let range = range.start..range.end.min(stamp.node.size);
        let read = read_blocks(
            &open.file,
            range,
            |error| self.failed(open.id, error),
            |position, data| {
                blocks += 1;
                each(position, data).map(|()| is_at_rest || blocks % BLOCKS_PER_CHECK != 0 || is_same())
            },
        );
        if open.waits_after_read {
            wait_for_lock(&open.file);
        }
        if !is_at_rest && self.observe_open(open.id, open.file.as_fd())? {
            Ok(false)
        } else {
            read.map(|()| true)
        }
    }

    /// Records that the file was read completely. Unless the read is trusted, the next save rereads it.
    pub fn accept(&mut self, open: OpenFile) {
        self.changes.unread.remove(&open.id);
        if open.is_trusted {
            self.changes.doubtful.remove(&open.id);
        } else {
            self.changes.doubtful.insert(open.id);
        }
        if open.is_watched {
            self.candidates.remove(&open.id);
        }
    }

    /// Switches a file from polling to an inotify watch, if no process has it open for writing. Its content
    /// must already have been read. Returns false if the file has moved, so that the caller retries later.
    pub(super) fn visit_to_watch(&mut self, dirs: &mut Dirs, id: Id) -> Result<bool> {
        self.unwatch(id);
        let Some((file, _)) = self.find(dirs, id, |dir, name| open_file(dir, name))? else {
            return Ok(false);
        };
        let is_watched = try_lease(&file).is_ok() && self.watch_file(id, &file);
        if !self.observe_open(id, file.as_fd())? && is_watched {
            self.candidates.remove(&id);
        }
        Ok(true)
    }

    /// Watches the file. Returns true if inotify will report an event before any further write. The caller
    /// must then recheck the file's metadata.
    fn watch_file(&mut self, id: Id, file: &File) -> bool {
        self.watch(id, file.as_fd()) && try_lease(file).is_ok()
    }
}

/// Waits for a call that holds the file's lock, such as a write through the page cache.
fn wait_for_lock(file: &File) {
    // Try both calls: XFS takes the file's lock for a read, others for a seek. The results do not matter.
    let _ = rustix::fs::seek(file, SeekFrom::Data(0));
    let _ = file.read_at(&mut [0], 0);
}

/// Waits for any write through the page cache, and flushes so that the next mapped write causes a page fault.
fn finish_writes(file: &File) -> io::Result<()> {
    wait_for_lock(file);
    let flags =
        libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER;
    // Btrfs hands pages to its compression threads, and only a second call waits for those.
    for _ in 0..2 {
        // SAFETY: `sync_file_range` takes no pointer, and the descriptor is open.
        if unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}

/// Returns true if a file below `dir` is open for writing, as when io_uring outlives its process. Blocks.
pub fn has_writers(dir: &Path, exclude: &Exclude) -> bool {
    let mut tracker = Tracker::new(dir, exclude.clone(), None);
    // Ignore errors here: the next save reports them.
    let Ok(mut dirs) = tracker.refresh(Purpose::Update, &mut || Ok(())).and_then(|_| Dirs::new(dir)) else {
        return false;
    };
    std::mem::take(&mut tracker.changes.unread).into_iter().any(|id| {
        let found = tracker.find(&mut dirs, id, |dir, name| open_file(dir, name)).ok().flatten();
        found.is_some_and(|(file, _)| {
            try_lease(&file).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
        })
    })
}

/// Takes a read lease, which fails if the file is open for writing. Other users' files need `CAP_LEASE`.
/// Releases it at once, since a lease delays an open for writing, and fails a non-blocking one.
fn try_lease(file: &File) -> io::Result<()> {
    // An open during the lease raises a signal. Use SIGURG, which is ignored; SIGIO would kill us.
    let steps =
        [(F_SETSIG, libc::SIGURG), (libc::F_SETLEASE, libc::F_RDLCK), (libc::F_SETLEASE, libc::F_UNLCK)];
    for (command, number) in steps {
        // SAFETY: these commands take a number, and the descriptor is open.
        if unsafe { libc::fcntl(file.as_raw_fd(), command, number) } != 0 {
            return Err(io::Error::last_os_error());
        }
    }
    Ok(())
}
