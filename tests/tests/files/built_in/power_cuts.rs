//! All three machines lose their power at once, while clients write.

use super::app::App;
use super::copies::plan;
use crate::files::site::FilesCluster;
use futures::future::join_all;
use holdfast_tests::harness::{FileSystem, PowerCut, lacks_machines};
use nix::sys::signal::Signal;

/// Enough that a replica writes the saves of several keys in one job.
const KEYS: usize = 6;

async fn cut_under_writes(site: &mut FilesCluster, apps: &[App], cut: PowerCut) {
    let writers: Vec<_> = apps.iter().map(|app| app.visitor.writers(3)).collect();
    join_all(apps.iter().map(|app| app.visitor.wait_acks(10))).await;
    // No controller may go on syncing while the power of another is being cut.
    site.cluster.controllers.iter().for_each(|controller| controller.signal(Signal::SIGSTOP));
    for process in site.cluster.controllers.iter_mut().chain(&mut site.cluster.drones) {
        process.power_off(cut);
    }
    drop(writers);

    (0..3).for_each(|index| site.cluster.restart_controller(index));
    site.cluster.wait_controllers().await;
    // Before a drone is back, whose own disk may have the writes too.
    for app in apps {
        app.assert_saved(site).await;
    }
    for index in 0..3 {
        site.restart(index).await;
    }
    join_all(apps.iter().map(|app| app.visitor.read_all())).await;
}

async fn cut_all(file_system: FileSystem, times: usize) {
    if lacks_machines() {
        return;
    }
    let machines = plan().drones(3).public_dir().controller_machines(file_system).drone_machines(file_system);
    let mut site = FilesCluster::start(machines).await;
    let first = Box::pin(App::start(&mut site, None)).await;
    let mut apps = join_all((1..KEYS).map(|number| first.sibling(&site, format!("k{number}")))).await;
    apps.push(first);
    for cut in [PowerCut::Sudden, PowerCut::AfterCommit].into_iter().cycle().take(times) {
        Box::pin(cut_under_writes(&mut site, &apps, cut)).await;
    }
    site.wait_copies(3).await;
    for index in 0..3 {
        for app in &apps {
            app.wait_saved_in(&site, index).await;
        }
    }
    let acks: usize = apps.iter().map(|app| app.visitor.acks().len()).sum();
    println!("all {acks} acknowledged writes have survived {times} power cuts");
}

#[tokio::test]
async fn no_acknowledged_write_is_lost_when_all_machines_lose_their_power() {
    cut_all(FileSystem::Ext4, 3).await;
}

#[tokio::test]
#[ignore = "long: make test-soak"]
async fn no_acknowledged_write_is_lost_in_twenty_power_cuts_on_each_file_system() {
    for file_system in FileSystem::ALL {
        cut_all(file_system, 20).await;
    }
}
