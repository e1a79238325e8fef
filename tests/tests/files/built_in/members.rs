//! Controllers are added, destroyed, replaced and removed, and a majority of them always has every save.

use super::app::App;
use super::copies::plan;
use crate::files::key::{Key, SHORT_TTL_MS};
use crate::files::site::FilesCluster;
use crate::support::destroy_drone;
use holdfast_api::files_copies::FilesStatus;
use holdfast_tests::harness::{FileSystem, LONG, Machine, lacks_machines, wait_slowly};
use reqwest::Method;

/// Adds the drone of the machine whose controller is at `index`.
async fn add_drone_beside(site: &mut FilesCluster, index: usize) {
    let mut urls = site.cluster.urls();
    urls.rotate_left(index);
    site.cluster.add_drone(&urls).await;
}

/// Destroys a controller, its copy and the drone that runs the app. Then puts a new machine in their place.
async fn replace_under_writes(site: &mut FilesCluster, app: &App, index: usize) {
    // The successor starts on the machine that is destroyed next.
    site.steer(index + 1).await;
    let writers = app.visitor.writers(16);
    app.visitor.wait_acks(50).await;
    let lost_id = site.destroy_controller(index);
    destroy_drone(&mut site.cluster.drones[index]).await;
    app.visitor.read_all().await;
    app.visitor.wait_acks(32).await;
    site.wait_copies_at((index + 1) % 3, 2).await;

    site.cluster.controllers[index].unset_flag("--join");
    site.cluster.replace(index, lost_id).await;
    writers.finish().await;
    add_drone_beside(site, index).await;
    site.wait_copies(3).await;
    app.visitor.read_all().await;
}

#[tokio::test]
async fn one_machine_grows_to_three_and_each_is_destroyed_under_writes_and_replaced() {
    let mut site = FilesCluster::start(plan().controllers(1).drones(1).public_dir()).await;
    let mut asleep = Key::large(&site.cluster, "asleep");
    site.visit(0, &mut asleep).await;
    site.wait_copies(1).await;
    for _ in 0..2 {
        let index = site.cluster.join_controller().await;
        add_drone_beside(&mut site, index).await;
    }
    site.steer(0).await;
    let app = Box::pin(App::start(&mut site, Some(SHORT_TTL_MS))).await;

    for index in 0..3 {
        Box::pin(replace_under_writes(&mut site, &app, index)).await;
    }
    for index in 0..3 {
        app.wait_saved_in(&site, index).await;
        site.assert_rows_in(index, &asleep).await;
    }
    site.visit(5, &mut asleep).await;
    site.cluster.journal.assert_no_overlap();
}

#[tokio::test]
async fn a_second_controller_votes_only_once_its_copy_is_complete() {
    if lacks_machines() {
        return;
    }
    let mut site = FilesCluster::start(plan().controllers(1).drones(1)).await;
    let mut early = Key::large(&site.cluster, "early");
    site.visit(0, &mut early).await;
    let second = site.cluster.new_controller(&[]);
    let disk = Machine::new(&site.cluster.dir().join("disk"), FileSystem::Ext4, 512);
    site.cluster.controllers[second].set_files_disk(disk);
    site.cluster.restart_controller(second);
    site.cluster.controllers[second].machine().fill_disk();

    site.cluster.add(second).await;
    site.wait_copy_problem(second, "").await;
    // With two voters, these saves could not be committed.
    let mut late = Key::plain(&site.cluster, "late");
    for _ in 0..3 {
        site.visit(0, &mut late).await;
    }
    let printed = site.holdfast(&["files", "status", "--json"], 0).await;
    let status: FilesStatus = serde_json::from_str(&printed).unwrap();
    let copies: Vec<_> = status.controllers.iter().map(|copy| (copy.voter, copy.complete)).collect();
    assert_eq!(copies[1..], [(false, false)], "{status:?}");

    site.cluster.controllers[second].machine().free_disk();
    site.cluster.wait_role(second, &["follower", "leader"]).await;
    site.assert_rows_in(second, &early).await;
    site.wait_copies(2).await;
}

/// Returns a cluster whose third copy is full and lacks the key, and which has refused to remove member 2 for
/// that reason.
async fn refuse_a_removal() -> (FilesCluster, Key) {
    let site = FilesCluster::start(plan().drones(1).built_in_files_on_own_disks()).await;
    site.wait_copies(3).await;
    site.cluster.controllers[2].machine().fill_disk();
    let mut key = Key::large(&site.cluster, "k");
    site.visit(0, &mut key).await;

    let url = format!("{}/ctrl/cluster/members/2", site.url());
    wait_slowly("the removal waits for a copy", LONG, async || {
        let response = site.cluster.http.ask(Method::DELETE, &url, &[], None).await;
        assert!(!response.status.is_success(), "{response:?}");
        if response.json()["code"] == "ChangeInProgress" { Ok(()) } else { Err(response) }
    })
    .await;
    assert_eq!(site.cluster.info().await.members.len(), 3);
    (site, key)
}

#[tokio::test]
async fn a_removal_waits_until_the_remaining_copies_are_complete() {
    if lacks_machines() {
        return;
    }
    let (site, key) = Box::pin(refuse_a_removal()).await;
    site.cluster.controllers[2].machine().free_disk();
    site.cluster.remove(2).await;
    for index in [2, 0] {
        site.assert_rows_in(index, &key).await;
    }
}

#[tokio::test]
async fn with_accept_loss_a_removal_does_not_wait() {
    if lacks_machines() {
        return;
    }
    let (site, key) = Box::pin(refuse_a_removal()).await;
    site.holdfast(&["cluster", "remove", "2", "--accept-loss"], 0).await;
    let status = site.wait_copies(1).await;
    assert_eq!(status.controllers.iter().map(|copy| copy.member).collect::<Vec<_>>(), [1, 3]);

    site.cluster.controllers[2].machine().free_disk();
    site.wait_rows_in(2, &key).await;
}
