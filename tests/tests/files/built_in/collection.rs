//! A copy deletes what no kept save needs. That takes an hour, or a minute while its disk is short, as it is
//! here.

use super::copies::plan;
use super::full::leave_room;
use crate::files::key::{Key, LARGE_BYTES};
use crate::files::site::{FilesCluster, rows_in};
use holdfast_api::files::{FilesHistory, SaveId};
use holdfast_tests::harness::{FileSystem, LONG, lacks_machines, wait_slowly};
use serde_json::json;

/// The last save and the ten before it are kept.
const KEPT: usize = 11;
const RESTARTED: usize = 2;

fn manifest_name(save: SaveId) -> String {
    format!("{:020}-{:020}-{:020}", save.generation.epoch, save.generation.token, save.sequence)
}

#[tokio::test]
async fn expired_saves_and_a_failed_upload_go_and_every_kept_save_stays_whole() {
    if lacks_machines() {
        return;
    }
    let mut site = FilesCluster::start(plan().drones(1).controller_machines(FileSystem::Ext4)).await;
    // Later saves need the objects of the first, which expires. Those of the others are mostly data that the
    // next save replaces.
    let mut key = Key::plain(&site.cluster, "k");
    key.config["executable"]["env"]["ROW_BYTES"] = json!("100");
    key.script = format!(
        "[ -f large ] || head -c {LARGE_BYTES} /dev/urandom >large; head -c 1000000 /dev/urandom >replaced"
    );
    let mut saves = Vec::new();
    for _ in 0..KEPT + 5 {
        saves.push(site.visit(0, &mut key).await);
    }
    leave_room(&site, LARGE_BYTES as u64).await;
    // After a restart, a copy must find out which keys were waiting.
    site.cluster.controllers[RESTARTED].terminate().await;
    site.cluster.restart_controller(RESTARTED);
    site.cluster.wait_controller(RESTARTED).await;

    let head = saves.last().unwrap().id;
    let failed = format!("{}.1", manifest_name(SaveId { sequence: head.sequence + 1, ..head }));
    let has = |object: &str| site.objects(RESTARTED, &key).keys().any(|path| path.ends_with(object));
    let url = format!("{}/ctrl/files/object?namespace=&name=k&object={failed}", site.cluster.url(RESTARTED));
    wait_slowly("the copy has a pack without a manifest", LONG, async || {
        let put = site.cluster.http.raw.put(&url).header("content-type", "application/octet-stream");
        let response = put.body("content").send().await;
        if has(&failed) { Ok(()) } else { Err(response) }
    })
    .await;

    let expired = &saves[1..saves.len() - KEPT];
    wait_slowly("the copy is collected", 2 * LONG, async || {
        // One of them is kept if a minute has begun meanwhile.
        let is_collected = expired.iter().filter(|save| has(&manifest_name(save.id))).count() <= 1;
        if is_collected && !has(&failed) { Ok(()) } else { Err(site.objects(RESTARTED, &key)) }
    })
    .await;

    let history: FilesHistory = site.get("key/files/history?name=k").await.success().unwrap();
    assert!(saves.iter().rev().take(KEPT).eq(history.saves.iter().take(KEPT)), "{history:?}");
    for save in history.saves {
        let rows = saves.iter().position(|it| *it == save).unwrap() + 1;
        let dir = site.unpack(&site.copy_url(RESTARTED), &key, save.id).await.unwrap();
        assert_eq!(rows_in(dir.path()), key.rows[..rows]);
    }
}
