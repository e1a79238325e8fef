//! Updates a directory's in-memory mirror, even as it changes. A refresh may be interrupted between tasks.

use super::dirs::{Dirs, Lookup, is_stale};
use super::mirror::{Id, Name, ROOT};
use super::stamp::{Stamp, has_trusted_times};
use super::{Task, Tracker};
use crate::capture::sqlite;
use crate::format::tree::{DEPTH_MAX, Kind, check_count, check_depth, check_names};
use crate::store::error::{FilesError, Result};
use crate::transfer::disk::{Inode, disk_error, inode, inspect, names};
use holdfast_types::files::WATCHED_ENTRIES_MIN;
use rustix::fs::{self, AtFlags, Stat};
use rustix::io::Errno;
use std::collections::BTreeSet;
use std::os::fd::{AsFd, BorrowedFd};

/// A callback that runs before each task. An error interrupts the refresh.
pub(crate) type Pace<'a> = &'a mut dyn FnMut() -> Result<()>;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Detect whether anything has changed, and stop at the first change.
    Scan,
    /// Find all changes.
    #[default]
    Update,
    /// Find all changes, while the processes that write the files are paused or gone.
    Stop,
}

impl Tracker {
    /// Updates the mirror. Returns true if it is complete, and thus matches an unchanging directory.
    ///
    /// Most concurrent changes are left to the next call, so that busy writers cannot prolong this call.
    pub fn refresh(&mut self, purpose: Purpose, pace: Pace<'_>) -> Result<bool> {
        self.drain();
        let mut dirs = self.open_root()?;
        self.is_refused = false;
        self.purpose = purpose;
        self.has_many_candidates = false;
        self.has_overflowed = false;
        self.tasks.extend(self.candidates.iter().map(|&id| Task::Visit(id)));
        self.tasks.append(&mut self.later);
        self.run_tasks(&mut dirs, pace)?;
        if self.mirror.first_orphan().is_some() && !self.has_answer() {
            // Read the inotify events again: an inode that has lost its last name may just have been renamed.
            self.drain();
            self.tasks.append(&mut self.later);
            self.run_tasks(&mut dirs, pace)?;
            self.remove_orphans(pace)?;
            self.later.retain(|(Task::Name(id, _) | Task::Visit(id))| self.mirror.has(*id));
        }
        check_count(self.mirror.entries())?;
        check_names(self.mirror.text_bytes())?;
        let is_complete = self.is_complete();
        // Stop reporting a lack of inotify watches if this refresh tried every inode and none was refused.
        if is_complete && !self.is_refused && (purpose == Purpose::Stop || self.candidates.is_empty()) {
            self.shortage = None;
        }
        Ok(is_complete)
    }

    /// Returns true if the last refresh has deferred no work and lost no event.
    pub(super) fn is_complete(&self) -> bool {
        let is_done = self.tasks.is_empty() && self.later.is_empty() && self.mirror.first_orphan().is_none();
        is_done && !self.has_overflowed
    }

    fn has_answer(&self) -> bool {
        self.purpose == Purpose::Scan && self.changes.needs_capture()
    }

    fn open_root(&mut self) -> Result<Dirs> {
        let dirs = Dirs::new(&self.dir)?;
        let stat = fs::fstat(dirs.root()).map_err(|error| self.failed(ROOT, error))?;
        if self.mirror[ROOT].stamp == Stamp::none() {
            self.has_trusted_times = has_trusted_times(&self.dir);
            self.mirror[ROOT].inode = inode(&stat);
            self.mirror[ROOT].stamp = Stamp::of(&stat).unwrap_or(Stamp::none());
            self.discover(ROOT);
        } else if self.mirror[ROOT].inode != inode(&stat) {
            self.restart();
            return Err(self.failed(ROOT, std::io::Error::other("it was replaced")));
        }
        Ok(dirs)
    }

    /// Runs all tasks, retrying those with stale paths in rounds. Each round fixes one directory level.
    fn run_tasks(&mut self, dirs: &mut Dirs, pace: Pace<'_>) -> Result<()> {
        let mut put_off = BTreeSet::new();
        let mut result = Ok(());
        for _ in 0..DEPTH_MAX {
            let relinks = self.relinks;
            self.tasks.append(&mut put_off);
            result = self.run_round(dirs, &mut put_off, pace);
            if result.is_err() || put_off.is_empty() || self.relinks == relinks {
                break;
            }
        }
        self.later.append(&mut put_off);
        self.check_memory().inspect_err(|_| self.restart()).and(result)
    }

    fn run_round(&mut self, dirs: &mut Dirs, put_off: &mut BTreeSet<Task>, pace: Pace<'_>) -> Result<()> {
        while !self.has_answer()
            && let Some(task) = self.tasks.pop_first()
        {
            self.pace();
            let result = pace().and_then(|()| match &task {
                Task::Name(dir, name) => self.check_name(dirs, *dir, name),
                Task::Visit(id) => self.visit(dirs, *id, pace),
            });
            if result != Ok(true) {
                put_off.insert(task);
            }
            result.and_then(|_| self.check_memory())?;
        }
        Ok(())
    }

    /// Fails if the tracker exceeds three times a save's limits. The slack is for removed entries.
    fn check_memory(&self) -> Result<()> {
        check_count(self.mirror.entries().max(self.mirror.inode_count()) / 3)?;
        check_count((self.tasks.len() + self.later.len()) / 3)?;
        check_names(self.mirror.text_bytes() / 3)
    }

    fn remove_orphans(&mut self, pace: Pace<'_>) -> Result<()> {
        while let Some(id) = self.mirror.first_orphan() {
            self.pace();
            pace()?;
            let names: Vec<Name> = self.mirror.children(id).map(|(name, _)| name.clone()).collect();
            names.iter().for_each(|name| self.unlink(id, name));
            self.unwatch(id);
            if let Some(watches) = &mut self.watches {
                watches.names.remove(id);
            }
            let changes = &mut self.changes;
            if self.mirror[id].is_sqlite_log {
                changes.removed_logs.extend(self.mirror[id].saved_id);
            }
            changes.removed.extend(self.mirror.remove(id));
            for set in [&mut changes.dirty, &mut changes.unread, &mut changes.doubtful, &mut changes.captured]
            {
                set.remove(&id);
            }
            self.candidates.remove(&id);
        }
        Ok(())
    }

    /// Opens a directory. If its path is stale, queues a task to update the path and returns `None`.
    fn open_directory<'a>(&mut self, dirs: &'a mut Dirs, dir: Id) -> Result<Option<BorrowedFd<'a>>> {
        Ok(match dirs.open(&self.mirror, dir)? {
            Lookup::Open(fd) => Some(fd),
            Lookup::Orphaned => None,
            Lookup::Moved(id) => {
                let (parent, name) = self.mirror[id].links[0].clone();
                self.tasks.insert(Task::Name(parent, name));
                None
            }
        })
    }

    /// Finds a non-directory inode by one of its names. `open` returns `None` if it finds another kind.
    pub(super) fn find<T>(
        &mut self,
        dirs: &mut Dirs,
        id: Id,
        open: impl FnOnce(BorrowedFd<'_>, &[u8]) -> rustix::io::Result<Option<(T, Stat)>>,
    ) -> Result<Option<(T, Stamp)>> {
        let link = self.mirror[id].links.iter().find(|(dir, _)| self.mirror.dirs_to(*dir).is_some());
        let Some((dir, name)) = link.cloned() else { return Ok(None) };
        let Some(fd) = self.open_directory(dirs, dir)? else { return Ok(None) };
        let found = match open(fd, &name) {
            Err(error) if is_stale(error) => None,
            result => result.map_err(|error| self.failed(id, error))?,
        };
        let known = &self.mirror[id];
        let found = found.filter(|(_, stat)| inode(stat) == known.inode);
        let found = found.and_then(|(opened, stat)| Some((opened, Stamp::of(&stat)?)));
        let found = found.filter(|(_, stamp)| stamp.node.kind == known.kind());
        if found.is_none() {
            self.tasks.insert(Task::Name(dir, name));
        }
        Ok(found)
    }

    /// Updates the mirror's entry for `name` in `dir`. Returns false to defer the task.
    fn check_name(&mut self, dirs: &mut Dirs, dir: Id, name: &Name) -> Result<bool> {
        if !self.mirror.has(dir) || self.mirror[dir].kind() != Kind::Directory {
            return Ok(true);
        }
        let Some(fd) = self.open_directory(dirs, dir)? else { return Ok(false) };
        let found = match inspect(fd, name) {
            Err(Errno::NOENT) => None,
            result => result.map_err(|error| self.failed_name(dir, name, error))?,
        };
        let found = found.and_then(|(_, stat)| Some((inode(&stat), Stamp::of(&stat)?)));
        let found = found.filter(|(_, stamp)| {
            let is_directory = stamp.node.kind == Kind::Directory;
            self.exclude.is_empty() || !self.exclude.matches(&self.mirror.path(dir), name, is_directory)
        });
        let found = found.filter(|(_, stamp)| stamp.node.kind != Kind::File || !sqlite::is_index(fd, name));
        let Some((inode, stamp)) = found else {
            self.note_rename(dir);
            self.unlink(dir, name);
            return Ok(true);
        };
        let way = self.mirror.dirs_to(dir).unwrap_or_default();
        check_depth(way.len() + 1)?;
        let known = self.mirror.find(inode, stamp.node.kind);
        if known.is_some_and(|id| way.contains(&id)) {
            return Ok(false);
        }
        if known.is_none() || known != self.mirror.child(dir, name) {
            self.unlink(dir, name);
            match known {
                None => {
                    let id = self.add(dir, name, inode, stamp);
                    self.mirror[id].is_sqlite_log = stamp.node.kind == Kind::File && sqlite::is_log(fd, name);
                }
                Some(id) => self.relink(dirs, dir, name, id, way.len() + 1),
            }
        }
        Ok(true)
    }

    fn failed_name(&self, dir: Id, name: &[u8], error: Errno) -> FilesError {
        disk_error("read", &self.dir, &[&self.mirror.path(dir), name].join(&b'/'), error)
    }

    fn add(&mut self, dir: Id, name: &Name, inode: Inode, stamp: Stamp) -> Id {
        let id = self.mirror.add(inode, stamp);
        self.mirror.link(dir, name, id);
        self.relinks += 1;
        self.discover(id);
        id
    }

    /// Links the known inode `id` as `name` in `dir`, at `depth`. A directory loses its old name.
    fn relink(&mut self, dirs: &mut Dirs, dir: Id, name: &Name, id: Id, depth: usize) {
        if self.mirror[id].kind() == Kind::Directory {
            if let Some((parent, name)) = self.mirror[id].links.first().cloned() {
                self.unlink(parent, &name);
            }
            dirs.forget();
            // Exclusions and the depth limit apply when a directory is listed, so relist the moved subtree.
            let has_patterns = !self.exclude.is_empty();
            for (below, distance) in self.mirror.directories_below(id) {
                if has_patterns || depth + distance >= DEPTH_MAX {
                    self.mirror[below].needs_listing = true;
                    self.enqueue(below);
                }
            }
        }
        self.mirror.link(dir, name, id);
        self.note_rename(dir);
        self.mirror[id].is_sqlite_log = false;
        self.relinks += 1;
        self.changes.dirty.insert(id);
        self.changes.needs_save |= !self.is_first_scan;
        self.enqueue(id);
    }

    /// Records that a rename in `dir` may be in progress, so that `finish_renames` waits for it. This is
    /// needed only with inotify, where the rename's second event may not have arrived yet.
    fn note_rename(&mut self, dir: Id) {
        if self.is_watched() {
            self.renamed_in.insert(dir);
        }
    }

    fn unlink(&mut self, dir: Id, name: &Name) {
        if let Some(id) = self.mirror.unlink(dir, name) {
            self.relinks += 1;
            self.changes.dirty.insert(id);
            self.changes.needs_save = true;
        }
    }

    pub(super) fn enqueue(&mut self, id: Id) {
        self.candidates.insert(id);
        self.tasks.insert(Task::Visit(id));
    }

    /// Compares an inode with the disk. Returns false to defer the task.
    fn visit(&mut self, dirs: &mut Dirs, id: Id, pace: Pace<'_>) -> Result<bool> {
        if !self.mirror.has(id) {
            return Ok(true);
        }
        match self.mirror[id].kind() {
            Kind::Directory => self.visit_directory(dirs, id, pace),
            Kind::Symlink => self.visit_symlink(dirs, id),
            // A FIFO remains a candidate for polling, since not every write to it raises an inotify event.
            Kind::Fifo => self.visit_by_name(dirs, id),
            Kind::File => {
                let is_known = !self.changes.unread.contains(&id) && !self.changes.doubtful.contains(&id);
                if is_known && self.may_lease_now(id) && self.may_watch() {
                    self.visit_to_watch(dirs, id)
                } else {
                    self.visit_by_name(dirs, id)
                }
            }
        }
    }

    /// Returns true if a read lease may be taken on the file. A lease can fail a backend's `open`, so it is
    /// taken only while the backend is paused, or on an idle file when there are too many files to poll.
    fn may_lease_now(&mut self, id: Id) -> bool {
        self.has_many_candidates |= self.candidates.len() as u64 >= WATCHED_ENTRIES_MIN;
        self.purpose == Purpose::Stop
            || (self.has_many_candidates && (self.predates_baseline(id) || self.mirror[id].stamp.is_past()))
    }

    pub(super) fn stamp_by_name(&mut self, dirs: &mut Dirs, id: Id) -> Result<Option<Stamp>> {
        let stat = |dir: BorrowedFd<'_>, name: &[u8]| {
            fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW).map(|stat| Some(((), stat)))
        };
        Ok(self.find(dirs, id, stat)?.map(|((), stamp)| stamp))
    }

    fn visit_by_name(&mut self, dirs: &mut Dirs, id: Id) -> Result<bool> {
        Ok(self.stamp_by_name(dirs, id)?.map(|stamp| self.observe(id, stamp)).is_some())
    }

    /// Always rereads a symlink's target, since a new link may reuse the inode number and timestamps.
    fn visit_symlink(&mut self, dirs: &mut Dirs, id: Id) -> Result<bool> {
        let Some((pinned, _)) = self.find(dirs, id, |dir, name| inspect(dir, name))? else {
            return Ok(false);
        };
        self.unwatch(id);
        let is_watched = self.watch(id, pinned.as_fd());
        self.observe_open(id, pinned.as_fd())?;
        let target = fs::readlinkat(&pinned, "", Vec::new()).map_err(|error| self.failed(id, error))?;
        if self.mirror.target(id) != target.as_bytes() {
            self.changes.needs_save |= !self.mirror.target(id).is_empty();
            self.changes.dirty.insert(id);
            self.mirror.set_target(id, target.as_bytes());
        }
        if is_watched {
            self.candidates.remove(&id);
        }
        Ok(true)
    }

    pub(super) fn observe_open(&mut self, id: Id, fd: BorrowedFd<'_>) -> Result<bool> {
        let stat = fs::fstat(fd).map_err(|error| self.failed(id, error))?;
        Ok(Stamp::of(&stat).is_some_and(|stamp| self.observe(id, stamp)))
    }

    /// Watches a directory, reads its stamp, and lists it, in this order so that no change is missed.
    fn visit_directory(&mut self, dirs: &mut Dirs, id: Id, pace: Pace<'_>) -> Result<bool> {
        let Some(fd) = self.open_directory(dirs, id)? else { return Ok(false) };
        let were_names_watched = self.are_names_watched(id);
        let is_watched = self.watch(id, fd);
        let has_moved = self.observe_open(id, fd)?;
        self.mirror[id].needs_listing |= has_moved && !were_names_watched;
        if self.mirror[id].needs_listing {
            let is_trusted = self.has_trusted_times && !self.mirror[id].stamp.is_fresh();
            self.tasks.extend(self.mirror.children(id).map(|(name, _)| Task::Name(id, name.clone())));
            let path = self.mirror.path(id);
            for name in names(fd).map_err(|error| self.failed(id, error))? {
                let name = match name {
                    // The directory has been removed.
                    Err(Errno::NOENT) => break,
                    name => name.map_err(|error| self.failed(id, error))?,
                };
                pace()?;
                self.check_memory()?;
                if ![false, true].iter().all(|&is_dir| self.exclude.matches(&path, name.as_bytes(), is_dir)) {
                    self.tasks.insert(Task::Name(id, name.as_bytes().into()));
                }
            }
            self.mirror[id].needs_listing = !is_trusted && !self.are_names_watched(id);
        }
        if is_watched {
            self.candidates.remove(&id);
        }
        Ok(true)
    }
}
