//! A template's code as its backends see it, in a process and in a container.

use super::exec::{output_of, sleeper, start_backend};
use super::image::Image;
use super::key::Key;
use super::service::plan;
use super::site::FilesCluster;
use holdfast_test_s3::{Fault, S3};
use holdfast_tests::harness::Cluster;
use nix::unistd::Uid;
use serde_json::json;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

const TEMPLATE: &str = "app";
const READ_VERSION: &str = r#"cat "$HOLDFAST_CODE_DIR/version""#;

/// Runs `templates put` or `templates deploy` with code that only its owner can read.
async fn ship(site: &FilesCluster, command: &str, key: &Key, version: &str) {
    let dir = tempfile::tempdir().unwrap();
    for (name, text, mode) in [("version", version, 0o600), ("run", "#!/bin/sh\nexec sleep 600\n", 0o700)] {
        fs::write(dir.path().join(name), text).unwrap();
        fs::set_permissions(dir.path().join(name), Permissions::from_mode(mode)).unwrap();
    }
    let file = site.cluster.dir().join("template.json");
    fs::write(&file, key.spawn_config().to_string()).unwrap();
    let [file, dir] = [file.as_path(), dir.path()].map(|path| path.to_str().unwrap());
    site.holdfast(&["templates", command, TEMPLATE, file, "--code", dir], 0).await;
}

async fn assert_mounted_read_only(site: &FilesCluster) {
    let mounts = output_of(site, "cat /proc/self/mountinfo").await;
    assert!(mounts.contains(" /run/holdfast-code ro,"), "{mounts}");
    assert_eq!(output_of(site, "echo $HOLDFAST_CODE_DIR").await, "/run/holdfast-code");
}

async fn version_at_next_start(site: &FilesCluster, key: &Key) -> String {
    let backend = start_backend(site, key).await;
    let version = output_of(site, READ_VERSION).await;
    site.end(&backend).await;
    version
}

#[tokio::test]
async fn cached_code_is_repaired_and_serves_a_rollback_without_the_store() {
    let s3 = S3::start().await;
    let mut site = FilesCluster::start(plan().files_store(&s3.url(), &s3.variables())).await;
    let mut key = sleeper("", None);
    let user = Uid::effective().is_root().then_some("nobody");
    let executable = json!({"command": ["/run/holdfast-code/run"], "user": user});
    key.config = json!({"executable": executable, "ready": "none"});
    key.template = Some(TEMPLATE);
    ship(&site, "deploy", &key, "one").await;
    let backend = start_backend(&site, &key).await;
    assert_eq!(output_of(&site, "cat version").await, "one");
    if user.is_some() {
        assert_mounted_read_only(&site).await;
    }
    site.end(&backend).await;

    let checkout = fs::read_dir(site.data_dir(0).join("files/code")).unwrap().next().unwrap().unwrap().path();
    fs::remove_file(checkout.join("tree/run")).unwrap();
    fs::write(checkout.join("tree/version"), "damaged").unwrap();
    site.cluster.drones[0].terminate().await;
    site.restart(0).await;
    assert_eq!(version_at_next_start(&site, &key).await, "one");

    ship(&site, "put", &key, "two").await;
    assert_eq!(version_at_next_start(&site, &key).await, "two");

    s3.set_fault(Some(Fault::Down));
    site.holdfast(&["templates", "rollback", TEMPLATE], 0).await;
    assert_eq!(version_at_next_start(&site, &key).await, "one");
}

#[tokio::test]
async fn a_container_keeps_the_code_that_it_was_started_with() {
    let Some(image) = Image::workspace("sh cat sleep") else { return };
    let site = FilesCluster::start(image.on(Cluster::builder().controllers(1).files())).await;
    let mut key = sleeper("", None);
    key.config["executable"] = json!({"image": image.tag(), "pull_policy": "Never"});
    key.template = Some(TEMPLATE);
    ship(&site, "put", &key, "one").await;
    let backend = start_backend(&site, &key).await;
    assert_mounted_read_only(&site).await;

    ship(&site, "put", &key, "two").await;
    assert_eq!(output_of(&site, READ_VERSION).await, "one");
    site.end(&backend).await;
    start_backend(&site, &key).await;
    assert_eq!(output_of(&site, READ_VERSION).await, "two");
}
