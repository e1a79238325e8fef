//! The code of templates is in every kind of store, and in its backups and moves.

use super::copies::{STORE, plan};
use super::moves::switch;
use super::restores::{LEASE, restore_first};
use crate::files::key::{Key, LARGE_BYTES};
use crate::files::site::FilesCluster;
use crate::support::destroy_drone;
use holdfast_api::code::CODE_NAMESPACE;
use holdfast_api::files::FilesState;
use holdfast_api::template_versions::RollbackRequest;
use holdfast_test_s3::S3;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};
use serde_json::{Value, json};
use std::fs;

const TEMPLATE: &str = "shop";

/// Its backend has the content of the code's file `release` in its environment.
fn customer(site: &FilesCluster, name: &str) -> Key {
    let mut key = Key::plain(&site.cluster, "");
    name.clone_into(&mut key.name);
    key.template = Some(TEMPLATE);
    key.script = r#"RELEASE=$(cat "$HOLDFAST_CODE_DIR/release"); export RELEASE"#.to_owned();
    key
}

fn write_code(site: &FilesCluster, name: &str, content: impl AsRef<[u8]>) {
    let dir = site.cluster.dir().join("source");
    fs::create_dir_all(&dir).unwrap();
    fs::write(dir.join(name), content).unwrap();
}

/// Returns what the command said, and the version. The command has no credentials for a bucket.
async fn put(site: &FilesCluster, release: &str) -> (String, u64) {
    write_code(site, "release", release);
    let [file, dir] = ["shop.json", "source"].map(|name| site.cluster.dir().join(name).display().to_string());
    fs::write(&file, customer(site, "").spawn_config().to_string()).unwrap();
    let said = site.holdfast(&["templates", "put", TEMPLATE, &file, "--code", &dir], 0).await;
    (said, site.cluster.client().template(TEMPLATE).await.unwrap().version)
}

async fn release_of_a_new_key(site: &FilesCluster, name: &str) -> Value {
    Box::pin(site.read(&customer(site, name))).await.1.env["RELEASE"].clone()
}

async fn go_back_to(site: &FilesCluster, version: u64) {
    let mut request = RollbackRequest::default();
    request.to = Some(version);
    site.cluster.client().roll_back_template(TEMPLATE, &request).await.unwrap();
}

/// The controllers get the last state that the backup at `url` has.
async fn lose_everything_and_restore(site: &mut FilesCluster, url: &str) {
    destroy_drone(&mut site.cluster.drones[0]).await;
    site.destroy_controller(0);

    let backup = site.cluster.dir().join("fetched");
    site.holdfast(&["snapshot", "fetch", url, "-o", backup.to_str().unwrap()], 0).await;
    restore_first(site, &backup).await;
    site.holdfast(&["files", "take-over", "--from", url, "--accept-loss", "--yes"], 0).await;
    let urls = site.cluster.urls();
    site.cluster.add_drone(&urls).await;
    site.steer(1).await;
}

#[tokio::test]
async fn a_drone_passes_code_on_to_a_bucket_and_every_version_moves_to_the_controllers() {
    let s3 = S3::start().await;
    let plan =
        Cluster::builder().controllers(1).drones(1).files_dirs().files_store(&s3.url(), &s3.variables());
    let mut site = FilesCluster::start(plan).await;
    let mut library = vec![0_u8; LARGE_BYTES];
    rand::fill(&mut library[..]);
    write_code(&site, "library", library);
    write_code(&site, ".env", "SECRET=1");
    let (said, first) = put(&site, "one").await;
    assert!(said.contains("has 2 files") && said.contains("includes one): .env"), "{said}");
    let before = s3.uploaded_bytes();
    assert!(before > LARGE_BYTES as u64);
    let (said, _) = put(&site, "one").await;
    assert!(said.contains("the code is the same"), "{said}");
    put(&site, "two").await;
    assert!(s3.uploaded_bytes() - before < 100_000);
    let history = site.cluster.client().template_versions(TEMPLATE).await.unwrap();
    let shown = site.cluster.dir().join("shown.json").display().to_string();
    fs::write(&shown, history.spawn_config(first).to_string()).unwrap();
    let said = site.holdfast(&["templates", "put", TEMPLATE, &shown], 0).await;
    assert!(said.contains("replaces the current code"), "{said}");
    put(&site, "two").await;

    // Without `code=true`, the caller may have copied only the last upload.
    let keys = json!([{"namespace": CODE_NAMESPACE, "name": TEMPLATE}]);
    let body = json!({"from": s3.url(), "to": STORE, "epoch": 2, "keys": keys});
    let refusal = site.cluster.http.post(&format!("{}/ctrl/files/move", site.url()), &body).await;
    assert!(refusal.status == 400 && refusal.text.contains("code=true"), "{refusal:?}");
    switch(&mut site, &s3, STORE).await;
    site.steer(0).await;
    assert_eq!(release_of_a_new_key(&site, "a").await, "two");
    go_back_to(&site, first).await;
    assert_eq!(release_of_a_new_key(&site, "b").await, "one");
    put(&site, "three").await;
    assert_eq!(release_of_a_new_key(&site, "c").await, "three");
}

#[tokio::test]
async fn a_backup_brings_back_the_code_of_every_version_after_all_machines_are_lost() {
    let mut site = FilesCluster::start(plan().controllers(1).lease(LEASE).drones(1)).await;
    let (_, first) = put(&site, "one").await;
    put(&site, "two").await;
    let url = format!("file://{}", site.cluster.dir().join("elsewhere").display());
    let said = site.holdfast(&["files", "backup", &url, "--with-controllers"], 0).await;
    assert!(said.contains("0 keys and the code of 1 template"), "{said}");
    site.holdfast(&["files", "verify", &url], 0).await;
    lose_everything_and_restore(&mut site, &url).await;
    assert_eq!(release_of_a_new_key(&site, "a").await, "two");
    go_back_to(&site, first).await;
    assert_eq!(release_of_a_new_key(&site, "b").await, "one");
    put(&site, "three").await;
    assert_eq!(release_of_a_new_key(&site, "c").await, "three");
    site.holdfast(&["files", "backup", &url], 0).await;
}

#[tokio::test]
async fn a_restore_that_undoes_the_deletion_of_a_template_takes_its_code_from_an_earlier_generation() {
    let mut site = FilesCluster::start(plan().controllers(1).lease(LEASE).drones(1)).await;
    put(&site, "one").await;
    let url = format!("file://{}", site.cluster.dir().join("elsewhere").display());
    site.holdfast(&["files", "backup", &url, "--with-controllers"], 0).await;
    site.holdfast(&["templates", "delete", TEMPLATE], 0).await;
    wait_slowly("the code is deleted", LONG, async || {
        let records = site.cluster.client().list_files_and_code().await.unwrap();
        if records.iter().all(|it| it.state == FilesState::Deleted) { Ok(()) } else { Err(records) }
    })
    .await;
    site.holdfast(&["files", "backup", &url], 0).await;

    lose_everything_and_restore(&mut site, &url).await;
    assert_eq!(release_of_a_new_key(&site, "a").await, "one");
    site.holdfast(&["files", "backup", &url], 0).await;
    put(&site, "two").await;
    assert_eq!(release_of_a_new_key(&site, "b").await, "two");
}
