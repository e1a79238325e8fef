//! A small save of a running backend travels with its commit on the drone's socket.

use super::copies::plan;
use crate::files::key::Key;
use crate::files::site::{FilesCluster, rows_in};
use holdfast_tests::harness::{LONG, lacks_machines, wait_slowly};
use serde_json::json;

/// Saves its small rows once a second.
fn small_key(site: &FilesCluster) -> Key {
    let mut key = Key::plain(&site.cluster, "k");
    key.config["executable"]["env"]["ROW_BYTES"] = json!("200");
    key.config["files"] = json!({"save": "interval", "every_seconds": 1});
    key
}

/// The HTTP requests that all controllers have answered for drones.
async fn drone_requests(site: &FilesCluster) -> u64 {
    let mut count = 0;
    for index in 0..site.cluster.controllers.len() {
        let page = site.cluster.metrics(index).await;
        let lines = page.lines().filter(|line| line.starts_with("holdfast_requests_total{role=\"drone\""));
        count += lines.map(|line| line.rsplit_once(' ').unwrap().1.parse::<u64>().unwrap()).sum::<u64>();
    }
    count
}

/// Waits until the copy at `index` alone has all rows of the key.
async fn wait_saved(site: &FilesCluster, index: usize, key: &Key) {
    wait_slowly("the rows are saved", LONG, async || {
        let head = site.files(key).await.head.ok_or("there is no save")?;
        let rows = rows_in(site.unpack(&site.copy_url(index), key, head.id).await?.path());
        if rows == key.rows { Ok::<_, String>(()) } else { Err(format!("{rows:?}")) }
    })
    .await;
}

#[tokio::test]
async fn a_small_save_reaches_every_copy_without_an_http_request() {
    let site = FilesCluster::start(plan().drones(1).tokens()).await;
    let mut key = small_key(&site);
    // A drone also makes requests of its own now and then, and uploads a save for which the copies are slow.
    wait_slowly("a save without a request", 2 * LONG, async || {
        let before = drone_requests(&site).await;
        Box::pin(site.wake(&mut key)).await;
        Box::pin(wait_saved(&site, 0, &key)).await;
        let after = drone_requests(&site).await;
        if before > 0 && after == before { Ok(()) } else { Err((before, after)) }
    })
    .await;
    for index in 1..3 {
        wait_saved(&site, index, &key).await;
    }
}

#[tokio::test]
async fn a_small_save_that_the_copies_refuse_is_reported_and_succeeds_later() {
    if lacks_machines() {
        return;
    }
    let site = FilesCluster::start(plan().controllers(1).drones(1).built_in_files_on_own_disks()).await;
    let mut key = small_key(&site);
    site.wake(&mut key).await;
    wait_saved(&site, 0, &key).await;

    let machine = site.cluster.controllers[0].machine();
    machine.fill_disk();
    site.wait_copy_problem(0, "the store is full").await;
    site.wake(&mut key).await;
    wait_slowly("the key's files have a problem", LONG, async || {
        let problem = site.files(&key).await.problem.unwrap_or_default();
        if problem.contains("the store is full") { Ok(()) } else { Err(problem) }
    })
    .await;
    machine.free_disk();
    wait_saved(&site, 0, &key).await;
}
