//! The store needs a directory on every voter, and says so.

use super::copies::{STORE, plan};
use crate::backup::restore;
use crate::files::site::FilesCluster;
use holdfast_tests::harness::{Cluster, LONG, wait_slowly};
use std::fs;
use std::process::Command;

/// Its backup records neither the voters nor their directories.
const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/d4d9bae2/stored.tar.xz");

#[tokio::test]
async fn a_cluster_from_before_the_built_in_store_gets_it_after_a_restore() {
    let mut site = FilesCluster { cluster: Cluster::builder().controllers(1).files_dirs().start().await };
    let stored = tempfile::tempdir().unwrap();
    assert!(Command::new("tar").args(["-xf", RELEASED]).current_dir(&stored).status().unwrap().success());
    site.cluster.drones[0].terminate().await;
    site.cluster.controllers[0].kill9();
    fs::remove_dir_all(site.cluster.controllers[0].files_dir()).unwrap();
    restore(&mut site.cluster, &stored.path().join("backup")).await;
    site.cluster.wait_controller(0).await;
    site.cluster.drones[0].set_flag("--files-store", STORE);
    site.cluster.restart_drone(0);
    wait_slowly("the store can be listed", LONG, async || {
        let listing = site.get("files/objects?folder=owners").await;
        if listing.status.is_success() { Ok(()) } else { Err(listing) }
    })
    .await;
}

#[tokio::test]
async fn a_voter_without_a_files_directory_is_named() {
    let mut site = FilesCluster::start(plan().drones(1)).await;
    site.wait_copies(3).await;
    site.cluster.controllers[2].terminate().await;
    site.cluster.controllers[2].unset_flag("--files-dir");
    site.cluster.restart_controller(2);

    let copy = site.wait_copy_problem(2, "--files-dir").await;
    assert!(copy.voter && !copy.complete, "{copy:?}");
    site.wait_copies(2).await;
    let status = site.holdfast(&["files", "status"], 0).await;
    assert!(status.contains("--files-dir"), "{status}");
    site.wait_reported("--files-dir").await;
}
