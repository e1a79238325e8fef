//! Every start finds all that the last one wrote, however that one has ended.

use super::image::{IMAGE_UID, Image};
use super::key::{Key, Request};
use super::site::FilesCluster;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesState;
use holdfast_tests::harness::{LONG, seed};
use nix::sys::signal::Signal;
use rand::SeedableRng;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use serde_json::json;
use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;

const TEMPLATE: &str = "app";

/// What happens between two wakes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Between {
    /// The backend ends, and the key starts at home without waiting for the save.
    Home,
    Drain,
    Crash,
    /// The drone is restarted by SIGHUP while the backend runs.
    Reload,
    KillDrone,
    StopDrone,
    Deploy,
}

use Between::{Crash, Deploy, Drain, Home, KillDrone, Reload, StopDrone};

const EACH_BUT_DEPLOY: [Between; 6] = [Drain, Home, Crash, Reload, KillDrone, StopDrone];

/// Few deploys, since each has a trial of many seconds.
fn a_hundred() -> Vec<Between> {
    let mut all: Vec<_> = EACH_BUT_DEPLOY.into_iter().cycle().take(96).chain([Deploy; 4]).collect();
    all.shuffle(&mut StdRng::seed_from_u64(seed()));
    all
}

/// Wakes the key once, and again after each event.
async fn wake_between(site: &mut FilesCluster, key: &mut Key, events: &[Between]) {
    site.templates("put", TEMPLATE, key, 0).await;
    key.template = Some(TEMPLATE);
    let mut at = 0;
    let mut backend = site.wake_at(at, key).await;
    for (number, event) in events.iter().enumerate() {
        match event {
            Home => site.end(&backend.id).await,
            Drain => {
                site.holdfast(&["drones", "drain", &backend.drone, "--deadline", "0s", "--wait"], 0).await;
                assert_eq!(site.files(key).await.state, FilesState::Saved, "after a drain");
            }
            Crash => {
                // It may die before it responds.
                let _ = key.ask(&site.cluster.http, &backend, Request::Crash).await;
                site.cluster.wait_status(&backend.id, BackendStatus::Terminated).await;
            }
            Reload | KillDrone => {
                site.cluster.drones[at].signal(if *event == Reload {
                    Signal::SIGHUP
                } else {
                    Signal::SIGKILL
                });
                site.cluster.drones[at].wait(LONG).await;
                site.restart(at).await;
                assert_eq!(site.wake(key).await.id, backend.id, "the backend is adopted");
                site.end(&backend.id).await;
            }
            StopDrone => {
                site.cluster.drones[at].terminate().await;
                assert_eq!(site.files(key).await.state, FilesState::Saved, "after SIGTERM");
                site.restart(at).await;
            }
            Deploy => {
                key.config["executable"]["env"]["VERSION"] = json!(number.to_string());
                site.templates("deploy", TEMPLATE, key, 0).await;
            }
        }
        if !matches!(event, Home | Deploy) {
            at = (at + 1) % site.cluster.drones.len();
        }
        let next = site.wake_at(at, key).await;
        assert!(next.fencing_token > backend.fencing_token, "{event:?}");
        backend = next;
    }
    site.end(&backend.id).await;
    let head = site.saved(key).await;
    assert_eq!(site.files(key).await.loss, None);
    let mut counts = BTreeMap::<_, usize>::new();
    events.iter().for_each(|event| *counts.entry(event).or_default() += 1);
    let (wakes, rows) = (events.len(), key.rows.len());
    println!(
        "{}: {wakes} of {wakes} wakes found every row, after {counts:?}; {rows} rows, {} bytes",
        key.name, head.bytes
    );
}

async fn sqlite(events: &[Between]) {
    let store = Store::start().await;
    let mut site = FilesCluster::start(store.plan().drones(3)).await;
    wake_between(&mut site, &mut Key::sqlite(), events).await;
}

async fn postgres(events: &[Between]) {
    let store = Store::start().await;
    let mut site = FilesCluster::start(store.plan().public_dir()).await;
    wake_between(&mut site, &mut Key::postgres(), events).await;
}

async fn container(events: &[Between]) {
    let Some(image) = Image::import() else { return };
    let store = Store::start().await;
    let (mut site, mut key) =
        (FilesCluster::start(image.on(store.plan())).await, Key::container(&image.tag()));
    wake_between(&mut site, &mut key, events).await;
    let (backend, found) = site.read(&key).await;
    assert_eq!(found.env["HOLDFAST_FILES_DIR"], "/data");
    let at = site.cluster.drones.iter().position(|drone| drone.label == backend.drone).unwrap();
    assert_eq!(site.copies(at, "copies", &key)[0].join("row-1").metadata().unwrap().uid(), IMAGE_UID);
}

#[tokio::test]
async fn sqlite_finds_every_row_after_each_kind_of_end() {
    sqlite(&EACH_BUT_DEPLOY).await;
}

#[tokio::test]
async fn postgres_finds_every_row_after_a_drain_and_a_crash() {
    postgres(&[Drain, Crash]).await;
}

#[tokio::test]
async fn a_container_that_is_not_root_finds_every_row_in_data() {
    container(&[Drain, KillDrone]).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn sqlite_finds_every_row_in_a_hundred_wakes() {
    sqlite(&a_hundred()).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn postgres_finds_every_row_in_a_hundred_wakes() {
    postgres(&a_hundred()).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn a_container_finds_every_row_in_a_hundred_wakes() {
    container(&a_hundred()).await;
}

#[tokio::test]
async fn a_wake_at_home_asks_nothing_of_the_store_and_a_stopping_drone_waits_for_the_save() {
    let (store, mut site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    let steps = store.gate.steps();
    store.gate.hold_after(0);
    site.wake_at(0, &mut key).await;
    assert_eq!(store.gate.steps(), steps);

    site.cluster.drones[0].signal(Signal::SIGTERM);
    store.gate.wait_holding().await;
    site.wait_state(&key, FilesState::Saving).await;
    assert_eq!(site.drone(0).await.unsaved_files, Some(1));
    assert_eq!(site.cluster.drones[0].ended(), None);
    store.gate.release();
    assert!(site.cluster.drones[0].wait(LONG).await.success());
    assert_eq!(site.files(&key).await.state, FilesState::Saved);
    site.wake_at(1, &mut key).await;
}

#[tokio::test]
async fn a_deploy_keeps_the_writes_of_a_version_that_counts_as_ready_and_names_the_save_from_before_its_trial()
 {
    let (_store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    site.templates("put", TEMPLATE, &key, 0).await;
    key.template = Some(TEMPLATE);
    site.visit(1, &mut key).await;
    site.wake_at(0, &mut key).await;

    key.config["ready"] = json!("none");
    key.script = "rm -f row-1; exit 1".to_owned();
    let said = site.templates("deploy", TEMPLATE, &key, 1).await;
    assert!(said.contains("k stays on the later version") && said.contains("templates retry"), "{said}");
    site.holdfast(&["templates", "retry", TEMPLATE], 0).await;
    let (backend, found) = site.read(&key).await;
    assert_eq!(found.rows, key.rows[1..], "{said}");
    let save = said.split_whitespace().skip_while(|word| *word != "--save").nth(1);
    site.end(&backend.id).await;
    site.saved(&key).await;
    site.holdfast(&["files", "restore", "k", "--save", save.expect(&said)], 0).await;
    site.wake_at(1, &mut key).await;
}
