//! What operators, disks and time do to a replica's directory.

use holdfast_files::ObjectName;
use rustix::fs::{XattrFlags, getxattr, listxattr, setxattr};
use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tempfile::TempDir;

const MEMORY_BYTES_MIN: u64 = 1 << 30;

pub fn has_attributes(dir: &Path) -> bool {
    setxattr(dir, "user.probe", b"1", XattrFlags::empty()).is_ok()
}

/// In memory if possible, since a run syncs thousands of times.
pub fn scratch() -> TempDir {
    let has_room =
        |dir: &Path| rustix::fs::statvfs(dir).is_ok_and(|it| it.f_bavail * it.f_frsize >= MEMORY_BYTES_MIN);
    match tempfile::tempdir_in("/dev/shm") {
        Ok(dir) if has_room(dir.path()) && has_attributes(dir.path()) => dir,
        _ => tempfile::tempdir().unwrap(),
    }
}

/// Everything below `dir`, sorted, so that a folder precedes its content.
fn walk(dir: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().map(Result::unwrap) {
        paths.push(entry.path());
        if entry.file_type().unwrap().is_dir() {
            paths.extend(walk(&entry.path()));
        }
    }
    paths.sort_by(|a, b| a.as_os_str().cmp(b.as_os_str()));
    paths
}

/// The keys' objects below `dir`.
pub fn objects(dir: &Path) -> Vec<(ObjectName, PathBuf)> {
    let object = |path: PathBuf| Some((ObjectName::parse(path.file_name()?.to_str()?)?, path));
    walk(dir).into_iter().filter_map(object).collect()
}

/// The kernel dates files by the real clock, so they are dated back when the simulated one skips ahead.
pub fn age(dir: &Path, time: Duration) {
    let mut inodes = HashSet::new();
    for file in walk(dir).into_iter().map(|path| File::open(path).unwrap()) {
        let metadata = file.metadata().unwrap();
        if inodes.insert(metadata.ino()) {
            file.set_modified(metadata.modified().unwrap() - time).unwrap();
        }
    }
}

/// As `cp -a from/. to`.
pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let mut copied = HashMap::new();
    for source in walk(from) {
        let target = to.join(source.strip_prefix(from).unwrap());
        let metadata = source.metadata().unwrap();
        if metadata.is_dir() {
            fs::create_dir(target).unwrap();
        } else if let Some(first) = copied.insert(metadata.ino(), target.clone()) {
            fs::hard_link(first, target).unwrap();
        } else {
            fs::copy(&source, &target).unwrap();
            copy_attributes(&source, &target);
            File::open(target).unwrap().set_modified(metadata.modified().unwrap()).unwrap();
        }
    }
}

fn copy_attributes(from: &Path, to: &Path) {
    let mut names = [0u8; 1_024];
    let len = listxattr(from, &mut names).unwrap_or(0);
    for name in names[..len].split(|byte| *byte == 0).filter(|name| name.starts_with(b"user.")) {
        let mut value = [0u8; 1_024];
        let len = getxattr(from, name, &mut value).unwrap();
        setxattr(to, name, &value[..len], XattrFlags::empty()).unwrap();
    }
}

/// As `rm -r dir/*`.
pub fn empty(dir: &Path) {
    for path in walk(dir).into_iter().rev() {
        fs::remove_file(&path).or_else(|_| fs::remove_dir(&path)).unwrap();
    }
}

/// Leaves a file as an interrupted `cp -a` does: short, and without its attributes.
pub fn cut_short(path: &Path) {
    let bytes = fs::read(path).unwrap();
    fs::remove_file(path).unwrap();
    fs::write(path, &bytes[..bytes.len() / 2]).unwrap();
}

pub fn flip_bit(path: &Path, position: u64) {
    let bytes = fs::read(path).unwrap();
    let at = position % bytes.len() as u64;
    File::options().write(true).open(path).unwrap().write_all_at(&[bytes[at as usize] ^ 1], at).unwrap();
}
