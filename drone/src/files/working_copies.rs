//! The working copies of keys' files on this drone's disk. All functions block.
//!
//! ```text
//!   DIR/files/copies/<hash>/key       whose working copy it is, and of which store
//!   DIR/files/copies/<hash>/note      what it is good for; one sector that is overwritten, which works on a full disk
//!   DIR/files/copies/<hash>/exclude   the patterns that its saves leave out, if the note says so
//!   DIR/files/copies/<hash>/data/     the files, and all that a backend sees
//!   DIR/files/code/                   templates' code, see `checkouts.rs`
//!   DIR/files/incoming/<random>/      a working copy that is being downloaded or deleted
//!   DIR/files/unsaved/<hash>-<time>/  a working copy that was set aside for the operator
//! ```
//!
//! A working copy enters and leaves `copies` by one rename, so its metadata never describes incomplete files.

use crate::disk::small_files::{self, write_synced};
use crate::random_id::random_id;
use holdfast_agent::files::{DiskSpace, WorkingCopyMeta};
use holdfast_api::KeyConfig;
use holdfast_api::time::WallTime;
use holdfast_types::files::{CLUSTER_STORE, Generation, Usage};
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use std::collections::HashSet;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;
use tokio::sync::Notify;
use tracing::warn;

const COPIES: &str = "copies";
pub(super) const CODE: &str = "code";
const INCOMING: &str = "incoming";
const UNSAVED: &str = "unsaved";
const KEY: &str = "key";
pub(super) const NOTE: &str = "note";
pub(super) const DATA: &str = "data";
/// The size of a working copy's metadata file: one sector, which a disk writes atomically.
const NOTE_BYTES: usize = 512;
const KEY_BYTES_MAX: u64 = 64 * 1024;

#[derive(Serialize, Deserialize)]
struct WorkingCopyKey {
    namespace: String,
    name: String,
    store: String,
}

fn encode(note: &WorkingCopyMeta) -> io::Result<Vec<u8>> {
    let mut bytes = serde_json::to_vec(note)?;
    if bytes.len() > NOTE_BYTES {
        return Err(io::Error::other(format!("a note of {} bytes exceeds {NOTE_BYTES}", bytes.len())));
    }
    bytes.resize(NOTE_BYTES, b' ');
    Ok(bytes)
}

/// Overwrites the working copy's metadata file in `dir`, and returns that file, which is not synced yet.
pub(super) fn overwrite_note(dir: &Path, note: &WorkingCopyMeta) -> io::Result<File> {
    let file = OpenOptions::new().write(true).open(dir.join(NOTE))?;
    file.write_all_at(&encode(note)?, 0)?;
    Ok(file)
}

/// Reads which key and which store the working copy in `dir` belongs to.
fn read_key(dir: &Path) -> io::Result<Option<(KeyConfig, String)>> {
    let found = read_json::<WorkingCopyKey>(&dir.join(KEY), KEY_BYTES_MAX)?;
    Ok(found.map(|it| (KeyConfig { namespace: it.namespace, name: it.name, tag: String::new() }, it.store)))
}

pub(super) fn read_note(dir: &Path) -> io::Result<Option<WorkingCopyMeta>> {
    Ok(read_json(&dir.join(NOTE), NOTE_BYTES as u64)?.map(WorkingCopyMeta::upgraded))
}

/// Returns when the working copy's metadata last recorded a new save or writer. A file that was changed later
/// (ctime) but carries an earlier mtime is taken to have been restored from a backup.
pub(super) fn noted_at(dir: &Path) -> io::Result<SystemTime> {
    fs::metadata(dir.join(NOTE))?.modified()
}

/// How to treat an open working copy that belongs to another store.
#[derive(PartialEq)]
pub(super) enum OtherStore {
    /// Leave the copy in place: `--files-store` may be mistyped, and the backend may still be running.
    Keep,
    SetAside,
}

pub(super) struct WorkingCopies {
    pub(super) root: PathBuf,
    store: String,
    /// The directories in `incoming` that are in use, which a purge must skip.
    downloads: Mutex<HashSet<PathBuf>>,
    purging: Mutex<()>,
    /// The last sync error, if any. It is stored because the kernel reports each error only once.
    pub(super) syncs: Mutex<nix::Result<()>>,
    /// Notified when there are copies to purge, or set-aside copies to count.
    pub(super) changed: Notify,
}

/// A download directory in `incoming`, which is purged unless it is installed.
pub(super) struct Incoming {
    copies: Arc<WorkingCopies>,
    pub(super) dir: PathBuf,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.copies.downloads.lock().remove(&self.dir);
        self.copies.changed.notify_one();
    }
}

impl Incoming {
    /// Moves the directory into place. The key must not have a working copy already.
    pub(super) fn install(self, key: &KeyConfig) -> io::Result<()> {
        fs::rename(&self.dir, self.copies.dir_of(key))
    }

    /// Like [`Self::install`], but creates an empty `data` directory and makes everything durable.
    pub(super) fn install_empty(self, key: &KeyConfig) -> io::Result<()> {
        // Use mode 0700, since PostgreSQL refuses a directory that other users can enter.
        DirBuilder::new().mode(0o700).create(self.dir.join(DATA))?;
        sync_dir(&self.dir.join(DATA))?;
        sync_dir(&self.dir)?;
        fs::rename(&self.dir, self.copies.dir_of(key))?;
        sync_dir(&self.copies.root.join(COPIES))
    }
}

impl WorkingCopies {
    pub(super) fn new(data_dir: &Path, store: &str) -> Self {
        let root = data_dir.join("files");
        Self {
            root,
            store: store.to_owned(),
            downloads: Mutex::default(),
            purging: Mutex::default(),
            syncs: Mutex::new(Ok(())),
            changed: Notify::new(),
        }
    }

    /// Returns the key's directory. The name is short to leave room for Unix socket paths (107 bytes).
    pub(super) fn dir_of(&self, key: &KeyConfig) -> PathBuf {
        let hash = Sha256::digest(format!("{}:{}{}", key.namespace.len(), key.namespace, key.name));
        self.root.join(COPIES).join(hex::encode(&hash[..16]))
    }

    /// Returns the subdirectory `name` of the root, recreating it if the operator has deleted it.
    pub(super) fn place(&self, name: &str) -> io::Result<PathBuf> {
        let place = self.root.join(name);
        if !place.is_dir() {
            fs::create_dir_all(&place)?;
            place.ancestors().take(3).try_for_each(sync_dir)?;
        }
        Ok(place)
    }

    /// Lists all working copies. Also creates the subdirectories early, in case the disk fills up later.
    pub(super) fn list(&self) -> io::Result<Vec<PathBuf>> {
        self.place(INCOMING)?;
        self.place(UNSAVED)?;
        entries(&self.place(COPIES)?)
    }

    /// Reads the working copy in `dir`, and moves it away if it is unusable. An error leaves it in place.
    pub(super) fn examine(
        &self,
        dir: &Path,
        other_store: OtherStore,
    ) -> io::Result<Option<(KeyConfig, WorkingCopyMeta)>> {
        if !dir.try_exists()? {
            return Ok(None);
        }
        let (key, store) = read_key(dir)?.unzip();
        let is_foreign = store.is_some_and(|store| store != self.store);
        let note = read_note(dir)?;
        match (key.filter(|key| self.dir_of(key) == dir), note) {
            _ if !dir.join(DATA).try_exists()? => self.discard(dir)?,
            (Some(key), Some(note)) if !is_foreign => return Ok(Some((key, note))),
            (Some(_), Some(note)) if !note.is_open() => self.discard(dir)?,
            (Some(key), Some(_)) if other_store == OtherStore::Keep => {
                warn!(
                    key.namespace,
                    key = key.name,
                    "its unsaved files wait for the --files-store that this drone had before, unless the key has moved"
                );
            }
            (key, Some(_)) if is_foreign => self.set_aside(dir, key.as_ref(), "they are of another store")?,
            (key, _) => self.set_aside(dir, key.as_ref(), "their key or note cannot be read")?,
        }
        Ok(None)
    }

    /// If the working copy in `dir` belongs to another store and may have unsaved changes, returns the
    /// generation (store epoch and fencing token) of its writer.
    pub(super) fn opened_in_other_store(&self, dir: &Path) -> io::Result<Option<Generation>> {
        if read_key(dir)?.is_none_or(|(_, store)| store == self.store) {
            return Ok(None);
        }
        Ok(read_note(dir)?.and_then(|note| note.facts.opened))
    }

    /// Durably reassigns the key's working copy to this store.
    pub(super) fn adopt(&self, key: &KeyConfig) -> io::Result<()> {
        small_files::replace(&self.dir_of(key), KEY, &self.encode_key(key)?)
    }

    fn encode_key(&self, key: &KeyConfig) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(&WorkingCopyKey {
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            store: self.store.clone(),
        })
    }

    /// Creates a staging directory for a new working copy, with its metadata synced to survive a power loss.
    pub(super) fn begin(self: &Arc<Self>, key: &KeyConfig, note: &WorkingCopyMeta) -> io::Result<Incoming> {
        self.place(COPIES)?;
        let incoming = self.incoming()?;
        write_synced(&incoming.dir.join(KEY), &self.encode_key(key)?)?;
        write_synced(&incoming.dir.join(NOTE), &encode(note)?)?;
        Ok(incoming)
    }

    pub(super) fn incoming(self: &Arc<Self>) -> io::Result<Incoming> {
        let incoming = Incoming { copies: Arc::clone(self), dir: self.place(INCOMING)?.join(random_id()) };
        self.downloads.lock().insert(incoming.dir.clone());
        fs::create_dir(&incoming.dir)?;
        Ok(incoming)
    }

    /// Syncs the file system of `root`, and records a failure in [`Self::syncs`].
    pub(super) fn sync_file_system(&self, root: &File) -> nix::Result<()> {
        let mut syncs = self.syncs.lock();
        nix::unistd::syncfs(root).inspect_err(|e| *syncs = Err(*e))
    }

    /// Moves a working copy to `incoming`, where [`Self::purge`] deletes it.
    pub(super) fn discard(&self, dir: &Path) -> io::Result<()> {
        fs::rename(dir, self.place(INCOMING)?.join(random_id()))?;
        self.changed.notify_one();
        Ok(())
    }

    pub(super) fn set_aside(&self, dir: &Path, key: Option<&KeyConfig>, why: &str) -> io::Result<()> {
        let name = format!("{}-{}", dir.file_name().unwrap_or_default().display(), WallTime::now().wall_ms());
        let path = self.place(UNSAVED)?.join(name);
        fs::rename(dir, &path)?;
        let (namespace, key) = key.map(|key| (key.namespace.as_str(), key.name.as_str())).unzip();
        warn!(
            namespace, key, path = %path.display(),
            "files that may be unsaved are set aside, because {why}: take what you need, then delete that directory"
        );
        self.changed.notify_one();
        Ok(())
    }

    pub(super) fn count_set_aside(&self) -> io::Result<usize> {
        Ok(entries(&self.place(UNSAVED)?)?.len())
    }

    /// Lists this store's set-aside working copies, each with its key and its last writer's generation.
    pub(super) fn list_set_aside(&self) -> io::Result<Vec<(PathBuf, KeyConfig, Generation)>> {
        let mut found = Vec::new();
        for dir in entries(&self.place(UNSAVED)?)? {
            if let Some((key, store)) = read_key(&dir)?
                && let Some(note) = read_note(&dir)?
                && let Some(opened) = note.facts.opened
                && store == self.store
            {
                found.push((dir, key, opened));
            }
        }
        Ok(found)
    }

    /// Deletes discarded copies and abandoned downloads, including those of earlier drones.
    pub(super) fn purge(&self) -> io::Result<()> {
        let _purging = self.purging.lock();
        let mut dirs = entries(&self.place(INCOMING)?)?;
        dirs.retain(|dir| !self.downloads.lock().contains(dir) && dir.exists());
        if !dirs.is_empty() {
            // Sync the renames first, or a power loss could bring back a half-deleted working copy.
            sync_dir(&self.place(COPIES)?)?;
            // Skip a missing code directory. `place` would create it, which can fail on a full disk.
            if self.root.join(CODE).exists() {
                sync_dir(&self.root.join(CODE))?;
            }
        }
        let results: Vec<_> = dirs.iter().map(|dir| holdfast_files::remove_tree(dir)).collect();
        results.into_iter().collect()
    }

    pub(super) fn space(&self) -> io::Result<DiskSpace> {
        let disk = statvfs(&self.place(COPIES)?)?;
        let bytes = |blocks: u64| blocks.saturating_mul(disk.fragment_size());
        let size = Usage { bytes: bytes(disk.blocks()), files: disk.files() };
        let free = Usage { bytes: bytes(disk.blocks_available()), files: disk.files_available() };
        Ok(DiskSpace::new(size, free, self.store == CLUSTER_STORE))
    }
}

pub(super) fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    fs::read_dir(dir)?.map(|entry| Ok(entry?.path())).collect()
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Reads a JSON file, or returns `None` if it is missing or damaged. Other errors are returned, so that a
/// temporary failure does not make the caller give up a working copy.
pub(super) fn read_json<T: DeserializeOwned>(path: &Path, bytes_max: u64) -> io::Result<Option<T>> {
    match small_files::read(path, bytes_max) {
        Ok(content) => Ok(content.bytes().and_then(|bytes| serde_json::from_slice(bytes).ok())),
        Err(e) if e.kind() == ErrorKind::NotADirectory || e.raw_os_error() == Some(libc::EIO) => Ok(None),
        Err(e) => Err(e),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_agent::files::KeyLimits;
    use holdfast_api::files_record::{LIMIT_MAX, Note, SaveId};
    use std::os::unix::fs::MetadataExt;

    const LAST: Generation = Generation { epoch: u64::MAX, token: u64::MAX };

    fn key(name: &str) -> KeyConfig {
        KeyConfig { namespace: "ns".into(), name: name.into(), tag: String::new() }
    }

    fn note(opened: Option<Generation>) -> WorkingCopyMeta {
        let facts =
            Note { data_id: random_id(), boot_id: "b".repeat(36), base: None, opened, is_synced: true };
        let mut note = WorkingCopyMeta::new(facts, "ba-1");
        note.every_seconds = u32::MAX;
        note.excludes = true;
        note.limits = KeyLimits(Some(LIMIT_MAX), Some(LIMIT_MAX));
        note
    }

    fn copies_with(data_dir: &Path, notes: &[(&str, &WorkingCopyMeta)]) -> Arc<WorkingCopies> {
        let copies = Arc::new(WorkingCopies::new(data_dir, "file:///store"));
        for (name, note) in notes {
            copies.begin(&key(name), note).unwrap().install_empty(&key(name)).unwrap();
            fs::write(copies.dir_of(&key(name)).join("data/file"), name).unwrap();
        }
        copies
    }

    fn files_set_aside(copies: &WorkingCopies) -> Vec<String> {
        let dirs = entries(&copies.root.join(UNSAVED)).unwrap();
        let mut files: Vec<_> =
            dirs.iter().map(|dir| fs::read_to_string(dir.join("data/file")).unwrap()).collect();
        files.sort();
        files
    }

    #[test]
    fn the_longest_note_is_overwritten_in_place_and_read_back() {
        let data_dir = tempfile::tempdir().unwrap();
        let copies = copies_with(data_dir.path(), &[("a", &note(None))]);
        let dir = copies.dir_of(&key("a"));
        let file = || fs::metadata(dir.join(NOTE)).map(|file| (file.ino(), file.len())).unwrap();
        let before = file();
        let mut longest = note(Some(LAST));
        longest.backend = "b".repeat(128);
        longest.facts.base = Some(SaveId { generation: LAST, sequence: u64::MAX });
        for note in [longest, note(None)] {
            overwrite_note(&dir, &note).unwrap();
            assert_eq!(copies.examine(&dir, OtherStore::SetAside).unwrap(), Some((key("a"), note)));
            assert_eq!(file(), before);
        }
        assert!(
            overwrite_note(&dir, &WorkingCopyMeta::new(note(None).facts, &"b".repeat(NOTE_BYTES))).is_err()
        );
        assert_eq!(fs::metadata(dir.join(DATA)).unwrap().mode() & 0o777, 0o700);
    }

    #[test]
    fn of_the_notes_of_version_0_4_only_closed_ones_prove_a_sync() {
        for (opened, is_synced) in [(None, true), (Some(LAST), false)] {
            let data_dir = tempfile::tempdir().unwrap();
            let copies = copies_with(data_dir.path(), &[("a", &note(None))]);
            let dir = copies.dir_of(&key("a"));
            let old = serde_json::json!({"data_id": "d", "boot_id": "b", "base": null, "opened": opened, "is_synced": true,
                "backend": "ba-1", "every_seconds": 10});
            fs::write(dir.join(NOTE), old.to_string()).unwrap();
            assert_eq!(
                copies.examine(&dir, OtherStore::SetAside).unwrap().unwrap().1.facts.is_synced,
                is_synced
            );
        }
    }

    #[test]
    fn a_copy_whose_key_or_note_is_unreadable_is_set_aside_and_never_purged() {
        let data_dir = tempfile::tempdir().unwrap();
        let closed = note(None);
        let copies = copies_with(data_dir.path(), &[("a", &closed), ("b", &closed), ("c", &closed)]);
        fs::write(copies.dir_of(&key("a")).join(NOTE), [0; NOTE_BYTES]).unwrap();
        fs::remove_file(copies.dir_of(&key("b")).join(KEY)).unwrap();
        fs::rename(copies.dir_of(&key("c")), copies.dir_of(&key("other"))).unwrap();
        for dir in copies.list().unwrap() {
            assert_eq!(copies.examine(&dir, OtherStore::SetAside).unwrap(), None);
        }
        copies.purge().unwrap();
        assert_eq!(files_set_aside(&copies), ["a", "b", "c"]);
        assert_eq!((copies.count_set_aside().unwrap(), copies.list().unwrap().len()), (3, 0));
    }

    #[test]
    fn of_another_store_only_open_copies_are_kept() {
        let data_dir = tempfile::tempdir().unwrap();
        copies_with(data_dir.path(), &[("open", &note(Some(LAST))), ("closed", &note(None))]);
        let copies = WorkingCopies::new(data_dir.path(), "file:///other");
        assert_eq!(copies.examine(&copies.dir_of(&key("open")), OtherStore::Keep).unwrap(), None);
        assert_eq!(copies.list().unwrap().len(), 2, "a mistyped flag moves nothing");
        for dir in copies.list().unwrap() {
            assert_eq!(copies.examine(&dir, OtherStore::SetAside).unwrap(), None);
        }
        assert_eq!(files_set_aside(&copies), ["open"]);
        assert!(copies.list().unwrap().is_empty());
    }

    #[test]
    fn a_purge_spares_a_download_until_it_is_given_up_and_none_replaces_a_copy() {
        let data_dir = tempfile::tempdir().unwrap();
        let copies = copies_with(data_dir.path(), &[("a", &note(None)), ("b", &note(None))]);
        let incoming = copies.begin(&key("a"), &note(None)).unwrap();
        copies.discard(&copies.dir_of(&key("b"))).unwrap();
        let left = || copies.purge().and_then(|()| entries(&copies.root.join(INCOMING))).unwrap();
        assert_eq!(left(), std::slice::from_ref(&incoming.dir));
        assert!(incoming.install_empty(&key("a")).is_err());
        assert!(left().is_empty());
        assert_eq!(fs::read(copies.dir_of(&key("a")).join("data/file")).unwrap(), b"a");
    }
}
