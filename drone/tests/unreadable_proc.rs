//! A machine whose processes cannot be looked at: what may be left of a backend is not taken for gone.

use crate::common::*;
use holdfast_api::BackendStatus;
use holdfast_api::drone::MessageFromDrone;
use holdfast_guard::open_files::OpenFiles;
use nix::sys::signal::{Signal, kill};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// Sets the limit in force of open files of a process of that user, as which it is done: root may lack the right to.
fn limit_files(pid: u32, files: u64) {
    let mut prlimit = Command::new("prlimit");
    prlimit.args(["--pid", &pid.to_string(), &format!("--nofile={files}:")]);
    assert!(prlimit.uid(UNPRIVILEGED).gid(UNPRIVILEGED).status().unwrap().success());
}

#[tokio::test]
async fn what_cannot_be_looked_at_is_not_reported_as_ended() {
    if lacks_root() {
        return;
    }
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    std::os::unix::fs::chown(dir.path(), Some(UNPRIVILEGED), Some(UNPRIVILEGED)).unwrap();
    // Without a PID namespace, what a killed guard leaves has to be found by looking.
    let process = Drone::command(&fake.url, dir.path()).uid(UNPRIVILEGED).gid(UNPRIVILEGED).spawn().unwrap();
    let drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    let backend = "ba-unseen-proc";
    conn.waiting(backend, "trap '' TERM; setsid sleep 300 & echo up; while :; do sleep 300; done").await;
    drone.wrote(backend, "up").await;
    populated(backend, 2).await;
    let guard = drone.guard();
    let hard = OpenFiles::current().unwrap().hard;
    limit_files(drone.process.id(), 3);
    kill(guard, Signal::SIGKILL).unwrap();
    // Long enough for many looks, all of which fail.
    for _ in 0..2 {
        conn.until("a heartbeat", |message| match message {
            MessageFromDrone::Heartbeat(_) => Some(()),
            MessageFromDrone::BackendEvent(event) => panic!("reported while processes live: {event:?}"),
            _ => None,
        })
        .await;
    }
    assert!(alive(backend) > 0, "there is something that could have been overlooked");
    limit_files(drone.process.id(), hard);
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(alive(backend), 0);
}
