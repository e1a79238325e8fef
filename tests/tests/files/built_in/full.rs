//! The store fills up, on the disks that also have the log.

use super::copies::{STORE, plan};
use crate::files::key::{Key, LARGE_BYTES};
use crate::files::site::FilesCluster;
use holdfast_api::files::FilesState;
use holdfast_api::files_copies::FilesStatus;
use holdfast_tests::harness::{FileSystem, LONG, lacks_machines, wait_slowly};
use nix::fcntl::posix_fallocate;
use std::fs::File;

/// Keys are renewed often, and none expires because the machine is busy.
const LEASE: &str = "renew=1s,soft=40s,hard=50s,expiry=60s";
/// Less than one large row.
const ROOM_BYTES: u64 = LARGE_BYTES as u64 / 5;

/// Takes all but `bytes` of the room that each copy reports.
pub async fn leave_room(site: &FilesCluster, bytes: u64) {
    let status = site.wait_copies(3).await;
    for (copy, controller) in status.controllers.iter().zip(&site.cluster.controllers) {
        let ballast = File::create(controller.files_dir().with_file_name("ballast")).unwrap();
        posix_fallocate(&ballast, 0, (copy.room_bytes - bytes).cast_signed()).unwrap();
    }
    wait_slowly("each copy reports how little room it has", LONG, async || {
        let status: FilesStatus = site.get("files/status").await.success()?;
        let is_short = status.controllers.iter().all(|copy| copy.room_bytes < 2 * bytes);
        if is_short { Ok(()) } else { Err(format!("{status:?}")) }
    })
    .await;
}

async fn wait_renewal(site: &FilesCluster, key: &Key) {
    let before = site.cluster.key(&key.name).await.unwrap();
    wait_slowly("the key is renewed", LONG, async || {
        let now = site.cluster.key(&key.name).await.unwrap();
        assert_eq!(now.token, before.token);
        if now.expires_at > before.expires_at { Ok(()) } else { Err(now) }
    })
    .await;
}

#[tokio::test]
async fn a_full_store_refuses_saves_clearly_while_renewals_go_on_and_a_deletion_helps() {
    if lacks_machines() {
        return;
    }
    let site = FilesCluster::start(plan().lease(LEASE).controller_machines(FileSystem::Ext4)).await;
    let [mut old, mut new] = ["old", "new"].map(|name| Key::large(&site.cluster, name));
    let mut running = Key::plain(&site.cluster, "running");
    for _ in 0..3 {
        site.wake_at(0, &mut old).await;
    }
    site.visit(0, &mut old).await;
    site.wake(&mut running).await;
    let backend = site.wake(&mut new).await;
    leave_room(&site, ROOM_BYTES).await;

    site.end(&backend.id).await;
    let problem = site.wait_state(&new, FilesState::Unsaved).await.problem;
    assert!(problem.as_ref().is_some_and(|it| it.contains("the store is full")), "{problem:?}");
    wait_renewal(&site, &running).await;
    // The upload that does not fit has left room for small saves.
    site.wake(&mut running).await;
    site.holdfast(&["files", "save", "running", "--wait-timeout", "10s"], 0).await;
    site.cluster.connect_ready("without-files").await;
    site.unpack_head(STORE, &old).await.unwrap();

    site.holdfast(&["files", "delete", "old", "--yes"], 0).await;
    site.saved(&new).await;
    site.wake_at(1, &mut new).await;
    assert_eq!(site.files(&new).await.loss, None);
}
