//! How a drone's process ends.

use crate::common::*;
use nix::sys::signal::Signal;
use std::process::Command;
use tokio::net::UdpSocket;

/// A thread that looks a name up cannot be interrupted.
#[tokio::test]
async fn a_drone_that_waits_for_a_name_server_exits_at_once() {
    if lacks_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    // It takes questions and never answers.
    let name_server = UdpSocket::bind("127.9.9.9:53").await.unwrap();
    let resolv_conf = dir.path().join("resolv.conf");
    std::fs::write(&resolv_conf, "nameserver 127.9.9.9\noptions timeout:30 attempts:2\n").unwrap();
    let data_dir = dir.path().join("data");
    let drone = Drone::command("http://controller.example:1", &data_dir);
    let mut command = Command::new("unshare");
    command
        .args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/resolv.conf && exec \"$@\""])
        .arg(&resolv_conf)
        .arg(drone.get_program())
        .args(drone.get_args())
        .envs(UNISOLATED);
    let mut drone = Drone { process: command.spawn().unwrap(), data_dir };
    soon("it asks for the controller's address", name_server.recv_from(&mut [0; 512])).await.unwrap();
    drone.signal(Signal::SIGHUP);
    assert_eq!(drone.ended().await.code(), Some(0));
}
