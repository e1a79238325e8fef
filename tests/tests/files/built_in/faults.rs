//! One copy fails while clients write. No write fails, the status reports the copy, and it catches up once it
//! can.

use super::app::App;
use super::copies::plan;
use crate::files::key::Key;
use crate::files::site::FilesCluster;
use holdfast_tests::harness::{ClusterBuilder, LONG, lacks_machines, skip, wait_slowly, wait_until};
use nix::sys::signal::Signal;
use std::fs;
use std::path::Path;
use tokio::process::Command;

/// The drone names the controller at index 0 first, so that is the copy to break.
async fn start(plan: ClusterBuilder) -> (FilesCluster, App) {
    let mut site = FilesCluster::start(plan.drones(1).public_dir()).await;
    let app = Box::pin(App::start(&mut site, None)).await;
    site.wait_copies(3).await;
    (site, app)
}

/// Writes while the copy at `index` is broken, and waits until another controller reports it.
async fn write_without(site: &FilesCluster, app: &App, index: usize) {
    app.write_without_failures().await;
    let asked = (index + 1) % 3;
    wait_slowly("only the broken copy is reported", LONG, async || {
        let status = site.wait_copies_at(asked, 2).await;
        if status.controllers[index].complete { Err(status) } else { Ok(()) }
    })
    .await;
}

async fn wait_repaired(site: &FilesCluster, app: &App, index: usize) {
    app.wait_saved_in(site, index).await;
    site.wait_copies(3).await;
}

/// Makes everything below `dir` immutable, or undoes that. Unlike a read-only remount, this works while files
/// are open for writing.
async fn set_read_only(dir: &Path, is_read_only: bool) {
    // It fails if a file disappears meanwhile.
    wait_until("chattr succeeds", LONG, async || {
        let mode = if is_read_only { "+i" } else { "-i" };
        let output = Command::new("chattr").args(["-R", mode]).arg(dir).output().await.unwrap();
        if output.status.success() { Ok(()) } else { Err(output) }
    })
    .await;
}

/// That includes the leader, and whichever controller the drone sends its objects to.
#[tokio::test]
async fn no_write_fails_while_each_controller_in_turn_is_silent() {
    let (site, app) = Box::pin(start(plan())).await;
    for (index, controller) in site.cluster.controllers.iter().enumerate() {
        controller.signal(Signal::SIGSTOP);
        write_without(&site, &app, index).await;
        controller.signal(Signal::SIGCONT);
        site.cluster.wait_controllers().await;
        wait_repaired(&site, &app, index).await;
    }
}

#[tokio::test]
async fn no_write_fails_while_the_disk_of_one_copy_is_frozen() {
    if lacks_machines() {
        return;
    }
    let (site, app) = Box::pin(start(plan().built_in_files_on_own_disks())).await;
    let stall = match site.cluster.controllers[0].machine().stall_disk() {
        Ok(stall) => stall,
        Err(error) => return skip(format!("a disk cannot be stalled: {error}")),
    };
    write_without(&site, &app, 0).await;
    site.cluster.wait_controller(0).await;
    drop(stall);
    wait_repaired(&site, &app, 0).await;
}

#[tokio::test]
async fn no_write_fails_while_one_copy_is_full() {
    if lacks_machines() {
        return;
    }
    let (site, app) = Box::pin(start(plan().built_in_files_on_own_disks())).await;
    let machine = site.cluster.controllers[0].machine();
    machine.fill_disk();
    write_without(&site, &app, 0).await;
    assert_eq!(site.wait_copy_problem(0, "the store is full").await.room_bytes, 0);
    machine.free_disk();
    wait_repaired(&site, &app, 0).await;
}

#[tokio::test]
async fn no_write_fails_while_one_copy_is_read_only_and_its_controller_still_votes() {
    if lacks_machines() {
        return;
    }
    let (mut site, app) = Box::pin(start(plan().built_in_files_on_own_disks())).await;
    let dir = site.cluster.controllers[0].files_dir();
    set_read_only(&dir, true).await;
    write_without(&site, &app, 0).await;
    site.wait_copy_problem(0, "").await;
    wait_slowly("the health names the failing copy", LONG, async || {
        let health = site.get("health").await.text;
        if health.contains("files_copy_failing") { Ok(()) } else { Err(health) }
    })
    .await;

    site.cluster.controllers[2].kill9();
    site.cluster.wait_controllers().await;
    site.cluster.connect_ready("without-files").await;
    site.cluster.restart_controller(2);
    set_read_only(&dir, false).await;
    wait_repaired(&site, &app, 0).await;
}

#[tokio::test]
async fn a_copy_that_is_emptied_while_it_runs_fetches_everything_again() {
    let (site, app) = Box::pin(start(plan())).await;
    // No write touches this key afterwards, so only a walk of all records brings it back.
    let mut asleep = Key::large(&site.cluster, "asleep");
    site.visit(0, &mut asleep).await;
    site.wait_rows_in(0, &asleep).await;

    let writers = app.visitor.writers(4);
    app.visitor.wait_acks(20).await;
    let dir = site.cluster.controllers[0].files_dir();
    let removed = tempfile::tempdir_in(site.cluster.dir()).unwrap();
    // A recursive deletion would race with the writes.
    for entry in fs::read_dir(dir).unwrap().flatten().collect::<Vec<_>>() {
        fs::rename(entry.path(), removed.path().join(entry.file_name())).unwrap();
    }
    app.write_without_failures().await;
    writers.finish().await;
    assert_eq!(app.visitor.failures(), [""; 0]);

    site.wait_rows_in(0, &asleep).await;
    wait_repaired(&site, &app, 0).await;
    assert!(site.copy_metric(0, "fetched_objects_total").await > 0);
}

/// In the order of an `rm -r` that takes its time, and so removes what the copy has just found present.
#[tokio::test]
async fn a_copy_that_is_emptied_slowly_fetches_everything_again() {
    let site = FilesCluster::start(plan().drones(1)).await;
    let mut keys = ["a", "b"].map(|name| Key::plain(&site.cluster, name));
    for key in &mut keys {
        site.visit(0, key).await;
        site.wait_rows_in(0, key).await;
    }
    let dir = site.cluster.controllers[0].files_dir();
    let marker = dir.join("keys/COPY");
    fs::remove_file(&marker).unwrap();
    wait_until("the copy has a new marker", LONG, async || fs::metadata(&marker)).await;
    site.wait_copies(3).await;

    for key in &keys {
        let (object, _) = site.objects(0, key).pop_first().unwrap();
        fs::remove_dir_all(object.parent().unwrap()).unwrap();
    }
    for key in &keys {
        site.wait_rows_in(0, key).await;
    }
    site.wait_copies(3).await;
    let removed = tempfile::tempdir_in(site.cluster.dir()).unwrap();
    for folder in ["incoming", "owners", "probes"] {
        fs::rename(dir.join(folder), removed.path().join(folder)).unwrap();
    }
    site.visit(0, &mut keys[0]).await;
    site.wait_rows_in(0, &keys[0]).await;
    site.wait_copies(3).await;
}
