//! An inotify instance whose watches map to the inodes in a tracked directory's in-memory mirror.

use super::mirror::Id;
use super::pool::WatchPool;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use std::collections::HashMap;
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

const EVENTS_BYTES: usize = 16 << 10;

pub(super) enum Event<'a> {
    /// An entry was added to or removed from a directory.
    Name(Id, &'a [u8]),
    /// The watch has ended, because it fired or its inode was deleted.
    Unwatched(Id),
    Overflow,
}

#[derive(PartialEq, Eq)]
pub(super) enum Refusal {
    /// The pool or the kernel has no watch left.
    Limit,
    Other,
}

pub(super) struct Inotify {
    fd: OwnedFd,
    ids: HashMap<i32, Id>,
    /// The watch descriptor for each [`Id`], or 0 if it has none.
    watches: Vec<i32>,
    common_flags: WatchFlags,
    pool: WatchPool,
}

impl Inotify {
    pub fn new(pool: &WatchPool, common_flags: WatchFlags) -> Option<Self> {
        if !pool.take_instance() {
            return None;
        }
        let fd = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK);
        let fd = fd.inspect_err(|_| pool.give_back(1, 0)).ok()?;
        Some(Self { fd, ids: HashMap::new(), watches: Vec::new(), common_flags, pool: pool.clone() })
    }

    pub fn has(&self, id: Id) -> bool {
        self.watches.get(id as usize).is_some_and(|&watch| watch != 0)
    }

    pub fn add(&mut self, id: Id, fd: BorrowedFd<'_>, mut events: WatchFlags) -> Result<(), Refusal> {
        if self.has(id) {
            return Ok(());
        }
        if !self.pool.take_watch() {
            return Err(Refusal::Limit);
        }
        // `MASK_CREATE` avoids reusing a one-shot watch that has fired, which the kernel is about to remove.
        events |= WatchFlags::MASK_CREATE | self.common_flags;
        let added = inotify::add_watch(&self.fd, format!("/proc/self/fd/{}", fd.as_raw_fd()), events);
        let watch = added.map_err(|error| {
            self.pool.give_back(0, 1);
            if matches!(error, Errno::NOSPC | Errno::NOMEM) { Refusal::Limit } else { Refusal::Other }
        })?;
        self.watches.resize(self.watches.len().max(id as usize + 1), 0);
        self.watches[id as usize] = watch;
        self.ids.insert(watch, id);
        Ok(())
    }

    pub fn remove(&mut self, id: Id) {
        if let Some(&watch) = self.watches.get(id as usize).filter(|&&watch| watch != 0) {
            // Ignore the error: the watch may already have ended.
            let _ = inotify::remove_watch(&self.fd, watch);
            self.ids.remove(&watch);
            self.watches[id as usize] = 0;
            self.pool.give_back(0, 1);
        }
    }

    /// Reads all queued events, and a bounded number of events that arrive meanwhile.
    pub fn drain(&mut self, mut each: impl FnMut(Event<'_>)) {
        let queued = rustix::io::ioctl_fionread(&self.fd).unwrap_or(u64::MAX);
        let mut buffer = [MaybeUninit::uninit(); EVENTS_BYTES];
        let mut reader = inotify::Reader::new(&self.fd, &mut buffer);
        // Limit the reads to enough for the events queued so far. A read fills at least half of the buffer.
        let mut reads_left = queued.div_ceil(EVENTS_BYTES as u64 / 2);
        while reads_left > 0 || !reader.is_buffer_empty() {
            reads_left -= u64::from(reader.is_buffer_empty());
            let event = match reader.next() {
                Ok(event) if !event.events().contains(ReadFlags::QUEUE_OVERFLOW) => event,
                Err(Errno::AGAIN) => return,
                Ok(_) | Err(_) => return each(Event::Overflow),
            };
            let Some(&id) = self.ids.get(&event.wd()) else { continue };
            if self.common_flags.contains(WatchFlags::ONESHOT) || event.events().contains(ReadFlags::IGNORED)
            {
                self.ids.remove(&event.wd());
                self.watches[id as usize] = 0;
                self.pool.give_back(0, 1);
                each(Event::Unwatched(id));
            } else if let Some(name) = event.file_name() {
                each(Event::Name(id, name.to_bytes()));
            }
        }
    }
}

impl Drop for Inotify {
    fn drop(&mut self) {
        self.pool.give_back(1, self.ids.len());
    }
}
