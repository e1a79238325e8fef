//! A drone is killed, or loses its power, at each step of a download and of a save.

use super::key::{Key, LARGE_BYTES};
use super::site::FilesCluster;
use super::store::Store;
use holdfast_api::BackendStatus;
use holdfast_api::files::FilesState;
use holdfast_tests::harness::{FileSystem, LONG, PowerCut, lacks_machines, wait_until};
use nix::sys::signal::Signal;
use std::time::Duration;

/// A download or a save of a few rows has fewer steps.
const STEPS_MAX: u64 = 40;
/// Time for a drone to send the log entry that follows its last response from the store. Nothing shows when it has, and what the
/// tests assert holds either way.
const TO_PROPOSE: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    Kill,
    /// The power fails just after a commit of the journal, which keeps the names of files and loses their
    /// data.
    PowerOff(FileSystem),
}

/// Where the drone is stopped.
#[derive(Debug, Clone, Copy)]
struct CrashPoint {
    /// How many requests and responses pass before.
    after: u64,
    /// The rest passes too, but the controller does not respond.
    is_in_log: bool,
}

/// A cluster whose drones can have this outage, unless the test is skipped.
async fn site_for(outage: Outage) -> Option<(Store, FilesCluster)> {
    let Outage::PowerOff(file_system) = outage else { return Some(Store::with_site().await) };
    if lacks_machines() {
        return None;
    }
    let store = Store::start().await;
    let site = FilesCluster::start(store.plan().drone_machines(file_system)).await;
    Some((store, site))
}

/// Strikes `dr-0`, and starts it again.
async fn strike(store: &Store, site: &mut FilesCluster, outage: Outage, step: CrashPoint) {
    if step.is_in_log {
        site.cluster.controllers[0].signal(Signal::SIGSTOP);
        store.gate.release();
        tokio::time::sleep(TO_PROPOSE).await;
    }
    match outage {
        Outage::Kill => site.cluster.drones[0].kill9(),
        Outage::PowerOff(_) => site.cluster.drones[0].power_off(PowerCut::AfterCommit),
    }
    site.cluster.controllers[0].signal(Signal::SIGCONT);
    store.gate.release();
    site.restart(0).await;
}

/// Runs `attempt`, which says whether the drone got as far as that step, until it was struck after its last one and in the log.
async fn at_every_step(mut attempt: impl AsyncFnMut(CrashPoint) -> bool) {
    let mut after = 0;
    while attempt(CrashPoint { after, is_in_log: false }).await {
        after += 1;
        assert!(after < STEPS_MAX, "the steps do not end");
    }
    assert!(after >= 2, "the store was not used");
    attempt(CrashPoint { after: after - 1, is_in_log: true }).await;
}

async fn strike_downloads(outage: Outage) {
    let Some((store, mut site)) = site_for(outage).await else { return };
    let mut key = Key::large(&site.cluster, "k");
    // From now on dr-0 always has an outdated copy.
    site.visit(0, &mut key).await;
    at_every_step(async |step| {
        println!("{outage:?} at {step:?}");
        // Each attempt has as many objects to download as the last.
        key.rows.clear();
        key.script = "rm -f row-*".to_owned();
        site.visit(1, &mut key).await;
        key.script.clear();

        site.steer(0).await;
        store.gate.hold_after(step.after);
        let id = site.connect(&key).await;
        let is_held = wait_until("the download is held or done", LONG, async || {
            let backend = site.cluster.client().get_backend(&id).await.unwrap().unwrap();
            match store.gate.is_holding() {
                false if backend.status < BackendStatus::Ready => Err(backend),
                is_held => Ok(is_held),
            }
        })
        .await;
        if is_held {
            strike(&store, &mut site, outage, step).await;
            // The start may fail, but its program must not see other files.
            site.outcome(&id).await;
        }
        store.gate.release();
        site.visit(0, &mut key).await;
        is_held
    })
    .await;
    site.cluster.journal.assert_no_overlap();
}

async fn strike_saves(outage: Outage) {
    let Some((store, mut site)) = site_for(outage).await else { return };
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(1, &mut key).await;
    at_every_step(async |step| {
        println!("{outage:?} at {step:?}");
        let saved_rows = key.rows.clone();
        key.script = format!("head -c {LARGE_BYTES} /dev/urandom >ballast");
        let backend = site.wake_at(0, &mut key).await;
        key.script.clear();
        store.gate.hold_after(step.after);
        site.end(&backend.id).await;
        let is_held = wait_until("the save is held or done", LONG, async || {
            let files = site.files(&key).await;
            match store.gate.is_holding() {
                false if files.state != FilesState::Saved => Err(files),
                is_held => Ok(is_held),
            }
        })
        .await;
        strike(&store, &mut site, outage, CrashPoint { is_in_log: step.is_in_log && is_held, ..step }).await;

        site.steer(1).await;
        let (backend, found) = site.read(&key).await;
        if found.is_resumed() {
            assert_ne!(outage, Outage::Kill, "a kill loses nothing");
            site.wait_set_aside(0, &key, &key.rows).await;
            key.rows = saved_rows;
        }
        assert_eq!(found.rows, key.rows);
        site.end(&backend.id).await;
        site.saved(&key).await;
        is_held
    })
    .await;
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_kill_at_any_step_of_a_download_leaves_no_torn_or_stale_copy() {
    strike_downloads(Outage::Kill).await;
}

#[tokio::test]
async fn a_power_off_at_any_step_of_a_download_leaves_no_torn_or_stale_copy() {
    strike_downloads(Outage::PowerOff(FileSystem::Ext4)).await;
}

#[tokio::test]
async fn a_kill_at_any_step_of_a_save_loses_nothing() {
    strike_saves(Outage::Kill).await;
}

#[tokio::test]
async fn after_a_power_off_at_any_step_of_a_save_on_ext4_a_start_finds_everything_or_is_told() {
    strike_saves(Outage::PowerOff(FileSystem::Ext4)).await;
}

#[tokio::test]
async fn after_a_power_off_at_any_step_of_a_save_on_xfs_a_start_finds_everything_or_is_told() {
    strike_saves(Outage::PowerOff(FileSystem::Xfs)).await;
}
