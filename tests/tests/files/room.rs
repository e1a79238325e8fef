//! A key that takes too much of a drone's disk is stopped, and its neighbours are not.

use super::key::Key;
use super::site::FilesCluster;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesState;
use holdfast_tests::harness::{Disk, LONG, lacks_root, wait_until};
use serde_json::json;
use std::fs;

const GROW_BYTES: &str = "while :; do head -c 500K /dev/urandom >>data.log; sleep 0.05; done";
const GROW_FILES: &str = "n=0; while :; do n=$((n + 1)); seq -f $n-%g.log 10 | xargs touch; sleep 0.05; done";

/// A key whose backend runs these commands once its directory has the file `go`.
fn growing(site: &FilesCluster, name: &str, commands: &str) -> Key {
    let mut key = Key::plain(&site.cluster, name);
    key.script = format!("(until rm go 2>/dev/null; do sleep 0.1; done; {commands}) &");
    key
}

/// Lets the backend on the first drone grow, and returns the message of its end.
async fn grow_until_stopped(site: &FilesCluster, key: &Key, backend: &str) -> String {
    fs::write(site.copies(0, "copies", key)[0].join("go"), "").unwrap();
    site.cluster.wait_status(backend, BackendStatus::Terminated).await.message.unwrap_or_default()
}

/// Gives the first drone a tmpfs with these options.
async fn shrink(site: &mut FilesCluster, options: &str) -> Disk {
    site.cluster.drones[0].terminate().await;
    let disk = Disk::mount_with(&site.data_dir(0), options).unwrap();
    site.restart(0).await;
    disk
}

#[tokio::test]
async fn a_backend_beyond_a_limit_is_killed_also_after_a_reload_and_its_key_can_clean_up() {
    let (_store, mut site) = Store::with_site().await;
    for (limit, value, commands) in [("max_bytes", 2_000_000, GROW_BYTES), ("max_files", 50, GROW_FILES)] {
        let mut key = growing(&site, limit, commands);
        key.config["files"][limit] = json!(value);
        key.config["files"]["exclude"] = json!(["*.log"]);
        let backend = site.wake_at(0, &mut key).await;
        if limit == "max_bytes" {
            site.cluster.drones[0].kill9();
            site.restart(0).await;
        }
        let reason = format!("files.{limit} is {value}");
        let message = grow_until_stopped(&site, &key, &backend.id).await;
        assert!(message.contains(&reason), "{message}");
        let shown = site.holdfast(&["keys", "show", limit], 1).await;
        assert!(shown.contains(&reason), "{shown}");

        // It runs beyond its limit, with the files that it had.
        key.script = "ls *.log".to_owned();
        let backend = site.wake(&mut key).await;
        assert_eq!(site.wake(&mut key).await.id, backend.id);
    }
}

async fn fill_a_disk(options: &str, make_cache: &str, grow: &str) {
    if lacks_root() {
        return;
    }
    let (_store, mut site) = Store::with_site().await;
    let _disk = shrink(&mut site, options).await;
    let mut asleep = Key::plain(&site.cluster, "asleep");
    asleep.script = make_cache.to_owned();
    site.visit(0, &mut asleep).await;
    let mut neighbour = Key::plain(&site.cluster, "neighbour");
    let running = site.wake(&mut neighbour).await;
    let mut greedy = growing(&site, "greedy", grow);
    let backend = site.wake(&mut greedy).await;

    let message = grow_until_stopped(&site, &greedy, &backend.id).await;
    assert!(message.contains("growing most"), "{message}");
    assert!(site.copies(0, "copies", &asleep).is_empty(), "the cache goes first");
    assert_eq!(site.wake(&mut neighbour).await.id, running.id);
    site.saved(&greedy).await;
    wait_until("the saved copy is evicted", LONG, async || {
        site.copies(0, "copies", &greedy).pop().map_or(Ok(()), Err)
    })
    .await;
    asleep.script.clear();
    site.wake_at(0, &mut asleep).await;
}

#[tokio::test]
async fn before_a_disk_has_no_bytes_left_caches_go_and_then_the_key_that_grows_most() {
    fill_a_disk("size=64m", "head -c 30M /dev/urandom >data", GROW_BYTES).await;
}

#[tokio::test]
async fn before_a_disk_has_no_inodes_left_caches_go_and_then_the_key_that_grows_most() {
    fill_a_disk("size=256m,nr_inodes=1500", "seq 700 | xargs touch", GROW_FILES).await;
}

#[tokio::test]
async fn the_blocks_that_wait_for_their_upload_do_not_fill_the_disk() {
    if lacks_root() {
        return;
    }
    let (_store, mut site) = Store::with_site().await;
    let _disk = shrink(&mut site, "size=64m").await;
    let mut key = Key::plain(&site.cluster, "k");
    key.script = "[ -e data ] || head -c 40M /dev/urandom >data".to_owned();
    let backend = site.wake_at(0, &mut key).await;
    let refusal = site.holdfast(&["files", "save", "k", "--wait-timeout", "10s"], 1).await;
    assert!(refusal.contains("the drone's disk is nearly full"), "{refusal}");
    site.end(&backend.id).await;
    site.saved(&key).await;
}

#[tokio::test]
async fn a_download_that_cannot_fit_is_not_tried_and_evicts_nothing() {
    if lacks_root() {
        return;
    }
    let (store, mut site) = Store::with_site().await;
    let _disk = shrink(&mut site, "size=16m").await;
    let mut large = Key::plain(&site.cluster, "large");
    large.script = "head -c 20M /dev/urandom >data".to_owned();
    site.visit(1, &mut large).await;
    let mut asleep = Key::plain(&site.cluster, "asleep");
    site.visit(0, &mut asleep).await;

    store.s3.take_requests();
    let message = site.failed_start(&large).await;
    assert!(message.contains("the drone's disk has room for"), "{message}");
    assert_eq!(store.s3.take_requests().gets, 0);
    assert_eq!(site.copies(0, "copies", &asleep).len(), 1);

    let listed = site.holdfast(&["files", "list", "--sort", "size", "--limit", "1"], 0).await;
    assert!(listed.contains("large") && !listed.contains("asleep"), "{listed}");
    assert!(listed.lines().any(|line| line.split_whitespace().eq(["2", "20.19", "MiB"])), "{listed}");
}

#[tokio::test]
async fn a_deletion_frees_the_unsaved_the_set_aside_and_the_cached_copies() {
    let (_store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(1, &mut key).await;
    let saved_rows = key.rows.clone();
    key.script = "mkdir -p $(seq -s / 130)".to_owned();
    for is_last in [false, true] {
        let backend = site.wake_at(0, &mut key).await;
        site.end(&backend.id).await;
        site.wait_state(&key, FilesState::Unsaved).await;
        if !is_last {
            site.holdfast(&["files", "restore", "k"], 0).await;
            site.wait_set_aside(0, &key, &key.rows).await;
            key.rows.clone_from(&saved_rows);
        }
    }
    let copies = || {
        [(0, "copies"), (0, "unsaved"), (1, "copies")].map(|(at, place)| site.copies(at, place, &key).len())
    };
    assert_eq!(copies(), [1, 1, 1]);

    site.holdfast(&["files", "delete", "k", "--yes"], 0).await;
    wait_until("all copies are gone", LONG, async || (copies() == [0; 3]).then_some(()).ok_or_else(copies))
        .await;
}
