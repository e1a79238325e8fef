//! The clusters in `shipped.tar.xz`. The template `shop` has two versions of code, whose file
//! `version` says `1` and `2`. The key `acme` has a file `note` with its name. So had `gone`, which is
//! deleted, and which only a generation of the backup still has. `shop.test` has an installed certificate,
//! and three locks are in the round `r1`.

use super::fixture;
use super::stored::{read_json, start_on, unpack_archive};
use super::stored_built_in::{plan, restore_from_files_backup};
use super::stored_files::export;
use crate::cli::{json, said};
use crate::files::site::{FilesCluster, holdfast, untar};
use crate::members::assert_equal_checksums;
use holdfast_api::code::CODE_NAMESPACE;
use holdfast_tests::harness::{LONG, wait_slowly};
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use tokio::process::Command;

const ARCHIVE: &str = "shipped.tar.xz";

/// The ids and times in one release's archive.
struct Shipped {
    commit: &'static str,
    /// The template's first and second version, and their code.
    versions: [u64; 2],
    code_saves: [&'static str; 2],
    /// A save of `acme` while it ran, which the backup lacks, and its last save.
    acme_saves: [&'static str; 2],
    gone_save: &'static str,
    certified_at_ms: u64,
    round_expires_at_ms: u64,
}

const OF_0_6: Shipped = Shipped {
    commit: "b5cf8d44",
    versions: [21, 24],
    code_saves: ["1-19-1799071009816", "1-22-1799071009901"],
    acme_saves: ["1-25-1799071010122", "1-25-1799071011369"],
    gone_save: "1-31-1799071011491",
    certified_at_ms: 1_799_071_010_000,
    round_expires_at_ms: 1_799_071_617_617,
};

const OF_0_7: Shipped = Shipped {
    commit: "9b460cc2",
    versions: [18, 21],
    code_saves: ["1-16-1799431477388", "1-19-1799431477552"],
    acme_saves: ["1-22-1799431477881", "1-22-1799431478942"],
    gone_save: "1-29-1799431479040",
    certified_at_ms: 1_799_431_478_000,
    round_expires_at_ms: 1_799_432_085_325,
};

fn store_url(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

/// One field of each element of a list.
fn column(rows: &Value, field: &str) -> Value {
    rows.as_array().unwrap().iter().map(|row| row[field].clone()).collect()
}

fn assert_has_only(dir: &Path, file: &str, content: &str) {
    assert_eq!(fs::read_dir(dir).unwrap().count(), 1);
    assert_eq!(fs::read_to_string(dir.join(file)).unwrap(), content);
}

/// Exports the last save of `acme` and both versions of the code from a store alone.
async fn assert_has_key_and_code(release: &Shipped, store: &str) {
    assert_has_only(export("acme", release.acme_saves[1], store).await.path(), "note", "acme");
    let dir = tempfile::tempdir().unwrap();
    for (save, version) in release.code_saves.into_iter().zip(["1", "2"]) {
        let archive = dir.path().join(format!("{version}.tar"));
        let code = ["files", "export", "shop", "--namespace", CODE_NAMESPACE, "--save", save];
        let places = ["--files-store", store, "-o", archive.to_str().unwrap()];
        holdfast(&[&code[..], &places[..]].concat(), &[], 0).await;
        assert_has_only(untar(&archive).await.path(), "version", version);
    }
}

/// Checks the numbers of a backup's generations, newest first, and all that the release has put there.
async fn assert_backup_is_whole(release: &Shipped, backup: &str, generations: &[u64]) {
    assert_eq!(column(&json(&["files", "generations", backup]).await, "number"), json!(generations));
    holdfast(&["files", "verify", backup], &[], 0).await;
    assert_has_key_and_code(release, backup).await;
    assert_has_only(export("gone", release.gone_save, backup).await.path(), "note", "gone");
}

async fn assert_has_records(release: &Shipped, site: &FilesCluster) {
    let history: Value = site.get("templates/shop/versions").await.ok();
    assert_eq!(column(&history["versions"], "version"), json!([release.versions[1], release.versions[0]]));
    let configs = column(&history["versions"], "spawn_config");
    assert_eq!(column(&configs, "code"), json!([release.code_saves[1], release.code_saves[0]]));
    let listed: Value = site.get("certificates").await.ok();
    for (field, value) in [
        ("name", json!("shop.test")),
        ("source", json!("own")),
        ("valid_from", json!(release.certified_at_ms)),
        ("expires_at", json!(release.certified_at_ms + 7_300 * 86_400_000)),
    ] {
        assert_eq!(column(&listed["certificates"], field), json!([value]), "{listed}");
    }
    for (key, state) in [("acme", "saved"), ("gone", "deleted")] {
        let files: Value = site.get(&format!("key/files?name={key}")).await.ok();
        assert_eq!(files["state"], state, "{files}");
    }
}

async fn assert_round_continues(release: &Shipped, site: &FilesCluster, locks: &Value) {
    // They were acquired at different times, and have the deadline of their round.
    let held = json!(site.cluster.keys().await);
    for field in ["name", "token"] {
        assert_eq!(column(&held, field), column(locks, field));
    }
    let deadline_ms = release.round_expires_at_ms;
    assert_eq!(column(&held, "expires_at"), json!([deadline_ms, deadline_ms, deadline_ms]));

    let url = format!("{}/ctrl/key/renew-round", site.url());
    let response: Value = site.cluster.http.post(&url, &json!({"round": "r1", "keys": locks})).await.ok();
    assert_eq!(column(&response["renewed"], "tokens"), json!([column(locks, "token")]), "{response}");
    let renewed = site.cluster.keys().await;
    assert_eq!(renewed.iter().filter(|key| key.expires_at > deadline_ms).count(), 3, "{renewed:?}");
}

/// Starts a proxy whose own certificate is for another name. Its handshake shows that the key was kept too.
async fn assert_serves_certificate(site: &mut FilesCluster, pem: &str) {
    let dir = site.cluster.dir().join("certs");
    holdfast(&["certs", "--dir", dir.to_str().unwrap(), "localhost"], &[], 0).await;
    let (mut proxy, address) = site.cluster.prepare_proxy();
    proxy.set_flag("--tls-cert", dir.join("localhost.pem").to_str().unwrap());
    proxy.set_flag("--tls-key", dir.join("localhost-key.pem").to_str().unwrap());
    proxy.start();
    let address = address.to_string();
    wait_slowly("the proxy serves the installed certificate", LONG, async || {
        let mut openssl = Command::new("openssl");
        openssl.args(["s_client", "-servername", "shop.test", "-connect", &address]);
        let output = openssl.stdin(std::process::Stdio::null()).output().await.unwrap();
        if output.status.success() && said(&output).contains(pem) { Ok(()) } else { Err(said(&output)) }
    })
    .await;
}

/// The key's note and the version of its code, as its backend sees them.
async fn note_and_version(site: &FilesCluster, key: &str) -> String {
    let script = r#"echo "$(cat note) $(cat "$HOLDFAST_CODE_DIR/version")""#;
    let output =
        site.holdfast(&["keys", "exec", key, "--template", "shop", "--", "sh", "-c", script], 0).await;
    output.trim().to_owned()
}

#[tokio::test]
async fn each_copy_and_the_generations_of_b5cf8d44_export_their_keys_and_code() {
    assert_exports(&OF_0_6).await;
}

#[tokio::test]
async fn each_copy_and_the_generations_of_9b460cc2_export_their_keys_and_code() {
    assert_exports(&OF_0_7).await;
}

async fn assert_exports(release: &Shipped) {
    let parent = tempfile::tempdir().unwrap();
    let stored = unpack_archive(&fixture(release.commit, ARCHIVE), parent.path());
    for dir in ["files1", "files2", "files3"] {
        let store = store_url(&stored.join(dir));
        assert_has_key_and_code(release, &store).await;
        assert_has_only(export("acme", release.acme_saves[0], &store).await.path(), "note", "acme");
    }
    assert_backup_is_whole(release, &store_url(&stored.join("files-backup")), &[2, 1]).await;
}

#[tokio::test]
async fn the_code_certificate_round_and_generations_of_b5cf8d44_continue() {
    assert_continues(&OF_0_6).await;
}

#[tokio::test]
async fn the_code_certificate_round_and_generations_of_9b460cc2_continue() {
    assert_continues(&OF_0_7).await;
}

async fn assert_continues(release: &Shipped) {
    let shipped = read_json(&fixture(release.commit, "shipped.json"));
    let mut site =
        FilesCluster { cluster: start_on(release.commit, ARCHIVE, &shipped["peer"], plan().drones(1)).await };
    site.wait_copies(3).await;
    site.cluster.wait_drone(0).await;
    assert_has_records(release, &site).await;
    assert_round_continues(release, &site, &shipped["locks"]).await;
    assert_serves_certificate(&mut site, shipped["certificate"].as_str().unwrap()).await;
    let reported: Value = site.get("files/backups").await.ok();
    assert_eq!(column(&reported["backups"], "keep_ms"), json!([3650 * 86_400_000_u64]), "{reported}");

    assert_eq!(note_and_version(&site, "acme").await, "acme 2");
    site.holdfast(&["templates", "rollback", "shop", "--yes"], 0).await;
    let backup = store_url(&site.cluster.dir().join("stored/files-backup"));
    site.holdfast(&["files", "restore", "gone", "--from", &backup], 0).await;
    assert_eq!(note_and_version(&site, "gone").await, "gone 1");

    site.holdfast(&["files", "backup", &backup, "--with-controllers"], 0).await;
    assert_backup_is_whole(release, &backup, &[3, 2, 1]).await;
    assert_equal_checksums(&site.cluster).await;
}

#[tokio::test]
async fn the_code_and_certificate_of_b5cf8d44_are_restored_from_its_files_backup_alone() {
    assert_restores(&OF_0_6).await;
}

#[tokio::test]
async fn the_code_and_certificate_of_9b460cc2_are_restored_from_its_files_backup_alone() {
    assert_restores(&OF_0_7).await;
}

async fn assert_restores(release: &Shipped) {
    let site = restore_from_files_backup(release.commit, ARCHIVE).await;
    assert_has_records(release, &site).await;
    assert_has_key_and_code(release, &site.copy_url(0)).await;
}
