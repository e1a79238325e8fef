//! Files and directories that must survive power loss.

use crate::system::raft_thread::may_wait_for_disk;
use atomic_write_file::AtomicWriteFile;
use holdfast_types::if_there;
use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

pub fn io_error(error: impl Display) -> io::Error {
    io::Error::other(error.to_string())
}

/// Returns an `InvalidData` error that names a corrupt `file`.
pub fn damage(file: &Path, what: impl Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {what}", file.display()))
}

/// Syncs a directory, so that names made or removed in it are durable.
#[track_caller]
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    may_wait_for_disk();
    File::open(dir)?.sync_all()
}

/// Opens and syncs a directory's parent, so that the directory itself is durable.
pub fn sync_parent(dir: &Path) -> io::Result<()> {
    match dir.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

/// Atomically and durably replaces a file, keeping its mode and owner. A crash can leave `.NAME.RANDOM`.
#[track_caller]
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    may_wait_for_disk();
    let mut file = AtomicWriteFile::open(path)?;
    file.write_all(content)?;
    file.commit()
}

/// Atomically creates the flat directory `dir`: `make` fills a temporary one, which is synced and renamed.
/// Removes the leftovers of an earlier attempt first.
pub fn make_dir_atomically(dir: &Path, make: impl FnOnce(&Path) -> io::Result<()>) -> io::Result<()> {
    let aside = dir.with_extension("new");
    remove_dir_if_there(&aside)?;
    make(&aside)?;
    for entry in fs::read_dir(&aside)? {
        File::open(entry?.path())?.sync_all()?;
    }
    sync_dir(&aside)?;
    fs::rename(&aside, dir)?;
    dir.parent().map_or(Ok(()), sync_dir)
}

#[track_caller]
pub fn remove_dir_if_there(dir: &Path) -> io::Result<()> {
    may_wait_for_disk();
    if_there(fs::remove_dir_all(dir)).map(drop)
}

#[track_caller]
pub fn remove_entry(entry: &fs::DirEntry) -> io::Result<()> {
    may_wait_for_disk();
    if entry.file_type()?.is_dir() { fs::remove_dir_all(entry.path()) } else { fs::remove_file(entry.path()) }
}

/// Copies the flat directory `from` to `to`, and syncs the copy. Immutable `.sst` files are hard-linked.
#[track_caller]
pub fn copy_or_link_dir(from: &Path, to: &Path) -> io::Result<()> {
    may_wait_for_disk();
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if !entry.file_type()?.is_file() {
            continue;
        }
        let target = to.join(entry.file_name());
        let is_table = entry.path().extension().is_some_and(|e| e == "sst");
        if !is_table || fs::hard_link(entry.path(), &target).is_err() {
            fs::copy(entry.path(), &target)?;
        }
        File::open(&target)?.sync_all()?;
    }
    sync_dir(to)
}
