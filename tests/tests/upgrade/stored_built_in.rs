//! The built-in stores in `built-in.tar.xz`, and their backups. The key `acme` has a host, a variable, and a
//! file `note` that says `after`, or `before` in its checkpoint. `twin` is a fork of that checkpoint.

use super::fixture;
use super::stored::{read_json, restore, start_on, unpack_archive};
use super::stored_files::export;
use crate::files::site::{FilesCluster, holdfast};
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG, wait_slowly};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// The ids of the keys' last saves in a release's built-in store.
struct BuiltInStore {
    commit: &'static str,
    acme: &'static str,
    twin: &'static str,
}

const STORE_OF_0_5: BuiltInStore =
    BuiltInStore { commit: "053163a7", acme: "1-13-1798842712909", twin: "1-36-1798842711903" };
const STORE_OF_0_6: BuiltInStore =
    BuiltInStore { commit: "b5cf8d44", acme: "1-16-1799070956140", twin: "1-30-1799070955203" };
const STORE_OF_0_7: BuiltInStore =
    BuiltInStore { commit: "9b460cc2", acme: "1-13-1799431447376", twin: "1-31-1799431446205" };

pub(super) fn plan() -> ClusterBuilder {
    Cluster::builder().waiting().name("localhost:9090").built_in_files()
}

/// Forms a cluster of one controller from nothing but the `files-backup` in one of that commit's archives.
pub(super) async fn restore_from_files_backup(commit: &str, archive: &str) -> FilesCluster {
    let mut cluster = plan().controllers(1).start().await;
    let stored = unpack_archive(&fixture(commit, archive), &cluster.dir());
    let backup = format!("file://{}/files-backup", stored.display());
    let state = cluster.dir().join("fetched");
    holdfast(&["snapshot", "fetch", &backup, "-o", state.to_str().unwrap()], &[], 0).await;
    restore(&mut cluster, &state).await;
    let site = FilesCluster { cluster };
    site.holdfast(&["files", "take-over", "--from", &backup, "--accept-loss", "--yes"], 0).await;
    site
}

/// Exports both keys from a directory alone, and checks their contents.
async fn assert_has_both_keys(release: &BuiltInStore, dir: &Path) {
    let store = format!("file://{}", dir.display());
    let numbers: String = (1..=200_000).map(|number| format!("{number}\n")).collect();
    for (key, save, note, appended) in
        [("acme", release.acme, "after", "0\n1\n2\n3\n4\n"), ("twin", release.twin, "before", "")]
    {
        let exported = export(key, save, &store).await;
        let read = |name: &str| fs::read_to_string(exported.path().join(name)).unwrap();
        assert_eq!(fs::read_dir(&exported).unwrap().count(), 7, "{key} in {store}");
        assert_eq!(["note", "d/a", "d/hard", "d/soft"].map(read), [note, "a\n", "a\n", "a\n"]);
        assert!(read("big") == numbers.clone() + appended, "{key} in {store}");
        assert!(read("sparse") == "\0".repeat(50 << 20) + "end\n", "{key} in {store}");
        for number in 1..=2_000 {
            assert_eq!(read(&format!("many/{number}")), format!("{number}\n"));
        }
    }
}

#[tokio::test]
async fn each_copy_and_the_files_backup_of_053163a7_export_both_keys() {
    assert_each_directory_exports(&STORE_OF_0_5).await;
}

#[tokio::test]
async fn each_copy_and_the_files_backup_of_b5cf8d44_export_both_keys() {
    assert_each_directory_exports(&STORE_OF_0_6).await;
}

#[tokio::test]
async fn each_copy_and_the_files_backup_of_9b460cc2_export_both_keys() {
    assert_each_directory_exports(&STORE_OF_0_7).await;
}

async fn assert_each_directory_exports(release: &BuiltInStore) {
    let parent = tempfile::tempdir().unwrap();
    let stored = unpack_archive(&fixture(release.commit, "built-in.tar.xz"), parent.path());
    for dir in ["files1", "files2", "files3", "files-backup"] {
        assert_has_both_keys(release, &stored.join(dir)).await;
    }
}

#[tokio::test]
async fn the_built_in_store_of_053163a7_continues_with_its_host_variable_checkpoint_fork_and_backup() {
    assert_continues(&STORE_OF_0_5).await;
}

#[tokio::test]
async fn the_built_in_store_of_b5cf8d44_continues_with_its_host_variable_checkpoint_fork_and_backup() {
    assert_continues(&STORE_OF_0_6).await;
}

#[tokio::test]
async fn the_built_in_store_of_9b460cc2_continues_with_its_host_variable_checkpoint_fork_and_backup() {
    assert_continues(&STORE_OF_0_7).await;
}

async fn assert_continues(release: &BuiltInStore) {
    let peer_ports = &read_json(&fixture(release.commit, "built-in.json"))["peer"];
    let cluster = start_on(release.commit, "built-in.tar.xz", peer_ports, plan().drones(1)).await;
    let mut site = FilesCluster { cluster };
    site.wait_copies(3).await;
    site.cluster.wait_drone(0).await;
    let backup = site.cluster.dir().join("stored/files-backup");
    site.holdfast(&["files", "backup", &format!("file://{}", backup.display())], 0).await;
    assert_has_both_keys(release, &backup).await;

    let (_proxy, address) = site.cluster.start_proxy();
    let visitor = holdfast_test_support::http::client();
    let visit = async || -> Value {
        wait_slowly("the host responds", LONG, async || {
            let request = visitor.get(format!("http://{address}/")).header("host", "acme.test");
            request.send().await?.error_for_status()?.json().await
        })
        .await
    };
    assert_eq!(visit().await, json!(["s", "after"]));
    site.holdfast(&["files", "restore", "acme", "--save", "before", "--restart"], 0).await;
    assert_eq!(visit().await, json!(["s", "before"]));
    let note = site.holdfast(&["keys", "exec", "twin", "--template", "app", "--", "cat", "note"], 0).await;
    assert_eq!(note.trim(), "before");
}

#[tokio::test]
async fn a_cluster_is_restored_from_the_files_backup_of_053163a7_alone() {
    assert_restores(&STORE_OF_0_5).await;
}

#[tokio::test]
async fn a_cluster_is_restored_from_the_files_backup_of_b5cf8d44_alone() {
    assert_restores(&STORE_OF_0_6).await;
}

#[tokio::test]
async fn a_cluster_is_restored_from_the_files_backup_of_9b460cc2_alone() {
    assert_restores(&STORE_OF_0_7).await;
}

async fn assert_restores(release: &BuiltInStore) {
    let site = restore_from_files_backup(release.commit, "built-in.tar.xz").await;
    assert_has_both_keys(release, &site.cluster.controllers[0].files_dir()).await;
    assert!(site.holdfast(&["hosts", "list"], 0).await.contains("acme.test"));
}
