//! The machine with a key's unsaved files is lost.

use super::key::Key;
use super::site::{FilesCluster, export};
use super::store::Store;
use holdfast_api::files::{FilesState, SaveKind};
use holdfast_api::http::KeyPage;
use holdfast_api::watch::FILES_RESUMED;
use holdfast_tests::harness::LONG;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use tokio::time::timeout;

/// The first event of a key that has gone on from its last save.
async fn resumed_event(site: &FilesCluster, from: u64) -> Value {
    let url = format!("{}/ctrl/keys/watch?files=true&from={from}", site.cluster.url(0));
    let (mut response, mut text) = (site.cluster.http.raw.get(url).send().await.unwrap(), String::new());
    loop {
        let chunk = timeout(LONG, response.chunk()).await.expect(&text).expect(&text).expect(&text);
        text += std::str::from_utf8(&chunk).unwrap();
        let mut events =
            text.lines().filter_map(|line| serde_json::from_str(line.strip_prefix("data: ")?).ok());
        if let Some(event) = events.find(|event: &Value| event["kind"] == FILES_RESUMED) {
            return event;
        }
    }
}

#[tokio::test]
async fn a_key_goes_on_without_a_paused_drone_whose_late_save_changes_nothing() {
    let (store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    let last_save = site.visit(0, &mut key).await;
    let saved_rows = key.rows.clone();
    let backend = site.wake_at(0, &mut key).await;
    store.gate.hold_after(0);
    site.end(&backend.id).await;
    store.gate.wait_holding().await;
    site.cluster.drones[0].signal(Signal::SIGSTOP);
    let unsaved_rows = std::mem::replace(&mut key.rows, saved_rows);

    let from = site.get("keys").await.ok::<KeyPage>().index.unwrap();
    site.steer(1).await;
    let (backend, found) = site.read(&key.with_short_ttl()).await;
    assert_eq!(found.rows, key.rows);
    let event = resumed_event(&site, from).await;
    // On a busy machine the first backend's key may have expired.
    assert!(found.is_resumed() || event["token"] != backend.fencing_token, "{found:?}");
    assert_eq!(event["name"], "k");
    let loss = site.files(&key).await.loss.unwrap();
    assert_eq!((loss.drone.as_str(), loss.resumed_from), ("dr-0", Some(last_save)));
    site.wait_metric("holdfast_files_resumed_total 1").await;

    // The late save arrives while the successor has saved nothing of its own.
    store.gate.release();
    site.cluster.drones[0].signal(Signal::SIGCONT);
    site.wait_set_aside(0, &key, &unsaved_rows).await;
    let archive = site.cluster.dir().join("k.tar");
    assert_eq!(export(&key, &store.s3.url(), &store.s3.variables(), &archive).await, key.rows);

    site.end(&backend.id).await;
    site.saved(&key).await;
    site.steer(0).await;
    let (_, found) = site.read(&key).await;
    assert!(found.rows == key.rows && !found.is_resumed(), "{found:?}");
    site.wait_set_aside(0, &key, &unsaved_rows).await;
    site.cluster.journal.assert_no_overlap();
}

/// Kills `dr-0` while it has one unsaved row of each key.
async fn lose_home(store: &Store, site: &mut FilesCluster, keys: &mut [&mut Key]) {
    let mut backends = Vec::new();
    for key in keys {
        backends.push(site.wake_at(0, key).await);
    }
    store.gate.hold_after(0);
    for backend in backends {
        site.end(&backend.id).await;
    }
    site.cluster.drones[0].kill9();
    store.gate.release();
    site.steer(1).await;
}

#[tokio::test]
async fn a_key_that_waits_starts_once_its_drone_returns_or_is_declared_lost_or_a_save_is_restored() {
    let (store, mut site) = Store::with_site().await;
    let [mut patient, mut restored] = ["patient", "restored"].map(|name| Key::plain(&site.cluster, name));
    for key in [&mut patient, &mut restored] {
        key.config["files"]["on_loss"] = json!("wait");
        site.visit(0, key).await;
    }
    lose_home(&store, &mut site, &mut [&mut patient, &mut restored]).await;
    let refusal = site.wait_unavailable(&patient.with_short_ttl(), "is lost").await;
    assert!(["dr-0", "drones lost", "files restore"].iter().all(|text| refusal.contains(text)), "{refusal}");

    site.holdfast(&["files", "restore", "restored"], 0).await;
    assert_eq!(site.saved(&restored).await.kind, SaveKind::Restore);
    let unsaved_rows = restored.rows.clone();
    restored.rows.pop();
    assert_eq!(site.files(&restored).await.loss.unwrap().drone, "dr-0");
    site.visit(1, &mut restored).await;

    site.restart(0).await;
    site.visit(1, &mut patient).await;
    assert_eq!(site.files(&patient).await.loss, None);
    site.wait_set_aside(0, &restored, &unsaved_rows).await;
    site.visit(0, &mut restored).await;

    lose_home(&store, &mut site, &mut [&mut patient]).await;
    site.wait_unavailable(&patient, "dr-0").await;
    site.holdfast(&["drones", "lost", "dr-0", "--yes"], 0).await;
    site.wait_state(&patient, FilesState::Lost).await;
    patient.rows.pop();
    let (_, found) = site.read(&patient).await;
    assert!(found.rows == patient.rows && found.is_resumed(), "{found:?}");
}
