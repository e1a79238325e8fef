//! Detects changes in a directory, at a cost that does not grow with the number of unchanged files.
//!
//! A tracker keeps a [mirror] of the directory's metadata. Each [refresh] compares the *candidates* with the
//! disk. An inode is a candidate unless it has an inotify watch, which ends at its first event; small
//! directories use no watches. The watch is on the inode, so no hard link, bind mount or renamed directory
//! hides a change. A directory also has a permanent watch that reports its names.
//!
//! AIO, io_uring and mappings write without an event, but need the file to be open for writing. Opening
//! therefore counts as an event, and a watch is trusted only if the kernel then grants a read lease on the
//! file, which proves that it has no writer.
//!
//! | a file is | if | a capture |
//! | --- | --- | --- |
//! | *unread* | it is new, or its stamp has moved | reads it |
//! | *doubtful* | a write after its last read might [not have moved its stamp](reading) | reads it |
//! | neither | | takes its content from the last save |
//!
//! A missed change would lose data silently, so an [audit] slowly compares everything.

mod audit;
mod direct;
mod dirs;
mod inotify;
mod instant;
mod mirror;
mod pool;
mod reading;
mod refresh;
mod slow_files;
mod stamp;

pub(crate) use audit::AuditCursor;
pub(crate) use dirs::Dirs;
pub(crate) use mirror::{Id, Mirror, ROOT};
pub use pool::WatchPool;
pub use reading::has_writers;
pub(crate) use reading::{OpenFile, ReadMode, WriterCache};
pub(crate) use refresh::Purpose;
pub(crate) use stamp::Stamp;

use crate::capture::exclude::Exclude;
use crate::format::acl;
use crate::format::catalog::SavedId;
use crate::format::tree::{Kind, Node};
use crate::store::error::FilesError;
use crate::transfer::disk::disk_error;
use direct::DirectWrites;
use holdfast_types::files::{SaveId, WATCHED_ENTRIES_MIN};
use inotify::{Event, Inotify, Refusal};
use mirror::Name;
use pool::Shortage;
use rustix::fs::inotify::WatchFlags;
use stamp::Baseline;
use std::collections::BTreeSet;
use std::os::fd::BorrowedFd;
use std::path::{Path, PathBuf};

/// The kernel's queues are drained after this many operations, so that a long refresh cannot overflow them.
const OPERATIONS_PER_DRAIN: u32 = 128;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Task {
    /// Resolve a name in a directory to its inode.
    Name(Id, Name),
    /// Compare an inode's metadata on disk with the stamp recorded for it.
    Visit(Id),
}

/// Two inotify instances: one for changes to inodes, one for changes to directories' names. In a single one,
/// a directory's watch would also report every write to its children, and drown the name events.
struct Watches {
    inodes: Inotify,
    names: Inotify,
}

/// The differences between the directory as last seen (the mirror) and its last save (the catalog).
#[derive(Default)]
pub(crate) struct Changes {
    pub dirty: BTreeSet<Id>,
    pub removed: Vec<SavedId>,
    /// The `removed` inodes that were the WAL of a SQLite database.
    pub removed_logs: BTreeSet<SavedId>,
    /// True if there is a change to save. A new mtime on a directory is not enough.
    pub needs_save: bool,
    pub unread: BTreeSet<Id>,
    pub doubtful: BTreeSet<Id>,
    /// The files read by a capture that is not saved yet.
    pub captured: BTreeSet<Id>,
    /// The save that the inodes' `saved_id`s refer to. It has each file's current content, unless the file
    /// has changed (`unread`), may have changed (`doubtful`), or was read but not yet saved (`captured`).
    pub base: Option<SaveId>,
    pub next_saved_id: SavedId,
}

impl Changes {
    /// Returns true if anything is known to need saving. Ignores files that only may have changed.
    pub fn needs_capture(&self) -> bool {
        self.needs_save || !self.unread.is_empty()
    }
}

#[derive(Default)]
pub(crate) struct Tracker {
    dir: PathBuf,
    exclude: Exclude,
    /// The source of inotify watches. `None` for a directory without writers.
    pool: Option<WatchPool>,
    has_trusted_times: bool,
    has_fine_times: Option<bool>,
    direct_writes: DirectWrites,
    pub mirror: Mirror,
    pub changes: Changes,
    /// A time when the directory equalled its last save, if known. Inodes older than this count as saved.
    baseline: Option<Baseline>,
    /// True until the first scan is complete. That scan treats inodes older than `baseline` as unchanged.
    is_first_scan: bool,
    watches: Option<Watches>,
    candidates: BTreeSet<Id>,
    tasks: BTreeSet<Task>,
    /// The tasks deferred to the next refresh.
    later: BTreeSet<Task>,
    /// The directories that may be part of a rename in progress. Only tracked while there are watches.
    renamed_in: BTreeSet<Id>,
    /// Counts the names added to or removed from the mirror.
    relinks: u64,
    /// Counts changes seen: differences in an inode's metadata, and inotify events about directory entries.
    moves: u64,
    operations: u32,
    purpose: Purpose,
    /// True if, at any time during this refresh, there were too many unwatched inodes to poll.
    has_many_candidates: bool,
    has_overflowed: bool,
    is_refused: bool,
    shortage: Option<Shortage>,
}

impl Tracker {
    pub fn new(dir: &Path, exclude: Exclude, pool: Option<WatchPool>) -> Self {
        Self { dir: dir.to_owned(), exclude, pool, candidates: [ROOT].into(), ..Self::default() }
    }

    pub fn restart(&mut self) {
        *self = Self::new(&self.dir, self.exclude.clone(), self.pool.clone());
    }

    /// Records that the directory currently equals the last save. Blocks.
    pub fn set_baseline(&mut self) {
        // A download changes the root directory last. Wait until a further change would alter its timestamps.
        rustix::fs::stat(&self.dir).ok().as_ref().and_then(Stamp::of).inspect(|stamp| stamp.outlast());
        self.baseline = stamp::has_trusted_times(&self.dir).then(Baseline::now);
        self.is_first_scan = true;
    }

    pub fn predates_baseline(&self, id: Id) -> bool {
        self.baseline.is_some_and(|baseline| baseline.covers(&self.mirror[id].stamp))
    }

    pub fn end_first_scan(&mut self) {
        self.is_first_scan = false;
    }

    pub fn forget_baseline(&mut self) {
        self.baseline = None;
        self.is_first_scan = false;
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn has_trusted_times(&self) -> bool {
        self.has_trusted_times
    }

    pub fn is_watched(&self) -> bool {
        self.watches.is_some()
    }

    /// Returns a counter that grows with every observed change, even one that is later undone.
    pub fn moves(&self) -> u64 {
        self.moves + self.relinks
    }

    /// Returns an inode's attributes for a save, with the group bits limited by its ACL. The ACL is read by
    /// name, so it is missed if the inode was renamed since the last refresh.
    pub fn node_to_save(&self, dirs: &mut Dirs, id: Id) -> Node {
        let node = self.mirror[id].stamp.node;
        if node.kind == Kind::Symlink || !acl::favours_group(node.mode) {
            return node;
        }
        let (dir, name) = self.mirror[id].links.first().map_or((ROOT, &b"."[..]), |(dir, name)| (*dir, name));
        match dirs.open(&self.mirror, dir) {
            Ok(dirs::Lookup::Open(dir)) => Node { mode: acl::mode_on_disk(dir, name, node.mode), ..node },
            _ => node,
        }
    }

    pub fn failed(&self, id: Id, error: impl Into<std::io::Error>) -> FilesError {
        disk_error("read", &self.dir, &self.mirror.path(id), error)
    }

    /// Records an inode's current stamp (the metadata that reveals changes). Returns true if it has changed.
    fn observe(&mut self, id: Id, stamp: Stamp) -> bool {
        let known = std::mem::replace(&mut self.mirror[id].stamp, stamp);
        if known == stamp {
            return false;
        }
        self.moves += 1;
        self.mirror[id].is_quiesced = false;
        self.changes.dirty.insert(id);
        match stamp.node.kind {
            Kind::File => self.mark_unread(id),
            // A directory's new mtime alone needs no save. The first scan is the exception: there it may be
            // the only sign of a deleted entry.
            Kind::Directory if !self.is_first_scan => {
                self.changes.needs_save |= known.node.without_time() != stamp.node.without_time();
            }
            _ => self.changes.needs_save = true,
        }
        true
    }

    fn discover(&mut self, id: Id) {
        let is_saved = self.is_first_scan && self.predates_baseline(id);
        self.candidates.insert(id);
        self.changes.dirty.insert(id);
        self.changes.needs_save |= !is_saved;
        if self.mirror[id].kind() == Kind::File && !is_saved {
            self.mark_unread(id);
        } else {
            self.tasks.insert(Task::Visit(id));
        }
    }

    pub fn mark_unread(&mut self, id: Id) {
        self.changes.doubtful.remove(&id);
        self.changes.unread.insert(id);
    }

    /// Drains the inotify queues periodically. Call this before each operation.
    fn pace(&mut self) {
        self.operations = (self.operations + 1) % OPERATIONS_PER_DRAIN;
        if self.operations == 0 {
            self.drain();
        }
    }

    /// Processes the queued inotify events. An overflow drops all watches and forces a full rescan.
    fn drain(&mut self) {
        let Some(Watches { inodes, names }) = &mut self.watches else { return };
        let mut has_overflowed = false;
        for (instance, has_names) in [(inodes, false), (names, true)] {
            instance.drain(|event| match event {
                Event::Name(dir, name) => {
                    self.moves += 1;
                    self.candidates.insert(dir);
                    self.later.insert(Task::Name(dir, name.into()));
                }
                Event::Unwatched(id) => {
                    self.candidates.insert(id);
                    self.mirror[id].needs_listing |= has_names;
                }
                Event::Overflow => has_overflowed = true,
            });
        }
        if has_overflowed {
            self.watches = None;
            self.has_overflowed = true;
            self.moves += 1;
            self.candidates = self.mirror.all_ids().collect();
            self.candidates.iter().for_each(|&id| self.mirror[id].needs_listing = true);
        }
    }

    /// Returns true if a watch may be added. Creates the inotify instances on first use.
    fn may_watch(&mut self) -> bool {
        let is_wanted = self.has_trusted_times
            && (self.is_watched() || self.mirror.entries() as u64 >= WATCHED_ENTRIES_MIN);
        if !is_wanted || self.is_refused {
            return false;
        }
        let Some(pool) = &self.pool else { return false };
        if self.watches.is_none() {
            let both = Inotify::new(pool, WatchFlags::ONESHOT)
                .and_then(|inodes| Some((inodes, Inotify::new(pool, WatchFlags::empty())?)));
            self.watches = both.map(|(inodes, names)| Watches { inodes, names });
        }
        if self.watches.is_none() || !pool.has_watches() {
            self.refuse();
        }
        !self.is_refused
    }

    fn refuse(&mut self) {
        self.is_refused = true;
        if self.shortage.is_none() {
            self.shortage = self.pool.as_ref().map(WatchPool::shortage);
        }
    }

    /// Adds an inode's watches, and returns true if it has all of them.
    fn watch(&mut self, id: Id, fd: BorrowedFd<'_>) -> bool {
        let kind = self.mirror[id].kind();
        let has_all = |it: &Watches| it.inodes.has(id) && (kind != Kind::Directory || it.names.has(id));
        if self.watches.as_ref().is_some_and(has_all) {
            return true;
        }
        if !self.may_watch() {
            return false;
        }
        let Some(Watches { inodes, names }) = &mut self.watches else { return false };
        let mut events = WatchFlags::ATTRIB | WatchFlags::MODIFY | WatchFlags::MOVE_SELF;
        events.set(WatchFlags::OPEN, kind == Kind::File);
        let mut added = Ok(());
        if kind == Kind::Directory {
            let moved = WatchFlags::MOVED_FROM | WatchFlags::MOVED_TO;
            added = names.add(id, fd, WatchFlags::CREATE | WatchFlags::DELETE | moved);
        }
        let added = added.and_then(|()| inodes.add(id, fd, events));
        if added == Err(Refusal::Limit) {
            self.refuse();
        }
        added.is_ok()
    }

    /// Switches an inode from inotify to polling. Call this before opening a file, as that fires its watch.
    fn unwatch(&mut self, id: Id) {
        self.candidates.insert(id);
        if let Some(watches) = &mut self.watches {
            watches.inodes.remove(id);
        }
    }

    fn are_names_watched(&self, dir: Id) -> bool {
        self.watches.as_ref().is_some_and(|watches| watches.names.has(dir))
    }
}
