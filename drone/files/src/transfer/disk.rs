//! Walks an untrusted directory by descriptors, following no link and entering no other mount.

use crate::format::chunk::{BLOCK_BYTES, is_zeros};
use crate::format::tree::{ROOT, Tree};
use crate::store::error::{FilesError, Result};
use rustix::fs::{self, AtFlags, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, SeekFrom, Stat, Uid};
use rustix::io::Errno;
use std::ffi::CString;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;

pub(crate) const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY);
const ALWAYS: OFlags = OFlags::NOFOLLOW.union(OFlags::CLOEXEC);

/// Starts writeback of a file's dirty pages without waiting. The file's next sync reports any error.
pub fn begin_writeback(file: &File) {
    // SAFETY: `sync_file_range` takes no pointer, and the descriptor is open.
    unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, libc::SYNC_FILE_RANGE_WRITE) };
}

pub(crate) fn open_root(dir: &Path) -> rustix::io::Result<OwnedFd> {
    fs::open(dir, DIRECTORY | ALWAYS, Mode::empty())
}

/// Opens an existing entry of `dir`. Fails with `EXDEV` if it is a mount point.
pub(crate) fn open_in(dir: impl AsFd, name: &[u8], flags: OFlags) -> rustix::io::Result<OwnedFd> {
    match fs::openat2(&dir, name, flags | ALWAYS, Mode::empty(), ResolveFlags::NO_XDEV) {
        // Without `openat2` (Linux < 5.6, or seccomp), compare device numbers. This misses bind mounts.
        Err(Errno::NOSYS | Errno::PERM) => {
            let opened = fs::openat(&dir, name, flags | ALWAYS, Mode::empty())?;
            let stat = fs::fstat(&opened)?;
            let is_mount = file_type(&stat).is_dir() && stat.st_dev != fs::fstat(&dir)?.st_dev;
            if is_mount { Err(Errno::XDEV) } else { Ok(opened) }
        }
        result => result,
    }
}

/// Opens an entry with `O_PATH`, which is safe for devices and FIFOs. Returns `None` for a mount point.
pub(crate) fn inspect(dir: impl AsFd, name: &[u8]) -> rustix::io::Result<Option<(OwnedFd, Stat)>> {
    match open_in(dir, name, OFlags::PATH) {
        Ok(pinned) => fs::fstat(&pinned).map(|stat| Some((pinned, stat))),
        Err(Errno::XDEV) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Opens a regular file for reading. Returns `None`, without blocking, for any other type of file.
pub(crate) fn open_file(dir: impl AsFd, name: &[u8]) -> rustix::io::Result<Option<(File, Stat)>> {
    let file = open_in(dir, name, OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY)?;
    let stat = fs::fstat(&file)?;
    Ok((file_type(&stat) == FileType::RegularFile).then(|| (file.into(), stat)))
}

/// Like [`open_file`], but checks the type first. Opening a device can have side effects, and opening a FIFO
/// would unblock a writer that waits for a reader.
pub(crate) fn open_if_regular(dir: impl AsFd, name: &[u8]) -> Option<File> {
    inspect(&dir, name).ok()?.filter(|(_, stat)| file_type(stat).is_file())?;
    open_file(dir, name).ok()?.map(|(file, _)| file)
}

/// Passes each block in a range to `each` with its position, or `None` for a block of zeros, until `each`
/// returns false. The range must be aligned to blocks, except at the end of the file.
pub(crate) fn read_blocks(
    file: &File,
    range: Range<u64>,
    failed: impl Fn(io::Error) -> FilesError,
    mut each: impl FnMut(u64, Option<&[u8]>) -> Result<bool>,
) -> Result<()> {
    let Range { start: mut position, end } = range;
    let mut buffer = vec![0; end.saturating_sub(position).min(BLOCK_BYTES as u64) as usize];
    // Seek past holes only where they are likely: at the start of a long file, and after a zero block.
    let mut seek = end > BLOCK_BYTES as u64;
    while position < end {
        if std::mem::take(&mut seek) {
            position = match fs::seek(file, SeekFrom::Data(position)) {
                Ok(data) => data - data % BLOCK_BYTES as u64,
                Err(Errno::NXIO) => break,
                // The file system does not support `SEEK_DATA`, so read the holes too.
                Err(_) => position,
            };
            continue;
        }
        let data = &mut buffer[..(end - position).min(BLOCK_BYTES as u64) as usize];
        file.read_exact_at(data, position).map_err(&failed)?;
        seek = is_zeros(data);
        if !each(position, (!seek).then_some(&*data))? {
            break;
        }
        position += BLOCK_BYTES as u64;
    }
    Ok(())
}

pub(crate) fn file_type(stat: &Stat) -> FileType {
    FileType::from_raw_mode(stat.st_mode)
}

/// The device and the inode number.
pub(crate) type Inode = (u64, u64);

pub(crate) fn inode(stat: &Stat) -> Inode {
    (stat.st_dev, stat.st_ino)
}

pub(crate) fn names(dir: impl AsFd) -> rustix::io::Result<impl Iterator<Item = rustix::io::Result<CString>>> {
    let names = Dir::read_from(dir)?.map(|entry| Ok(entry?.file_name().to_owned()));
    Ok(names.filter(|name| !matches!(name, Ok(name) if matches!(name.to_bytes(), b"." | b".."))))
}

/// Builds a disk error. The path is untrusted and reaches logs and terminals, so it is escaped.
pub(crate) fn disk_error(verb: &str, root: &Path, path: &[u8], error: impl Into<io::Error>) -> FilesError {
    FilesError::Disk(format!("cannot {verb} {} in {}: {}", shown(path), root.display(), error.into()))
}

pub(crate) fn shown(path: &[u8]) -> String {
    const SHOWN_BYTES_MAX: usize = 200;
    format!("{:?}", String::from_utf8_lossy(&path[path.len().saturating_sub(SHOWN_BYTES_MAX)..]))
}

/// Opens the directories of a tree, holding only one descriptor however deep they are.
pub(crate) struct Cursor<'a> {
    root: BorrowedFd<'a>,
    open: Option<(u32, OwnedFd)>,
}

impl<'a> Cursor<'a> {
    pub fn new(root: &'a OwnedFd) -> Self {
        Self { root: root.as_fd(), open: None }
    }

    pub fn directory(&mut self, tree: &Tree, entry: u32) -> rustix::io::Result<BorrowedFd<'_>> {
        let current = self.open.as_ref().map_or(ROOT, |(entry, _)| *entry);
        let way: Vec<u32> = tree.ancestry(entry).take_while(|&above| above != current).collect();
        if way.last().map_or(entry, |&top| tree.parent(top)) == ROOT {
            self.open = None;
        }
        for &next in way.iter().rev() {
            self.open = Some((next, open_in(self.fd(), tree.name(next), DIRECTORY)?));
        }
        Ok(self.fd())
    }

    fn fd(&self) -> BorrowedFd<'_> {
        self.open.as_ref().map_or(self.root, |(_, fd)| fd.as_fd())
    }
}

/// Calls `visit` for each entry below `dir`. If `visit` returns true, walks that entry and then calls
/// `leave`. The depth is unlimited, so the walk keeps no parent directory open. It returns through `..`, and
/// fails if that is not the directory that it came from.
fn walk(
    mut dir: OwnedFd,
    mut visit: impl FnMut(&OwnedFd, &[u8]) -> rustix::io::Result<bool>,
    mut leave: impl FnMut(&OwnedFd, &[u8]) -> rustix::io::Result<()>,
) -> io::Result<()> {
    // The directories still to walk. An entered directory also records its parent's inode.
    let mut stack: Vec<(CString, Option<Inode>)> = Vec::new();
    loop {
        for name in names(&dir)? {
            let name = name?;
            if visit(&dir, name.to_bytes())? {
                stack.push((name, None));
            }
        }
        while let Some((name, parent)) = stack.pop_if(|(_, parent)| parent.is_some()) {
            dir = open_in(&dir, b"..", DIRECTORY)?;
            if Some(inode(&fs::fstat(&dir)?)) != parent {
                return Err(io::Error::other("a directory was moved meanwhile"));
            }
            leave(&dir, name.to_bytes())?;
        }
        let Some((name, parent)) = stack.last_mut() else { return Ok(()) };
        *parent = Some(inode(&fs::fstat(&dir)?));
        dir = open_in(&dir, name.to_bytes(), DIRECTORY)?;
    }
}

/// Gives `dir` and its owner's entries to `uid` and `gid`, unless `uid` is 0 or already owns `dir`. Blocks,
/// and follows no link. Changes `dir` itself last, so that an interrupted call can be retried.
pub fn hand_over(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    let root = open_root(dir)?;
    let previous = fs::fstat(&root)?.st_uid;
    if uid == 0 || uid == previous {
        return Ok(());
    }
    give_entries(root, uid, gid, |owner| owner == previous)
}

/// Chowns every entry that `uid` does not own to `uid` and `gid`. Never call this on a directory that a
/// backend has used, which could contain hard links to other users' files.
pub fn hand_over_all(dir: &Path, uid: u32, gid: u32) -> io::Result<()> {
    give_entries(open_root(dir)?, uid, gid, |owner| owner != uid)
}

fn give_entries(root: OwnedFd, uid: u32, gid: u32, is_given: impl Fn(u32) -> bool) -> io::Result<()> {
    let uid = Uid::from_raw_unchecked(uid);
    let gid = Gid::from_raw_unchecked(gid);
    let give = |entry: &OwnedFd| fs::chownat(entry, "", Some(uid), Some(gid), AtFlags::EMPTY_PATH);
    let visit = |dir: &OwnedFd, name: &[u8]| {
        let Some((entry, stat)) = inspect(dir, name)? else { return Ok(false) };
        if is_given(stat.st_uid) {
            give(&entry)?;
        }
        Ok(file_type(&stat).is_dir())
    };
    walk(root.try_clone()?, visit, |_, _| Ok(()))?;
    if is_given(fs::fstat(&root)?.st_uid) {
        give(&root)?;
    }
    Ok(())
}

/// Removes `dir` if it exists, whatever its depth and modes. Blocks, follows no link, and fails at a mount.
pub fn remove_tree(dir: &Path) -> io::Result<()> {
    let is_root = rustix::process::geteuid().is_root();
    // Unlinks a non-directory. For a directory, makes it accessible and returns true.
    let unlink = |dir: BorrowedFd<'_>, name: &[u8]| match fs::unlinkat(dir, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(false),
        Err(Errno::ISDIR) => {
            // Skip `chmod` as root: it is not needed, and would follow a symlink swapped in meanwhile. Ignore
            // its errors, since another user's directory may be accessible anyway.
            if !is_root {
                let _ = fs::chmodat(dir, name, Mode::RWXU, AtFlags::empty());
            }
            Ok(true)
        }
        Err(error) => Err(error),
    };
    if unlink(fs::CWD, dir.as_os_str().as_encoded_bytes())? {
        let remove = |dir: &OwnedFd, name: &[u8]| fs::unlinkat(dir, name, AtFlags::REMOVEDIR);
        walk(open_root(dir)?, |dir, name| unlink(dir.as_fd(), name), remove)?;
        fs::rmdir(dir)?;
    }
    Ok(())
}
