//! File operations on a replica's directory. Every function here blocks.
//!
//! An object is written to `incoming/`, synced, and renamed. Its checksum is an extended attribute, so that
//! the directory remains a `file://` store.

use crate::contents::Fingerprint;
use crate::wire::{Integrity, SMALL_BYTES_MAX};
use atomic_write_file::AtomicWriteFile;
use holdfast_files::{
    Folder, KEYS, ObjectName, SUMMARY_END_MAX, begin_writeback, identify_manifest, list_directory,
};
use holdfast_types::files::SaveId;
use holdfast_types::if_there;
use parking_lot::Mutex;
use rustix::fs::{Advice, AtFlags, FlockOperation, XattrFlags};
use rustix::io::Errno;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};
use tempfile::TempPath;
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

const INCOMING: &str = "incoming";
const CHECKSUM_ATTRIBUTE: &str = "user.holdfast.xxh3";
/// A large object is synced in pieces of this size, so that a sync of the Raft log waits for at most one.
/// After each piece the writer pauses for as long as the piece took, up to `REST_MAX`.
const PIECE_BYTES: usize = 256 << 10;
const REST_MAX: Duration = Duration::from_millis(5);
/// The replica leaves a tenth of the file system's bytes and inodes free, but at most this much.
const RESERVE_BYTES_MAX: u64 = 2 << 30;
const RESERVE_INODES_MAX: u64 = 50_000;

pub(crate) struct Disk {
    pub root: PathBuf,
    pub reserve_bytes_min: u64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Space {
    /// The free bytes beyond the reserve. 0 if either bytes or inodes are down to their reserve.
    pub room_bytes: u64,
    /// The part of `room_bytes` that large objects may use, so that a huge upload cannot block small saves.
    pub bulk_room_bytes: u64,
    /// The part of `room_bytes` that only small objects may use.
    pub small_only_bytes: u64,
    /// How many bytes of the reserve, the space that should stay free, are in use.
    pub overdrawn_bytes: u64,
    /// The free inodes beyond the reserve.
    pub room_inodes: u64,
    /// Less than twice the reserve is free.
    pub is_short: bool,
}

pub(crate) struct DiskObject {
    pub bytes: Vec<u8>,
    pub size: u64,
    pub integrity: Integrity,
}

fn create_directory(path: &Path) -> io::Result<()> {
    DirBuilder::new()
        .mode(0o700)
        .create(path)
        .or_else(|error| if path.is_dir() { Ok(()) } else { Err(error) })
}

fn sync_directory(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// Durably replaces a small file outside the replica.
pub(crate) fn replace_file(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = AtomicWriteFile::options().mode(0o600).open(path)?;
    file.write_all(bytes)?;
    file.commit()
}

pub(crate) fn fingerprint_of(bytes: &[u8]) -> Fingerprint {
    Fingerprint { size: bytes.len() as u64, checksum: xxh3_128(bytes) as u64 }
}

/// A temporary file in `incoming/`, which is removed on drop unless it was renamed into place.
pub(crate) struct Incoming {
    path: TempPath,
    unsynced: Option<File>,
}

impl Incoming {
    pub fn sync(&mut self) -> io::Result<()> {
        self.unsynced.take().map_or(Ok(()), |file| file.sync_all())
    }
}

impl Disk {
    /// Creates any missing folders, and locks the directory until the returned file is closed.
    pub fn open(&self) -> io::Result<File> {
        let parent = self.root.parent().unwrap_or(&self.root);
        fs::create_dir_all(parent)?;
        create_directory(&self.root)?;
        let lock = File::open(&self.root)?;
        rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive).map_err(|error| match error {
            Errno::WOULDBLOCK => io::Error::other("another controller is using it"),
            error => error.into(),
        })?;
        self.folders().iter().try_for_each(|folder| create_directory(folder))?;
        // Ignore a failure: a mount point may belong to another user, and the folders are private anyway.
        let _ = lock.set_permissions(fs::Permissions::from_mode(0o700));
        for (name, _) in list_directory(&self.root.join(INCOMING))? {
            // Ignore a failure: a read-only disk must still serve its saves.
            let _ = fs::remove_file(self.root.join(INCOMING).join(name));
        }
        lock.sync_all()?;
        // Ignore a failure: the parent directory may not be readable.
        let _ = sync_directory(parent);
        Ok(lock)
    }

    fn folders(&self) -> [PathBuf; 4] {
        [KEYS, INCOMING, &Folder::Owners.path(), &Folder::Probes.path()].map(|name| self.root.join(name))
    }

    /// Returns true if the folders that [`Self::open`] creates still exist.
    pub fn has_folders(&self) -> bool {
        self.folders().iter().all(|folder| folder.is_dir())
    }

    /// Counts the key folders from the link count of `keys/`. Returns `None` if the file system does not
    /// count subdirectories that way. The store never removes a key folder.
    pub fn count_key_folders(&self) -> io::Result<Option<u64>> {
        Ok(self.root.join(KEYS).metadata()?.nlink().checked_sub(2))
    }

    /// Returns the mount point of the file system that has the directory, or would have it.
    pub fn mount_point(&self) -> PathBuf {
        let mut devices = self.root.ancestors().filter_map(|path| Some((path, path.metadata().ok()?.dev())));
        let Some((nearest, device)) = devices.next() else { return PathBuf::new() };
        devices.take_while(|(_, above)| *above == device).last().map_or(nearest, |(path, _)| path).to_owned()
    }

    /// Identifies the directory `keys/`. Mixes in its creation time, since inode numbers recur across disks.
    pub fn inode(&self) -> io::Result<u64> {
        let keys = self.root.join(KEYS).metadata()?;
        let created = keys.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        Ok(keys.ino() ^ created.unwrap_or_default().as_nanos() as u64)
    }

    pub fn has_checksums(&self) -> bool {
        rustix::fs::getxattr(&self.root, CHECKSUM_ATTRIBUTE, &mut [0u8; 16]) != Err(Errno::NOTSUP)
    }

    pub fn space(&self) -> io::Result<Space> {
        let stats = rustix::fs::statvfs(&self.root)?;
        let reserve = (stats.f_blocks.saturating_mul(stats.f_frsize) / 10).min(RESERVE_BYTES_MAX);
        let reserve = reserve.max(self.reserve_bytes_min);
        let free = stats.f_bavail.saturating_mul(stats.f_frsize);
        let inode_reserve = (stats.f_files / 10).min(RESERVE_INODES_MAX);
        // Some file systems have no fixed number of inodes.
        let room_inodes =
            if stats.f_files == 0 { u64::MAX } else { stats.f_favail.saturating_sub(inode_reserve) };
        let room_bytes = if room_inodes == 0 { 0 } else { free.saturating_sub(reserve) };
        let small_only_bytes = reserve / 4;
        Ok(Space {
            room_bytes,
            bulk_room_bytes: room_bytes.saturating_sub(small_only_bytes),
            small_only_bytes,
            overdrawn_bytes: reserve.saturating_sub(free),
            room_inodes,
            is_short: free / 2 < reserve || stats.f_favail / 2 < inode_reserve,
        })
    }

    /// Durably writes the file at a relative path. A new folder is durable only after [`Self::sync_folder`].
    pub fn write(&self, path: &str, bytes: &[u8]) -> io::Result<()> {
        self.place(&mut self.receive(bytes)?, path)?;
        self.sync_name(path)
    }

    fn incoming(&self) -> io::Result<Incoming> {
        let path = self.root.join(format!("{INCOMING}/{:016x}", rand::random::<u64>()));
        Ok(Incoming { path: TempPath::try_from_path(path)?, unsynced: None })
    }

    pub fn receive(&self, bytes: &[u8]) -> io::Result<Incoming> {
        let mut incoming = self.incoming()?;
        incoming.unsynced = Some(write_unsynced(&incoming.path, bytes)?);
        Ok(incoming)
    }

    /// Hard-links `twin` instead of writing a file. Returns `None` if its bytes differ or linking fails.
    pub fn receive_as_link(&self, twin: &str, bytes: &[u8]) -> Option<Incoming> {
        let incoming = self.incoming().ok()?;
        fs::hard_link(self.root.join(twin), &incoming.path).ok()?;
        let found = self.read(twin, 0..u64::MAX).ok()??;
        if found.integrity == Integrity::Damaged || found.bytes != bytes {
            return None;
        }
        let file = File::open(&incoming.path).ok()?;
        // Compare inodes, because a repair may have replaced `twin` between the link and the read.
        let is_same = file.metadata().ok()?.ino() == self.root.join(twin).metadata().ok()?.ino();
        // Update the modification time, or garbage collection would take the link for an abandoned upload.
        file.set_modified(SystemTime::now()).and_then(|()| file.sync_all()).ok()?;
        is_same.then_some(incoming)
    }

    /// Syncs `incoming` and renames it to `path`. Returns the fingerprint of any replaced object. The name is
    /// durable only after [`Self::sync_name`].
    pub fn place(&self, incoming: &mut Incoming, path: &str) -> io::Result<Option<Fingerprint>> {
        incoming.sync()?;
        let target = self.root.join(path);
        let replaced = self.fingerprint(path)?;
        if if_there(fs::rename(&incoming.path, &target))?.is_none() {
            create_directory(target.parent().unwrap_or(&self.root))?;
            fs::rename(&incoming.path, &target)?;
        }
        // After replacing a file, still remove the temporary name: `rename` keeps it if both share an inode.
        incoming.path.disable_cleanup(replaced.is_none());
        Ok(replaced)
    }

    pub fn sync_name(&self, path: &str) -> io::Result<()> {
        sync_directory(self.root.join(path).parent().unwrap_or(&self.root))
    }

    /// Makes a hard link, durable after [`Self::sync_folder`]. False if `from` is missing or `to` exists.
    pub fn link(&self, from: &str, to: &str) -> io::Result<bool> {
        let target = self.root.join(to);
        match fs::hard_link(self.root.join(from), target) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::AlreadyExists) => Ok(false),
            linked => linked.map(|()| true),
        }
    }

    pub fn create_folder(&self, path: &str) -> io::Result<()> {
        create_directory(&self.root.join(path))
    }

    /// Makes a folder durable with all names in it.
    pub fn sync_folder(&self, path: &str) -> io::Result<()> {
        sync_directory(&self.root.join(path))?;
        sync_directory(&self.root.join(KEYS))
    }

    /// Verifies the whole file's checksum, and returns the bytes in `range`. A device error counts as damage.
    pub fn read(&self, path: &str, range: Range<u64>) -> io::Result<Option<DiskObject>> {
        let Some(file) = if_there(File::open(self.root.join(path)))? else { return Ok(None) };
        let size = file.metadata()?.len();
        let range = range.start.min(size)..range.end.min(size).max(range.start.min(size));
        let mut bytes = Vec::with_capacity((range.end - range.start) as usize);
        let mut piece = vec![0; PIECE_BYTES.min(size as usize)];
        let mut hasher = Xxh3::new();
        for at in (0..size).step_by(PIECE_BYTES) {
            let end = size.min(at + PIECE_BYTES as u64);
            let piece = &mut piece[..(end - at) as usize];
            match file.read_exact_at(piece, at) {
                Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => {
                    return Ok(Some(DiskObject { bytes: Vec::new(), size, integrity: Integrity::Damaged }));
                }
                result => result?,
            }
            hasher.update(piece);
            let [from, to] = [range.start, range.end].map(|it| (it.clamp(at, end) - at) as usize);
            bytes.extend_from_slice(&piece[from..to]);
        }
        let mut checksum = [0; 16];
        let integrity = match rustix::fs::fgetxattr(&file, CHECKSUM_ATTRIBUTE, &mut checksum) {
            Ok(_) if checksum == hasher.digest128().to_le_bytes() => Integrity::Good,
            Err(Errno::NODATA | Errno::NOTSUP) => Integrity::Unknown,
            _ => Integrity::Damaged,
        };
        Ok(Some(DiskObject { bytes, size, integrity }))
    }

    /// Reads only `range`, without verifying the checksum. A device error counts as a missing file.
    pub fn read_unverified(&self, path: &str, range: Range<u64>) -> io::Result<Option<Vec<u8>>> {
        let Some(file) = if_there(File::open(self.root.join(path)))? else { return Ok(None) };
        let mut bytes = vec![0; range.end.min(file.metadata()?.len()).saturating_sub(range.start) as usize];
        match file.read_exact_at(&mut bytes, range.start) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => Ok(None),
            result => result.map(|()| Some(bytes)),
        }
    }

    /// Returns a file's fingerprint from its stored checksum, without reading its content.
    pub fn fingerprint(&self, path: &str) -> io::Result<Option<Fingerprint>> {
        let path = self.root.join(path);
        let Some(file) = if_there(path.metadata())? else { return Ok(None) };
        let mut checksum = [0; 16];
        let _ = rustix::fs::getxattr(&path, CHECKSUM_ATTRIBUTE, &mut checksum);
        Ok(Some(Fingerprint { size: file.len(), checksum: u128::from_le_bytes(checksum) as u64 }))
    }

    pub fn objects(&self, folder: &str) -> io::Result<Vec<ObjectName>> {
        let mut objects = Vec::new();
        for entry in if_there(fs::read_dir(self.root.join(folder)))?.into_iter().flatten() {
            objects.extend(entry?.file_name().to_str().and_then(ObjectName::parse));
        }
        objects.sort_unstable();
        Ok(objects)
    }

    /// Reads a folder's manifests to find its key. Also returns the newest save's id, even if unreadable.
    pub fn identify(&self, path: &str) -> io::Result<Option<(Folder, SaveId)>> {
        let manifests: Vec<ObjectName> =
            self.objects(path)?.into_iter().rev().filter(|it| it.part == 0).collect();
        for manifest in &manifests {
            let found = self.read(&format!("{path}/{manifest}"), 0..SUMMARY_END_MAX)?;
            if let Some((folder, _)) =
                found.and_then(|it| identify_manifest(&it.bytes)).filter(|it| it.0.path() == path)
            {
                return Ok(Some((folder, manifests[0].save)));
            }
        }
        Ok(None)
    }

    pub fn sizes(&self, folder: &str, names: &[String]) -> io::Result<Vec<Option<u64>>> {
        let Some(folder) = if_there(File::open(self.root.join(folder)))? else {
            return Ok(vec![None; names.len()]);
        };
        let size = |name: &String| {
            let stat = rustix::fs::statat(&folder, name.as_str(), AtFlags::empty()).map_err(io::Error::from);
            Ok(if_there(stat)?.map(|stat| stat.st_size.cast_unsigned()))
        };
        names.iter().map(size).collect()
    }

    pub fn list(&self, path: &str) -> io::Result<Vec<(String, u64)>> {
        let mut files = list_directory(&self.root.join(path))?;
        files.sort_unstable();
        Ok(files)
    }

    pub fn has_key_folders(&self) -> io::Result<bool> {
        for entry in if_there(fs::read_dir(self.root.join(KEYS)))?.into_iter().flatten() {
            if entry?.file_type()?.is_dir() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub fn key_folders(&self) -> io::Result<Vec<String>> {
        let mut paths = Vec::new();
        for entry in fs::read_dir(self.root.join(KEYS))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                paths.push(format!("{KEYS}/{}", entry.file_name().to_string_lossy()));
            }
        }
        paths.sort_unstable();
        Ok(paths)
    }

    pub fn measure(&self) -> io::Result<u64> {
        let size = |path: &String| Ok(self.list(path)?.iter().map(|(_, size)| size).sum::<u64>());
        self.key_folders()?.iter().map(size).sum()
    }
}

fn write_unsynced(path: &Path, bytes: &[u8]) -> io::Result<File> {
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    match rustix::fs::fsetxattr(
        &file,
        CHECKSUM_ATTRIBUTE,
        &xxh3_128(bytes).to_le_bytes(),
        XattrFlags::empty(),
    ) {
        Err(Errno::NOTSUP) => {}
        result => result?,
    }
    if bytes.len() <= SMALL_BYTES_MAX {
        file.write_all(bytes)?;
        begin_writeback(&file);
        return Ok(file);
    }
    static WRITER: Mutex<()> = Mutex::new(());
    for piece in bytes.chunks(PIECE_BYTES) {
        let _guard = WRITER.lock();
        let began = Instant::now();
        // Sync each piece fully, or the Raft log's next sync would have to flush it from the device's cache.
        file.write_all(piece).and_then(|()| file.sync_data())?;
        std::thread::sleep(began.elapsed().min(REST_MAX));
    }
    // Drop the object from the page cache, where it would evict the Raft state.
    let _ = rustix::fs::fadvise(&file, 0, None, Advice::DontNeed);
    Ok(file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_of_any_range_notices_a_flipped_bit_elsewhere() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk { root: dir.path().join("copy"), reserve_bytes_min: 0 };
        let _lock = disk.open().unwrap();
        assert!(disk.open().unwrap_err().to_string().contains("another controller"));
        let content: Vec<u8> = (0..3 * PIECE_BYTES).map(|at| (at % 251) as u8).collect();
        disk.write("keys/k/o", &content).unwrap();
        let read = |range| disk.read("keys/k/o", range).unwrap().unwrap();
        let across = PIECE_BYTES - 3..2 * PIECE_BYTES + 5;
        assert!(read(across.start as u64..across.end as u64).bytes == content[across]);
        assert!(read(0..u64::MAX).bytes == content && read(1 << 30..1 << 31).bytes.is_empty());
        let states = if disk.has_checksums() {
            [Integrity::Good, Integrity::Damaged]
        } else {
            [Integrity::Unknown; 2]
        };
        assert_eq!(read(0..1).integrity, states[0]);
        let file = OpenOptions::new().write(true).open(disk.root.join("keys/k/o")).unwrap();
        file.write_all_at(&[255], 2 * PIECE_BYTES as u64).unwrap();
        assert_eq!(read(0..1).integrity, states[1]);
        assert!(disk.read("keys/k/other", 0..1).unwrap().is_none());
    }

    #[test]
    fn only_a_folder_under_keys_counts_as_a_key() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk { root: dir.path().join("copy"), reserve_bytes_min: 0 };
        assert!(!disk.has_key_folders().unwrap());
        let _lock = disk.open().unwrap();
        disk.write("keys/stray", b"one").unwrap();
        assert!(!disk.has_key_folders().unwrap());
        disk.write("keys/k/o", b"one").unwrap();
        assert!(disk.has_key_folders().unwrap());
    }

    #[test]
    fn only_an_object_with_the_same_bytes_is_shared() {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk { root: dir.path().join("copy"), reserve_bytes_min: 0 };
        let _lock = disk.open().unwrap();
        disk.write("keys/a/o", b"one").unwrap();
        assert!(disk.receive_as_link("keys/a/o", b"two").is_none());
        assert!(disk.receive_as_link("keys/a/gone", b"one").is_none());
        disk.place(&mut disk.receive_as_link("keys/a/o", b"one").unwrap(), "keys/b/o").unwrap();
        assert_eq!(disk.root.join("keys/b/o").metadata().unwrap().nlink(), 2);
    }
}
