//! Bits flip in a copy. No reader gets them, and the copy is repaired from the others.

use super::copies::plan;
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use holdfast_tests::harness::{LONG, wait_slowly};
use std::fs::File;
use std::os::unix::fs::FileExt;

/// Flips a bit in each of a key's objects, in place and without a trace in their times.
fn flip_bits(site: &FilesCluster, index: usize, key: &Key) {
    let objects = site.objects(index, key);
    assert!(objects.len() > 1, "a manifest and a pack: {objects:?}");
    for (path, bytes) in objects {
        let file = File::options().read(true).write(true).open(path).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, bytes / 2).unwrap();
        file.write_all_at(&[byte[0] ^ 1], bytes / 2).unwrap();
        file.set_modified(modified).unwrap();
    }
}

/// A key whose only save is in all three copies.
async fn saved_key(site: &FilesCluster, name: &str) -> Key {
    let mut key = Key::large(&site.cluster, name);
    site.visit(0, &mut key).await;
    for index in 0..3 {
        site.wait_rows_in(index, &key).await;
    }
    key
}

#[tokio::test]
async fn the_scrub_finds_flipped_bits_and_repairs_them() {
    let site = FilesCluster::start(plan().drones(1).controller_flag("--files-scrub-every", "2s")).await;
    let key = Box::pin(saved_key(&site, "k")).await;
    flip_bits(&site, 1, &key);
    site.wait_rows_in(1, &key).await;
    wait_slowly("the repairs are counted, and no damage is left", LONG, async || {
        let repaired = site.copy_metric(1, "repaired_objects_total").await;
        let damaged = site.copy_metric(1, "damaged_objects").await;
        if repaired >= 2 && damaged == 0 { Ok(()) } else { Err((repaired, damaged)) }
    })
    .await;
    site.wait_copies(3).await;
}

#[tokio::test]
async fn a_start_through_a_damaged_copy_gets_the_right_files() {
    let site = FilesCluster::start(plan()).await;
    let mut keys = Vec::new();
    for name in ["first", "second", "third"] {
        keys.push(Box::pin(saved_key(&site, name)).await);
    }
    // Each copy has one damaged key, so it does not matter from which controller the drone reads.
    for (index, key) in keys.iter().enumerate() {
        flip_bits(&site, index, key);
    }

    site.steer(1).await;
    for key in &keys {
        let (backend, found) = site.read(key).await;
        assert_eq!((backend.drone.as_str(), &found.rows), ("dr-1", &key.rows));
    }
    let repaired = wait_slowly("a read has led to a repair", LONG, async || {
        for index in 0..3 {
            if site.copy_metric(index, "repaired_objects_total").await > 0 {
                return Ok(index);
            }
        }
        Err(())
    })
    .await;
    site.wait_rows_in(repaired, &keys[repaired]).await;
}
