//! A controller returns, and catches up with what has happened to the files meanwhile.

use super::copies::plan;
use crate::cli::{holdfast, said};
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use holdfast_tests::harness::{LONG, wait_slowly};

const AWAY: usize = 2;
/// The record of a deletion takes less, and one row more.
const DELETED_BYTES_MAX: u64 = 10_000;

fn count_objects(site: &FilesCluster, index: usize, keys: &[Key]) -> u64 {
    keys.iter().map(|key| site.objects(index, key).len() as u64).sum()
}

/// It takes a drone, whose session may have been at the controller that has just stopped.
async fn delete(site: &FilesCluster, key: &Key) {
    wait_slowly("the files are deleted", LONG, async || {
        let output = holdfast(&["--controller", &site.url(), "files", "delete", &key.name, "--yes"]).await;
        if output.status.success() { Ok(()) } else { Err(said(&output)) }
    })
    .await;
}

async fn wait_data_gone(site: &FilesCluster, index: usize, key: &Key) {
    wait_slowly(&format!("the copy {index} has no data of {}", key.name), LONG, async || {
        let objects = site.objects(index, key);
        if objects.values().sum::<u64>() < DELETED_BYTES_MAX { Ok(()) } else { Err(objects) }
    })
    .await;
}

#[tokio::test]
async fn a_key_that_is_deleted_while_a_controller_is_away_is_gone_there_after_its_return() {
    let mut site = FilesCluster::start(plan()).await;
    let [mut deleted, mut kept] = ["deleted", "kept"].map(|name| Key::plain(&site.cluster, name));
    for key in [&mut deleted, &mut kept] {
        site.visit(0, key).await;
        site.wait_rows_in(AWAY, key).await;
    }
    assert!(site.objects(AWAY, &deleted).values().sum::<u64>() > DELETED_BYTES_MAX);
    site.cluster.controllers[AWAY].terminate().await;
    delete(&site, &deleted).await;
    wait_data_gone(&site, 0, &deleted).await;

    site.cluster.restart_controller(AWAY);
    for index in [AWAY, 0, 1] {
        wait_data_gone(&site, index, &deleted).await;
    }
    site.assert_rows_in(AWAY, &kept).await;

    // A part of an upload that was in progress at the deletion.
    let late = format!("{:020}-{:020}-{:020}.1", 1, 1, 1);
    let url = format!("{}/ctrl/files/object?namespace=&name=deleted&object={late}", site.cluster.url(0));
    let put = site.cluster.http.raw.put(&url).header("content-type", "application/octet-stream");
    put.body(vec![0; DELETED_BYTES_MAX as usize]).send().await.unwrap().error_for_status().unwrap();
    for index in [0, 1, AWAY] {
        wait_data_gone(&site, index, &deleted).await;
    }
    deleted.rows.clear();
    site.visit(1, &mut deleted).await;
    site.wait_rows_in(AWAY, &deleted).await;
}

#[tokio::test]
async fn deleted_data_also_goes_if_the_key_is_used_again_before_the_controller_returns() {
    let mut site = FilesCluster::start(plan().drones(1)).await;
    let mut key = Key::plain(&site.cluster, "k");
    site.visit(0, &mut key).await;
    site.wait_rows_in(AWAY, &key).await;
    let deleted = site.objects(AWAY, &key);
    site.cluster.controllers[AWAY].terminate().await;
    delete(&site, &key).await;
    key.rows.clear();
    site.visit(0, &mut key).await;

    site.cluster.restart_controller(AWAY);
    wait_slowly("the deleted data is gone", LONG, async || {
        deleted.keys().find(|path| path.exists()).map_or(Ok(()), Err)
    })
    .await;
    site.wait_rows_in(AWAY, &key).await;
}

#[tokio::test]
async fn a_restart_that_has_missed_ten_saves_fetches_only_their_objects() {
    let mut site = FilesCluster::start(plan().drones(1)).await;
    let mut keys: Vec<_> = (0..15).map(|number| Key::plain(&site.cluster, &format!("k{number}"))).collect();
    for key in &mut keys {
        site.visit(0, key).await;
    }
    site.wait_copies(3).await;
    site.cluster.controllers[AWAY].terminate().await;
    for key in &mut keys[..10] {
        site.visit(0, key).await;
    }
    let missed = count_objects(&site, 0, &keys) - count_objects(&site, AWAY, &keys);

    site.cluster.restart_controller(AWAY);
    for key in &keys {
        site.wait_rows_in(AWAY, key).await;
    }
    site.wait_copies(3).await;
    let fetched = site.copy_metric(AWAY, "fetched_objects_total").await;
    assert!((10..=missed).contains(&fetched), "it has fetched {fetched} objects, and had missed {missed}");
}
