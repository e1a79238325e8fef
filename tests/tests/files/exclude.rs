//! What `files.exclude` matches is in no save and causes none. It stays on its drone as a cache.

use super::image::Image;
use super::key::Key;
use super::shell::{ShellService, make_tree};
use super::site::{FilesCluster, export};
use holdfast_tests::harness::{Cluster, ClusterBuilder, LONG};
use nix::sys::signal::Signal;
use reqwest::Method;
use serde_json::json;
use std::path::Path;

/// A directory with so many files is watched, and one without them is scanned.
const WATCHED_FILES: usize = 300;
const CHANGE_EXCLUDED: &str =
    "mkdir -p cache/deep; date +%N >cache/deep/entry; date +%N | tee -a app.log >>tree/app.log";

fn plan() -> ClusterBuilder {
    Cluster::builder().controllers(1).drones(2).files()
}

async fn exported_rows(site: &FilesCluster, key: &Key) -> Vec<u64> {
    export(key, &site.files(key).await.store, &[], &site.cluster.dir().join("save.tar")).await
}

/// Each visit checks that the backend finds exactly `key.rows`, and adds the next row.
async fn follow_excluded_rows(site: &FilesCluster, mut key: Key) {
    key.config["files"]["exclude"] = json!(["row-[24]"]);
    site.visit(0, &mut key).await;
    site.visit(0, &mut key).await;
    assert_eq!(exported_rows(site, &key).await, [1]);
    site.visit(0, &mut key).await;
    assert_eq!(key.rows, [1, 2, 3]);
    assert_eq!(exported_rows(site, &key).await, [1, 3]);

    key.rows = vec![1, 3];
    site.visit(1, &mut key).await;
    assert_eq!(exported_rows(site, &key).await, [1, 3]);

    // This backend writes nothing, so only its lack of the pattern can bring the row into a save.
    key.config["files"]["exclude"] = json!([]);
    let (backend, found) = site.read(&key).await;
    assert_eq!(found.rows, [1, 3, 4]);
    site.holdfast(&["files", "save", &key.name], 0).await;
    assert_eq!(exported_rows(site, &key).await, [1, 3, 4]);
    site.end(&backend.id).await;
    site.saved(&key).await;

    // The first drone's copy is replaced, and its excluded row goes with it.
    site.visit(0, &mut key).await;
    assert_eq!(exported_rows(site, &key).await, [1, 3, 4, 5]);
}

#[tokio::test]
async fn an_excluded_file_stays_on_its_drone_and_is_saved_only_once_its_pattern_is_dropped() {
    let site = FilesCluster::start(plan()).await;
    follow_excluded_rows(&site, Key::plain(&site.cluster, "k")).await;
}

#[tokio::test]
async fn an_excluded_file_of_a_watched_key_stays_on_its_drone_and_is_saved_only_once_its_pattern_is_dropped()
{
    let site = FilesCluster::start(plan()).await;
    let mut key = Key::plain(&site.cluster, "k");
    key.script = format!("if [ ! -d tree ]; then {}; fi", make_tree(WATCHED_FILES));
    follow_excluded_rows(&site, key).await;
}

#[tokio::test]
async fn an_excluded_file_of_a_container_stays_on_its_drone_and_is_saved_only_once_its_pattern_is_dropped() {
    let Some(image) = Image::import() else { return };
    let site = FilesCluster::start(image.on(plan())).await;
    follow_excluded_rows(&site, Key::container(&image.tag())).await;
}

/// The key has saved [`WATCHED_FILES`] files in `tree`.
async fn excluding_cache_and_logs() -> ShellService {
    let app = ShellService::start(json!({"exclude": ["cache/", "*.log"]})).await;
    app.shell().await.run(&format!("mkdir tree; {}", make_tree(WATCHED_FILES))).await;
    app.service.visitor.write().await;
    app.wait_watched(WATCHED_FILES).await;
    app
}

async fn assert_saved_without_excluded(app: &ShellService) {
    let unpacked = app.assert_saved(&["cache", "*.log"]).await;
    for excluded in ["cache", "app.log", "tree/app.log"].map(Path::new) {
        assert!(!unpacked.path().join(excluded).exists(), "the save has {excluded:?}");
    }
}

async fn assert_excluded_changes_cause_no_save(app: &ShellService) {
    let service = &app.service;
    let shell = app.shell().await;
    let head = service.site.files(&service.key).await.head;
    for command in [CHANGE_EXCLUDED, CHANGE_EXCLUDED, "rm -r cache; mv app.log old.log", CHANGE_EXCLUDED] {
        shell.run(command).await;
        // This request writes nothing, but its response waits until every change is saved.
        assert_eq!(service.visitor.send(Method::POST, "/").await.unwrap().status, 200);
        assert_eq!(service.site.files(&service.key).await.head, head, "{command}");
    }
}

#[tokio::test]
async fn changes_of_excluded_entries_cause_no_save_of_a_watched_key() {
    let app = excluding_cache_and_logs().await;
    assert_excluded_changes_cause_no_save(&app).await;
    assert_saved_without_excluded(&app).await;

    // A file is saved once it leaves an excluded directory, and no longer once it has an excluded name.
    app.shell().await.run("mv cache/deep/entry kept; echo 1 >draft").await;
    assert_saved_without_excluded(&app).await;
    app.shell().await.run("echo 2 >>kept; mv draft app.log").await;
    assert_saved_without_excluded(&app).await;

    let elsewhere = app.move_away().await;
    assert_eq!(elsewhere.run("find . -name cache -o -name '*.log' -o -name kept").await, "./kept");
}

#[tokio::test]
async fn a_reload_of_the_drone_under_a_watched_key_loses_no_change_and_keeps_the_patterns() {
    let mut app = excluding_cache_and_logs().await;
    let backend = app.service.backend().await;
    let shell = app.shell().await;
    let writers = app.service.visitor.writers(2);
    app.service.visitor.wait_acks(4).await;
    assert_eq!(app.counter("missed_changes").await, 0);

    app.service.site.cluster.drones[0].signal(Signal::SIGHUP);
    app.service.site.cluster.drones[0].wait(LONG).await;
    // No watch sees these changes, and the first one keeps its file's size and modification time.
    let unseen =
        "cp -p tree/1/aa stamp; echo 999 >tree/1/aa; touch -r stamp tree/1/aa; rm tree/1/ab; mv tree/2 moved";
    shell.run(&format!("{unseen}; {CHANGE_EXCLUDED}")).await;
    app.service.site.restart(0).await;
    app.service.visitor.wait_acks(4).await;
    writers.finish().await;
    assert_eq!(app.service.visitor.failures(), [""; 0]);
    assert_saved_without_excluded(&app).await;

    app.wait_watched(WATCHED_FILES).await;
    assert_excluded_changes_cause_no_save(&app).await;
    shell.run("echo 1 >>moved/aa").await;
    assert_saved_without_excluded(&app).await;
    assert_eq!(app.service.backend().await, backend);
    app.end().await;
}
