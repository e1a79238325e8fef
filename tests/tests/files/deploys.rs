//! A key's version and its files move together. A bad version harms the files of no key if it never becomes
//! ready, and otherwise those of one.

use super::database::Engine;
use super::key::{Key, saved_at_the_end};
use super::service::{Service, Setup, plan};
use super::site::{FilesCluster, export, untar};
use super::store::Store;
use crate::cli::cluster_status;
use holdfast_api::files::SaveKind;
use holdfast_api::template_versions::{TemplateVersionState, TrialRequest};
use holdfast_api::{KeyConfig, TerminationKind};
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{LONG, wait_slowly};
use serde_json::json;
use std::time::Duration;

const TEMPLATE: &str = "app";
const RUINS_THE_DATABASE: &str = "rm -f rows.db*; touch migrated; exit 1";

/// The key `a` with a version that refuses migrated files. Each key of its template takes a lock of its own.
fn old_version(site: &FilesCluster) -> Key {
    let mut key = named(&Key::plain(&site.cluster, ""), "a");
    key.script = "[ ! -e migrated ] || exit 1".to_owned();
    key
}

fn named(key: &Key, name: &str) -> Key {
    let mut key = key.clone();
    key.name = name.to_owned();
    key
}

async fn versions<const N: usize>(site: &FilesCluster, keys: [&str; N]) -> [u64; N] {
    let mut versions = [0; N];
    for (version, key) in versions.iter_mut().zip(keys) {
        *version = site.cluster.client().get_key(key, "").await.unwrap().template_version.unwrap();
    }
    versions
}

/// A kept key with rows that only its backend's final save will have. That save takes longer than the leader
/// needs to restart it.
async fn service_with_unsaved_rows() -> Service {
    let service =
        Setup::new(plan().drones(2), Engine::SqliteWal).await.files(saved_at_the_end()).start().await;
    service.site.holdfast(&["keys", "keep", "k", "--template", TEMPLATE], 0).await;
    service.visitor.write().await;
    service.s3.set_fault(Some(Fault::Slow(Duration::from_millis(200))));
    service
}

#[tokio::test]
async fn a_version_that_never_becomes_ready_costs_a_busy_key_no_write() {
    let mut service = service_with_unsaved_rows().await;
    let writers = service.visitor.writers(2);
    service.key.script = RUINS_THE_DATABASE.to_owned();
    let said = service.site.templates("deploy", TEMPLATE, &service.key, 1).await;
    service.visitor.wait_acks(5).await;
    writers.finish().await;
    service.visitor.read_all().await;
    assert!(said.contains("k is back on version"), "{said}");
    assert_eq!(said.matches("The files of k are restored").count(), 1, "{said}");
    assert_eq!(service.site.files(&service.key).await.loss, None);

    service.s3.set_fault(None);
    let history = service.site.cluster.client().files_history("k", "").await.unwrap();
    let restore = history.iter().position(|save| save.kind == SaveKind::Restore).unwrap();
    assert!(service.unpack(&history[restore + 1]).await.path().join("migrated").exists());
    service.site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn the_cluster_restores_the_files_without_the_command_that_began_the_trial() {
    let mut service = service_with_unsaved_rows().await;
    service.key.script = RUINS_THE_DATABASE.to_owned();
    let client = service.site.cluster.client();
    let key = KeyConfig { name: "k".to_owned(), ..KeyConfig::default() };
    let request = TrialRequest::new(service.key.spawn_config()).with_key(key);
    let version = client.start_trial(TEMPLATE, &request).await.unwrap().version;
    client.terminate(&service.backend().await, TerminationKind::Soft).await.unwrap();
    wait_slowly("the version has failed", LONG, async || {
        let state = client.template_versions(TEMPLATE).await.unwrap().get(version).unwrap().state;
        if state == TemplateVersionState::Failed { Ok(()) } else { Err(state) }
    })
    .await;
    service.visitor.read_all().await;
    let note = format!("version {version} of template {TEMPLATE} has failed its trial: exit code 1");
    service.site.wait_reported(&note).await;
}

#[tokio::test]
async fn no_version_is_tried_on_files_that_cannot_be_saved() {
    let mut service = service_with_unsaved_rows().await;
    service.s3.set_fault(Some(Fault::Down));
    service.key.script = RUINS_THE_DATABASE.to_owned();
    let said = service.site.templates("deploy", TEMPLATE, &service.key, 1).await;
    service.visitor.read_all().await;
    assert!(said.contains("those of k cannot be saved"), "{said}");
}

#[tokio::test]
async fn a_healthy_key_that_fails_after_its_trial_ends_the_deploy() {
    let (_store, site) = Store::with_site().await;
    let mut version = old_version(&site);
    site.templates("put", TEMPLATE, &version, 0).await;
    version.template = Some(TEMPLATE);
    let mut other = named(&version, "b");
    site.wake(&mut version).await;
    let before = site.wake(&mut other).await;

    // It counts as ready from its start, so its writes stay.
    version.config["ready"] = json!("none");
    version.script = "touch migrated; exit 1".to_owned();
    let said = site.templates("deploy", TEMPLATE, &version, 1).await;
    assert_eq!(site.cluster.key("b").await.map(|held| held.token), Some(before.fencing_token), "{said}");
    assert!(said.contains("no other key got the new one"), "{said}");

    let advised = said.lines().rev().find_map(|line| line.strip_prefix("  holdfast ")).expect(&said);
    site.holdfast(&Vec::from_iter(advised.split(' ')), 0).await;
    site.wake(&mut version).await;
}

#[tokio::test]
async fn a_migration_that_fails_for_one_customer_leaves_that_one_on_its_version_and_its_files() {
    let (store, site) = Store::with_site().await;
    let mut version = old_version(&site);
    site.templates("put", TEMPLATE, &version, 0).await;
    version.template = Some(TEMPLATE);
    for name in ["a", "b", "c"] {
        site.wake(&mut named(&version, name)).await;
    }
    let client = site.cluster.client();
    let old = client.template(TEMPLATE).await.unwrap().version;

    // A start that did not wait would abort the old backend's final save.
    store.s3.set_fault(Some(Fault::Slow(Duration::from_millis(200))));
    version.script = r#"touch migrated; [ "$SESSION_BACKEND_KEY" != b ] || [ "$MENDED" ] || { echo duplicate row; exit 1; }"#.to_owned();
    version.config["key_env"] = json!(["MENDED"]);
    let said = site.templates("deploy", TEMPLATE, &version, 1).await;
    store.s3.set_fault(None);
    let new = client.template(TEMPLATE).await.unwrap().version;
    assert_eq!(versions(&site, ["a", "b", "c"]).await, [new, old, new], "{said}");
    let pinned = format!("stays on version {old}, because version {new} fails");
    assert!(said.contains(&format!("b {pinned}")) && said.contains("| duplicate row"), "{said}");
    let counts = "apart from the trial, 1 backend restarted with it, and 1 with its previous version";
    assert!(said.contains(counts), "{said}");
    assert!(said.contains("Once the cause is fixed, `holdfast templates retry "), "{said}");
    let status = cluster_status(&site.url()).await;
    assert!(status.contains(&pinned), "{status}");
    let saves = site.holdfast(&["files", "history", "b"], 0).await;
    assert!(saves.contains(&format!("{new} (never ready)")), "{saves}");

    site.holdfast(&["keys", "env", "b", "MENDED=1"], 0).await;
    site.holdfast(&["templates", "retry", TEMPLATE], 0).await;
    assert_eq!(versions(&site, ["b"]).await, [new]);
}

#[tokio::test]
async fn a_deploy_that_goes_back_leaves_the_customers_that_it_has_migrated_on_their_version() {
    let (_store, site) = Store::with_site().await;
    let mut version = old_version(&site);
    site.templates("put", TEMPLATE, &version, 0).await;
    version.template = Some(TEMPLATE);
    for name in ["a", "b", "c", "d"] {
        site.wake(&mut named(&version, name)).await;
    }
    let last = site.cluster.key("d").await.unwrap().token;

    version.script = r#"touch migrated; [ "$SESSION_BACKEND_KEY" = a ] || exit 1"#.to_owned();
    let said = site.templates("deploy", TEMPLATE, &version, 1).await;
    assert_eq!(site.cluster.key("d").await.map(|held| held.token), Some(last), "{said}");
    let [new] = versions(&site, ["a"]).await;
    assert!(
        said.contains("It is rolled back") && said.contains(&format!("a stays on the later version {new}")),
        "{said}"
    );
    site.holdfast(&["keys", "restart", "a"], 0).await;
    assert_eq!(versions(&site, ["a"]).await, [new]);

    // The earlier version refuses its files, so even an operator's attempt leaves it running.
    let said = site.holdfast(&["templates", "retry", TEMPLATE, "--key", "a"], 1).await;
    assert!(
        said.contains(&format!("The files of a belong to version {new}. The newest save of version")),
        "{said}"
    );
    assert_eq!(versions(&site, ["a"]).await, [new]);
}

#[tokio::test]
async fn the_last_save_before_a_migration_can_be_restored_after_many_more_starts() {
    let (_store, site) = Store::with_site().await;
    let mut key = old_version(&site);
    site.templates("put", TEMPLATE, &key, 0).await;
    key.template = Some(TEMPLATE);
    let last = site.visit(0, &mut key).await.id;
    let rows = key.rows.clone();

    key.script = "date +%N > migrated".to_owned();
    site.templates("put", TEMPLATE, &key, 0).await;
    for _ in 0..12 {
        site.visit(0, &mut key).await;
    }
    site.holdfast(&["templates", "rollback", TEMPLATE], 0).await;
    site.holdfast(&["files", "restore", "a", "--save", &last.to_string()], 0).await;
    key.rows = rows;
    site.wake(&mut key).await;
    let current = site.cluster.client().template(TEMPLATE).await.unwrap().version;
    assert_eq!(versions(&site, ["a"]).await, [current]);
}

#[tokio::test]
async fn a_backend_that_was_saved_during_its_migration_is_saved_again_before_it_is_ready() {
    let (store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    key.config["files"] = json!({"save": "interval", "every_seconds": 4});
    key.script = "touch half; sleep 5; rm half".to_owned();
    site.read(&key).await;

    let archive = site.cluster.dir().join("save.tar");
    export(&key, &store.s3.url(), &store.s3.variables(), &archive).await;
    assert!(!untar(&archive).await.path().join("half").exists());
}

#[tokio::test]
async fn a_kept_key_gets_a_released_version_only_after_its_final_save() {
    let mut service = service_with_unsaved_rows().await;
    service.key.script = "touch migrated".to_owned();
    service.site.templates("put", TEMPLATE, &service.key, 0).await;
    let client = service.site.cluster.client();
    let old = service.site.cluster.key("k").await.unwrap().token;
    service.s3.set_fault(Some(Fault::HoldPuts));
    // The wait is longer than the timeout of both starts, and does not count towards it.
    tokio::join!(service.site.holdfast(&["keys", "restart", "k", "--timeout", "5s"], 0), async {
        tokio::time::sleep(Duration::from_secs(12)).await;
        service.s3.set_fault(None);
    });

    let history = client.files_history("k", "").await.unwrap();
    let last = history.iter().find(|save| save.id.generation.token == old);
    assert_eq!(last.map(|save| save.kind), Some(SaveKind::End), "{history:?}");
}

#[tokio::test]
async fn a_version_that_crashes_seconds_after_it_is_ready_reaches_no_further_key() {
    let (_store, site) = Store::with_site().await;
    let mut version = old_version(&site);
    site.templates("put", TEMPLATE, &version, 0).await;
    version.template = Some(TEMPLATE);
    for name in ["a", "b", "c"] {
        site.wake(&mut named(&version, name)).await;
    }
    let last = site.cluster.key("c").await.unwrap().token;

    version.script = r#"[ "$SESSION_BACKEND_KEY" = a ] || { (sleep 3; kill -9 $$) & }"#.to_owned();
    let said = site.templates("deploy", TEMPLATE, &version, 1).await;
    assert_eq!(site.cluster.key("c").await.map(|held| held.token), Some(last), "{said}");
}
