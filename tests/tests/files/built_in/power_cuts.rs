//! All three machines lose their power at once, while clients write.

use super::app::App;
use super::copies::plan;
use crate::files::site::Site;
use holdfast_tests::harness::{FileSystem, PowerCut, lacks_machines};
use nix::sys::signal::Signal;

async fn cut_under_writes(site: &mut Site, app: &App, cut: PowerCut) {
    let writers = app.visitor.writers(16);
    app.visitor.wait_acks(50).await;
    // No controller may go on syncing while the power of another is being cut.
    site.cluster.controllers.iter().for_each(|controller| controller.signal(Signal::SIGSTOP));
    for process in site.cluster.controllers.iter_mut().chain(&mut site.cluster.drones) {
        process.power_off(cut);
    }
    drop(writers);

    (0..3).for_each(|index| site.cluster.restart_controller(index));
    site.cluster.wait_controllers().await;
    // Before a drone is back, whose own disk may have the writes too.
    app.assert_saved(site).await;
    for index in 0..3 {
        site.restart(index).await;
    }
    app.visitor.read_all().await;
}

async fn cut_all(file_system: FileSystem, times: usize) {
    if lacks_machines() {
        return;
    }
    let machines = plan().drones(3).public_dir().controller_machines(file_system).drone_machines(file_system);
    let mut site = Site::start(machines).await;
    let app = Box::pin(App::start(&mut site, None)).await;
    for cut in [PowerCut::Sudden, PowerCut::AfterCommit].into_iter().cycle().take(times) {
        Box::pin(cut_under_writes(&mut site, &app, cut)).await;
    }
    site.wait_copies(3).await;
    for index in 0..3 {
        app.wait_saved_in(&site, index).await;
    }
    println!("all {} acknowledged writes have survived {times} power cuts", app.visitor.acks().len());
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
