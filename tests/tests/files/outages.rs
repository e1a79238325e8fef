//! The store or a drone's disk fails. Nothing is lost, and everything heals without an operator.

use super::key::{Key, SHORT_TTL_MS};
use super::store::Store;
use holdfast_api::files::FilesState;
use holdfast_test_s3::Fault;
use holdfast_tests::harness::{Disk, LONG, lacks_root, wait_slowly};
use serde_json::Value;
use std::time::{Duration, Instant};

/// With this fault no drone can write to the store, and none can read unless `can_read`.
async fn outlast(fault: Fault, can_read: bool) {
    let (store, site) = Store::with_site().await;
    let [mut running, mut asleep, mut moving] =
        ["running", "asleep", "moving"].map(|name| Key::plain(&site.cluster, name));
    for key in [&mut running, &mut asleep, &mut moving] {
        site.visit(0, key).await;
    }
    let backend = site.wake(&mut running).await;

    let url = store.s3.url();
    store.s3.set_fault(Some(fault));
    assert_eq!(site.wake(&mut running).await.id, backend.id);
    site.wake(&mut asleep).await;
    site.end(&backend.id).await;
    let problem = site.wait_state(&running, FilesState::Unsaved).await.problem;
    assert!(problem.as_ref().is_some_and(|problem| problem.contains(&url)), "{problem:?}");
    site.wait_metric("holdfast_files_unsaved 1").await;
    let backend = site.wake(&mut running).await;
    site.end(&backend.id).await;

    site.steer(1).await;
    let drained_at = Instant::now();
    if can_read {
        site.wake(&mut moving).await;
    } else {
        let message = site.failed_start(&moving).await;
        assert!(message.contains(&url), "{message}");
    }
    // The home has not saved for longer than the ttl, but a drone that cannot save either must not go on without it.
    let ttl = Duration::from_millis(SHORT_TTL_MS);
    wait_slowly("the ttl has passed", LONG, async || (drained_at.elapsed() > ttl).then_some(()).ok_or(()))
        .await;
    let message = site.failed_start(&running.with_short_ttl()).await;
    assert!(message.contains(&url), "{message}");
    let drain: Value =
        serde_json::from_str(&site.holdfast(&["--json", "drones", "drain", "dr-0"], 0).await).unwrap();
    assert_eq!(drain["remaining"], 2, "a backend, and a key that is not saved");

    store.s3.set_fault(None);
    site.wake_at(1, &mut running).await;
    assert_eq!(site.files(&running).await.loss, None);
    site.wake_at(1, &mut moving).await;
    site.wait_metric("holdfast_files_unsaved 0").await;
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn nothing_is_lost_while_the_store_is_down() {
    outlast(Fault::Down, false).await;
}

#[tokio::test]
async fn nothing_is_lost_while_the_store_is_full() {
    outlast(Fault::Full, true).await;
}

#[tokio::test]
async fn a_start_waits_for_a_slow_store() {
    let (store, site) = Store::with_site().await;
    let mut key = Key::plain(&site.cluster, "k");
    store.s3.set_fault(Some(Fault::Slow(Duration::from_millis(400))));
    // Each start comes while the last backend's files are being saved.
    for drone in [0, 0, 1] {
        let backend = site.wake_at(drone, &mut key).await;
        site.end(&backend.id).await;
    }
    assert_eq!(site.files(&key).await.loss, None);
}

#[derive(Debug, Clone, Copy)]
enum Damage {
    LargestIsMissing,
    LargestIsCorrupt,
    AllAreMissing,
}

#[tokio::test]
async fn a_missing_or_corrupt_object_fails_the_start_and_is_healed_from_the_homes_copy() {
    let (store, site) = Store::with_site().await;
    let mut keys = Vec::new();
    for damage in [Damage::LargestIsMissing, Damage::LargestIsCorrupt, Damage::AllAreMissing] {
        let mut key = Key::large(&site.cluster, &format!("{damage:?}"));
        let before = store.s3.objects().await;
        let damaged = site.visit(0, &mut key).await;
        let mut objects = store.s3.objects().await;
        objects.retain(|(name, _)| before.iter().all(|(old, _)| old != name));
        let (largest, _) = objects.iter().max_by_key(|(_, bytes)| bytes).unwrap();
        match damage {
            Damage::LargestIsMissing => store.s3.delete(largest).await,
            Damage::LargestIsCorrupt => {
                let mut content = store.s3.get(largest).await;
                let middle = content.len() / 2;
                content[middle] ^= 1;
                store.s3.put(largest, content).await;
            }
            Damage::AllAreMissing => {
                for (name, _) in &objects {
                    store.s3.delete(name).await;
                }
            }
        }
        keys.push((key, damaged));
    }

    site.steer(1).await;
    for (key, _) in &keys {
        let message = site.failed_start(key).await;
        assert!(["missing", "corrupt", "damaged"].iter().any(|word| message.contains(word)), "{message}");
    }
    for (key, damaged) in &mut keys {
        wait_slowly("the home has saved its copy again", LONG, async || {
            let head = site.saved(key).await;
            if head.id > damaged.id { Ok(()) } else { Err(head) }
        })
        .await;
        site.wake_at(1, key).await;
    }
}

#[tokio::test]
async fn a_drone_with_a_full_disk_saves_its_keys_and_starts_none_without_its_files() {
    if lacks_root() {
        return;
    }
    let (_store, mut site) = Store::with_site().await;
    site.cluster.drones[0].terminate().await;
    let disk = Disk::mount(&site.data_dir(0), 64).unwrap();
    site.restart(0).await;
    let (mut running, mut moving) =
        (Key::plain(&site.cluster, "running"), Key::large(&site.cluster, "moving"));
    site.visit(1, &mut moving).await;
    let backend = site.wake_at(0, &mut running).await;

    disk.fill().unwrap();
    std::fs::write(site.data_dir(0).join("rest"), vec![1; 1 << 20]).unwrap_err();
    let (same, found) = site.read(&running).await;
    assert_eq!((&same.id, &found.rows), (&backend.id, &running.rows));
    let message = site.failed_start(&moving).await;
    assert!(message.contains("space") || message.contains("disk"), "{message}");
    site.end(&backend.id).await;
    site.visit(1, &mut running).await;

    disk.free().unwrap();
    site.visit(0, &mut moving).await;
    site.visit(0, &mut running).await;
    assert_eq!(site.files(&running).await.loss, None);
}
