//! A backend that does random things to its directory, and to one outside it.

use super::checked::{BALLAST, Checked};
use super::kernel::{self, InFlight, MAPPING_BYTES, Mapping, PAGE, Ring};
use super::scan::Scanner;
use crate::common::{BLOCK, MIB, noise, set_mode};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use rustix::fs::{self as at, AtFlags, CWD, FallocateFlags, Mode, RenameFlags, Timespec, Timestamps};
use std::ffi::CString;
use std::fs::{self, File, FileType};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// They are few, so that entries often replace each other and match the patterns.
const NAMES: [&str; 8] = ["a", "b", "c", "d", "e", "cache", "x.log", "keep.log"];
/// Keeps a directory without ballast well below the size at which it is watched.
const ENTRIES_MAX: usize = 70;
const HANDLES_MAX: usize = 6;

#[derive(Debug, Clone, Copy)]
enum Action {
    Create,
    MakeDirectory,
    MakeSymlink,
    MakeFifo,
    Link,
    Remove,
    /// Removes a file, and makes another of the same size and modification time, probably with the same inode
    /// number.
    Recreate,
    ReplaceWithDirectory,
    Rename,
    RenameDirectory,
    Exchange,
    Write,
    WriteAndSetTimeBack,
    Append,
    Truncate,
    PunchHole,
    Read,
    Chmod,
    Chown,
    SetTimes,
    Open,
    WriteThroughHandle,
    Close,
}

const WEIGHTS: [(Action, u32); 23] = [
    (Action::Create, 6),
    (Action::MakeDirectory, 3),
    (Action::MakeSymlink, 1),
    (Action::MakeFifo, 1),
    (Action::Link, 4),
    (Action::Remove, 2),
    (Action::Recreate, 2),
    (Action::ReplaceWithDirectory, 1),
    (Action::Rename, 4),
    (Action::RenameDirectory, 4),
    (Action::Exchange, 3),
    (Action::Write, 4),
    (Action::WriteAndSetTimeBack, 3),
    (Action::Append, 2),
    (Action::Truncate, 2),
    (Action::PunchHole, 2),
    (Action::Read, 1),
    (Action::Chmod, 2),
    (Action::Chown, 2),
    (Action::SetTimes, 3),
    (Action::Open, 7),
    (Action::WriteThroughHandle, 20),
    (Action::Close, 3),
];

/// A way to write that outlasts saves.
enum Access {
    Descriptor(File),
    Mapped(Mapping),
    Protected(Mapping),
    Direct(File),
    Registered(Ring),
    InFlight(InFlight),
}

struct Handle {
    access: Access,
    /// An `O_PATH` descriptor, which gives the file's size whatever has become of its name.
    inode: File,
    description: String,
}

pub struct Program {
    rng: StdRng,
    dir: PathBuf,
    outside: PathBuf,
    scanner: Arc<Mutex<Scanner>>,
    writes_directly: Arc<AtomicBool>,
    has_io_uring: bool,
    handles: Vec<Handle>,
    /// Everything in both directories before the present action, without the ballast. The two directories
    /// come first.
    entries: Vec<(PathBuf, FileType)>,
}

impl Program {
    pub fn new(seed: u64, checked: &Checked, has_io_uring: bool) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            dir: checked.dir.clone(),
            outside: checked.outside.clone(),
            scanner: checked.backend.scanner.clone(),
            writes_directly: checked.backend.writes_directly.clone(),
            has_io_uring,
            handles: Vec::new(),
            entries: Vec::new(),
        }
    }

    /// Gives the anchored patterns something to match, and the first actions something to change.
    pub fn populate(&mut self) {
        for name in ["a/b", "c/a/d", "e/b", "e/cache"] {
            fs::create_dir_all(self.dir.join(name)).unwrap();
        }
        for name in ["b", "x.log", "a/a", "a/b/c", "c/keep.log", "c/a/d/e", "e/d", "e/b/d", "e/cache/a"] {
            fs::write(self.dir.join(name), self.data()).unwrap();
        }
        for action in [Action::Link, Action::Open].repeat(3) {
            self.run(action);
        }
    }

    pub fn act(&mut self, count: usize) {
        for _ in 0..count {
            let (action, _) = *WEIGHTS.choose_weighted(&mut self.rng, |(_, weight)| *weight).unwrap();
            self.run(action);
        }
    }

    /// Half of the time, takes one action.
    pub fn act_perhaps(&mut self) {
        let count = self.rng.random_range(0..2);
        self.act(count);
    }

    pub fn close_all(&mut self) {
        self.handles.clear();
    }

    fn run(&mut self, action: Action) {
        self.list();
        let action = if self.entries.len() > ENTRIES_MAX { Action::Remove } else { action };
        println!("{action:?}");
        let Some(Err(error)) = self.attempt(action) else { return };
        // Random names are often taken, or of the wrong kind.
        let expected = [libc::EEXIST, libc::ENOTDIR, libc::EISDIR, libc::ENOTEMPTY, libc::EINVAL];
        assert!(error.raw_os_error().is_some_and(|code| expected.contains(&code)), "{action:?}: {error}");
        println!("  {error}");
    }

    fn list(&mut self) {
        let directory = fs::metadata(&self.dir).unwrap().file_type();
        self.entries = vec![(self.dir.clone(), directory), (self.outside.clone(), directory)];
        let mut next = 0;
        while let Some((path, kind)) = self.entries.get(next).cloned() {
            next += 1;
            if kind.is_dir() {
                let children = fs::read_dir(path).unwrap().map(Result::unwrap);
                let children = children.filter(|child| child.file_name() != BALLAST);
                self.entries.extend(children.map(|child| (child.path(), child.file_type().unwrap())));
            }
        }
        // The order of a listing differs between runs with the same seed.
        self.entries[2..].sort_by(|a, b| a.0.cmp(&b.0));
    }

    fn choose_from(&mut self, first: usize, is_wanted: fn(&FileType) -> bool) -> Option<PathBuf> {
        let wanted: Vec<_> = self.entries[first..].iter().filter(|(_, kind)| is_wanted(kind)).collect();
        let (path, _) = wanted.choose(&mut self.rng)?;
        println!("  {}", path.display());
        Some(path.clone())
    }

    /// An entry, or one of the two directories themselves.
    fn any(&mut self, is_wanted: fn(&FileType) -> bool) -> Option<PathBuf> {
        self.choose_from(0, is_wanted)
    }

    fn entry(&mut self, is_wanted: fn(&FileType) -> bool) -> Option<PathBuf> {
        self.choose_from(2, is_wanted)
    }

    fn file(&mut self) -> Option<PathBuf> {
        self.entry(FileType::is_file)
    }

    /// A path that may be taken.
    fn destination(&mut self) -> Option<PathBuf> {
        let dir = match self.rng.random_range(0..6) {
            0 => self.dir.clone(),
            1 => self.outside.clone(),
            _ => self.any(FileType::is_dir)?,
        };
        let path = dir.join(NAMES.choose(&mut self.rng)?);
        println!("  as {}", path.display());
        Some(path)
    }

    /// Noise, bytes that compress well, or zeros. The noise repeats, so that blocks are shared.
    fn data(&mut self) -> Vec<u8> {
        let len_max = *[16, 300, 3 * PAGE, 2 * BLOCK].choose(&mut self.rng).unwrap();
        let len = self.rng.random_range(1..=len_max);
        match self.rng.random_range(0..8) {
            0 => vec![0; len],
            1 | 2 => vec![self.rng.random::<u8>(); len],
            _ => noise(self.rng.random_range(0..20), len),
        }
    }

    /// Half of them are in the first page: a second write to a dirty page of a mapping leaves no trace.
    fn offset(&mut self, size: u64) -> u64 {
        let end = if self.rng.random() { PAGE } else { MAPPING_BYTES };
        self.rng.random_range(0..size.clamp(1, end as u64))
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.scanner.lock().release(path);
        if fs::symlink_metadata(path)?.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) }
    }

    fn rename(&mut self, is_wanted: fn(&FileType) -> bool) -> Option<io::Result<()>> {
        let from = self.entry(is_wanted)?;
        let to = self.destination()?;
        self.scanner.lock().release(&to);
        Some(fs::rename(from, to))
    }

    /// Returns `None` if there is nothing to take this action on.
    fn attempt(&mut self, action: Action) -> Option<io::Result<()>> {
        Some(match action {
            Action::Create => {
                File::create_new(self.destination()?).and_then(|mut it| it.write_all(&self.data()))
            }
            Action::MakeDirectory => fs::create_dir(self.destination()?),
            Action::MakeSymlink => symlink(*NAMES.choose(&mut self.rng)?, self.destination()?),
            Action::MakeFifo => {
                at::mknodat(CWD, self.destination()?, at::FileType::Fifo, Mode::RWXU, 0).map_err(Into::into)
            }
            Action::Link => {
                fs::hard_link(self.entry(|it| it.is_file() || it.is_symlink())?, self.destination()?)
            }
            Action::Remove => {
                let path = self.entry(|_| true)?;
                self.remove(&path)
            }
            Action::Recreate => {
                let path = self.file()?;
                let old = fs::metadata(&path).unwrap();
                self.remove(&path).unwrap();
                let file = File::create_new(path).unwrap();
                file.write_all_at(&self.data(), 0).unwrap();
                file.set_len(old.len()).and_then(|()| file.set_modified(old.modified()?))
            }
            Action::ReplaceWithDirectory => {
                let path = self.file()?;
                self.remove(&path).unwrap();
                fs::create_dir(&path).and_then(|()| fs::write(path.join("b"), self.data()))
            }
            Action::Rename => self.rename(|it| !it.is_dir())?,
            Action::RenameDirectory => self.rename(FileType::is_dir)?,
            Action::Exchange => {
                let first = self.entry(|_| true)?;
                let second = self.entry(|_| true)?;
                at::renameat_with(CWD, first, CWD, second, RenameFlags::EXCHANGE).map_err(Into::into)
            }
            Action::Write => kernel::open(&self.file()?).write_all_at(&self.data(), self.offset(u64::MAX)),
            Action::WriteAndSetTimeBack => {
                let file = kernel::open(&self.file()?);
                let old = file.metadata().unwrap();
                file.write_all_at(&[self.rng.random::<u8>()], self.offset(old.len())).unwrap();
                file.set_modified(old.modified().unwrap())
            }
            Action::Append => {
                File::options().append(true).open(self.file()?).unwrap().write_all(&self.data())
            }
            Action::Truncate => {
                // This opens nothing. A file of the largest size is too large to be read during a stop.
                let path = CString::new(self.file()?.as_os_str().as_bytes()).unwrap();
                let size_max = *[0, PAGE, 3 * BLOCK, 3 * BLOCK, 200 * MIB].choose(&mut self.rng)?;
                let size = self.rng.random_range(size_max / 2..=size_max);
                // SAFETY: the path ends with a zero.
                assert_eq!(unsafe { libc::truncate(path.as_ptr(), size as libc::off_t) }, 0);
                Ok(())
            }
            Action::PunchHole => {
                let file = kernel::open(&self.file()?);
                let start = self.offset(file.metadata().unwrap().len());
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                at::fallocate(&file, flags, start, self.rng.random_range(1..2 * BLOCK as u64))
                    .map_err(Into::into)
            }
            Action::Read => File::open(self.file()?).and_then(|file| file.read_at(&mut [0], 0)).map(drop),
            Action::Chmod => {
                set_mode(self.any(|it| !it.is_symlink())?, self.rng.random_range(0..=0o777));
                Ok(())
            }
            Action::Chown => lchown(
                self.any(|_| true)?,
                Some(self.rng.random_range(0..3)),
                Some(self.rng.random_range(0..3)),
            ),
            Action::SetTimes => {
                let time =
                    Timespec { tv_sec: self.rng.random_range(0..4), tv_nsec: self.rng.random_range(0..2) };
                // inotify reports a change of both times as one of attributes, and of the modification time
                // alone as a write.
                let last_access =
                    if self.rng.random() { time } else { Timespec { tv_nsec: at::UTIME_OMIT, ..time } };
                let times = Timestamps { last_access, last_modification: time };
                at::utimensat(CWD, self.any(|_| true)?, &times, AtFlags::SYMLINK_NOFOLLOW).map_err(Into::into)
            }
            Action::Open if self.handles.len() < HANDLES_MAX => Ok(self.open()?),
            Action::Open | Action::Close => {
                let index = self.handle()?;
                self.handles.remove(index);
                Ok(())
            }
            Action::WriteThroughHandle => Ok(self.write_through_handle()?),
        })
    }

    fn open(&mut self) -> Option<()> {
        let path = self.file()?;
        let (kind, access) = match self.rng.random_range(0..8) {
            0 => ("a descriptor", Access::Descriptor(kernel::open(&path))),
            1 => ("a read-only mapping", Access::Protected(Mapping::read_only(&kernel::open(&path)))),
            2 => ("AIO", Access::Direct(kernel::open_direct(&path))),
            3 if self.has_io_uring => {
                ("io_uring", Access::Registered(Ring::new(kernel::open(&path)).unwrap()))
            }
            4 => ("a descriptor in flight", Access::InFlight(InFlight::new(kernel::open(&path)))),
            _ => ("a mapping", Access::Mapped(Mapping::writable(&kernel::open(&path)))),
        };
        println!("  {kind}");
        let inode = File::options().read(true).custom_flags(libc::O_PATH).open(&path).unwrap();
        let description = format!("{kind} of inode {}, opened as {path:?}", inode.metadata().unwrap().ino());
        self.handles.push(Handle { access, inode, description });
        let is_direct = |handle: &Handle| matches!(handle.access, Access::Direct(_) | Access::Registered(_));
        self.writes_directly.store(self.handles.iter().any(is_direct), Relaxed);
        Some(())
    }

    fn handle(&mut self) -> Option<usize> {
        let index = (!self.handles.is_empty()).then(|| self.rng.random_range(0..self.handles.len()))?;
        println!("  {}", self.handles[index].description);
        Some(index)
    }

    fn write_through_handle(&mut self) -> Option<()> {
        let index = self.handle()?;
        let size = self.handles[index].inode.metadata().unwrap().len();
        let offset = self.offset(size);
        let data = self.data();
        match &self.handles[index].access {
            Access::Descriptor(file) => file.write_all_at(&data, offset).unwrap(),
            Access::Direct(file) => {
                kernel::write_with_aio(file, offset - offset % PAGE as u64, self.rng.random())
            }
            Access::Registered(ring) => ring.write(offset, &data),
            // An access beyond the end of the file would raise SIGBUS.
            _ if size == 0 => return None,
            Access::Mapped(mapping) => mapping.flip(offset as usize),
            Access::Protected(mapping) => mapping.unprotect_and_flip(offset as usize),
            Access::InFlight(socket) => {
                socket.with_file(|file| Mapping::writable(file).flip(offset as usize))
            }
        }
        Some(())
    }
}
