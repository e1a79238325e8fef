//! The saved files of d4d9bae2, in format 1, and of later commits, in format 2. The key `tree` has two saves,
//! `copy` is an import of the second, and `gone` had one before it was deleted.

use super::stored::unpack;
use crate::files::key::Key;
use crate::files::site::{FilesCluster, holdfast};
use holdfast_api::files::FilesRequest;
use holdfast_tests::harness::{Cluster, LONG, copy_dir, libfaketime, skip, wait_until};
use serde_json::json;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The ids of the saves in a release's store.
pub(super) struct ReleasedSaves {
    pub(super) commit: &'static str,
    pub(super) tree: [&'static str; 2],
    pub(super) copy: &'static str,
    /// Its only save, and its deletion.
    pub(super) gone: [&'static str; 2],
    /// A time just after the last save, in libfaketime's notation.
    stored_at: &'static str,
}

pub(super) const SAVES_OF_0_4: ReleasedSaves = ReleasedSaves {
    commit: "d4d9bae2",
    tree: ["1-32-1798689250800", "1-37-1798689250969"],
    copy: "1-53-1798689253078",
    gone: ["1-42-1798689251277", "1-48-1798689251643"],
    stored_at: "@2026-12-31 03:55:00",
};

pub(super) const SAVES_OF_0_5: ReleasedSaves = ReleasedSaves {
    commit: "053163a7",
    tree: ["1-34-1798842631080", "1-41-1798842631579"],
    copy: "1-59-1798842632469",
    gone: ["1-48-1798842631845", "1-55-1798842632029"],
    stored_at: "@2027-01-01 22:31:00",
};

pub(super) const SAVES_OF_0_6: ReleasedSaves = ReleasedSaves {
    commit: "b5cf8d44",
    tree: ["1-43-1799070908359", "1-50-1799070908766"],
    copy: "1-66-1799070909468",
    gone: ["1-56-1799070909006", "1-62-1799070909156"],
    stored_at: "@2027-01-04 13:56:00",
};

pub(super) const SAVES_OF_0_7: ReleasedSaves = ReleasedSaves {
    commit: "9b460cc2",
    tree: ["1-55-1799431456597", "1-62-1799431456992"],
    copy: "1-80-1799431458455",
    gone: ["1-70-1799431457381", "1-77-1799431457745"],
    stored_at: "@2027-01-08 18:05:00",
};

/// The store, at the URL that the controllers' records name. Its lock keeps out the tests of another
/// checkout.
pub(super) struct ReleasedStore {
    pub(super) url: String,
    dir: PathBuf,
    _lock: File,
}

impl ReleasedStore {
    pub(super) fn unpack(commit: &str) -> Self {
        let parent = tempfile::tempdir().unwrap();
        let (stored, holds) = unpack(commit, parent.path());
        let url = holds["files"]["store"].as_str().unwrap().to_owned();
        let dir = PathBuf::from(url.strip_prefix("file://").unwrap());
        let lock = File::create(dir.with_extension("lock")).unwrap();
        lock.lock().unwrap();
        // A test that was killed has left it.
        let _ = fs::remove_dir_all(&dir);
        copy_dir(&stored.join("store"), &dir);
        Self { url, dir, _lock: lock }
    }
}

impl Drop for ReleasedStore {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.dir);
    }
}

#[derive(Clone, Copy, PartialEq)]
enum TreeSave {
    First,
    Second,
}

/// Before its second save, the backend of `tree` appended a line to `big` and removed `d/soft`.
fn assert_is_tree(dir: &Path, expected: TreeSave) {
    let is_second = expected == TreeSave::Second;
    let read = |name: &str| fs::read(dir.join(name)).unwrap();
    let about = |name: &str| fs::symlink_metadata(dir.join(name)).unwrap();
    let entries = |name: &str| fs::read_dir(dir.join(name)).unwrap().count();
    assert_eq!(["", "d", "d/empty"].map(entries), [5, if is_second { 3 } else { 4 }, 0]);
    let numbers: String = (1..=1_200_000).map(|number| format!("{number}\n")).collect();
    assert!(read("big") == (numbers + if is_second { "more\n" } else { "" }).as_bytes());
    assert!(read("sparse") == [&vec![0; 50 << 20][..], b"end\n"].concat());
    assert!(about("sparse").blocks() < 1_000, "the hole was filled");
    assert_eq!(fs::read(dir.join(OsStr::from_bytes(b"caf\xe9"))).unwrap(), b"x\n");
    assert_eq!(read("d/a"), b"a\n");
    assert_eq!([about("d/hard").ino(), about("d/a").mode().into()], [about("d/a").ino(), 0o100_640]);
    assert!(about("fifo").file_type().is_fifo());
    assert_eq!(fs::read_link(dir.join("d/soft")).ok(), (!is_second).then(|| "a".into()));
}

/// Starts each key on the cluster's only drone, and lets it save in format 2 on top of what the release has
/// stored. Saves of both formats are restored.
pub(super) async fn assert_keys_wake(cluster: Cluster) {
    let site = FilesCluster { cluster };
    let client = site.cluster.client();
    let copy = FilesRequest::new("copy", "");
    wait_until("the drone restores a save of the release", LONG, async || client.restore_files(&copy).await)
        .await;
    for name in ["tree", "copy", "gone"] {
        let mut key = Key::plain(&site.cluster, name);
        // With this setting the key waits until the drone may write format 2.
        key.config["files"]["exclude"] = json!(["*.log"]);
        let (backend, _) = site.read(&key).await;
        let dir = site.copies(0, "copies", &key).pop().expect("a copy");
        match name {
            "gone" => assert_eq!(fs::read_dir(&dir).unwrap().count(), 0),
            _ => assert_is_tree(&dir, TreeSave::Second),
        }
        site.wake(&mut key).await;
        site.end(&backend.id).await;
        site.saved(&key).await;
        let files = site.files(&key).await;
        let exported = export(name, &files.head.unwrap().id.to_string(), &files.store).await;
        fs::remove_file(exported.path().join("row-1")).unwrap();
        if name != "gone" {
            assert_is_tree(exported.path(), TreeSave::Second);
        }

        // A restore outdates the drone's copy, so the key goes on from a download.
        client.restore_files(&FilesRequest::new(name, "")).await.unwrap();
        assert_eq!(site.read(&key).await.1.rows, key.rows);
        if name != "gone" {
            let dir = site.copies(0, "copies", &key).pop().expect("a copy");
            fs::remove_file(dir.join("row-1")).unwrap();
            assert_is_tree(&dir, TreeSave::Second);
        }
    }
}

/// Exports a save without a cluster, and unpacks it.
pub(super) async fn export(key: &str, save: &str, store: &str) -> tempfile::TempDir {
    let archive = tempfile::NamedTempFile::new().unwrap();
    let path = archive.path().to_str().unwrap();
    holdfast(&["files", "export", key, "--save", save, "--files-store", store, "-o", path], &[], 0).await;
    let dir = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").args(["-xpf", path]).current_dir(&dir).status().unwrap().success());
    dir
}

#[tokio::test]
async fn every_save_of_d4d9bae2_is_exported_whole() {
    assert_exports(&SAVES_OF_0_4).await;
}

#[tokio::test]
async fn every_save_of_053163a7_is_exported_whole() {
    assert_exports(&SAVES_OF_0_5).await;
}

#[tokio::test]
async fn every_save_of_b5cf8d44_is_exported_whole() {
    assert_exports(&SAVES_OF_0_6).await;
}

#[tokio::test]
async fn every_save_of_9b460cc2_is_exported_whole() {
    assert_exports(&SAVES_OF_0_7).await;
}

async fn assert_exports(saves: &ReleasedSaves) {
    let Some(library) = libfaketime() else { return skip("libfaketime is not installed") };
    // A history lists only the saves that have not expired.
    let just_after_the_saves = [
        ("LD_PRELOAD", library.to_str().unwrap()),
        ("FAKETIME", saves.stored_at),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        ("TZ", "UTC"),
    ]
    .map(|(name, value)| (name.to_owned(), value.to_owned()));
    let parent = tempfile::tempdir().unwrap();
    let (stored, _) = unpack(saves.commit, parent.path());
    let store = format!("file://{}/store", stored.display());
    for (key, save, expected) in [
        ("tree", saves.tree[0], TreeSave::First),
        ("tree", saves.tree[1], TreeSave::Second),
        ("copy", saves.copy, TreeSave::Second),
    ] {
        assert_is_tree(export(key, save, &store).await.path(), expected);
        let history =
            holdfast(&["files", "history", key, "--files-store", &store], &just_after_the_saves, 0).await;
        assert!(history.contains(save), "{history}");
    }
    let before = export("gone", saves.gone[0], &store).await;
    assert_eq!(fs::read(before.path().join("x")).unwrap(), b"x\n");
    let refusal = holdfast(&["files", "export", "gone", "--files-store", &store], &[], 1).await;
    assert!(refusal.contains("were deleted"), "{refusal}");
}
