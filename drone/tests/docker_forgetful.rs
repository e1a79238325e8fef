//! An engine that says a container has ended while its processes run.

use crate::common::*;
use crate::docker_support::{key, spawn, terminated};
use axum::extract::Request;
use serde_json::json;
use std::path::Path;
use std::process::Command;

#[tokio::test]
async fn a_container_that_the_engine_forgets_at_its_start_is_killed_before_it_is_reported() {
    if lacks_root() {
        return;
    }
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap();
    let Some(cgroups) = mounts.lines().find(|line| line.contains(" cgroup2 rw")) else {
        return skip("it needs a writable cgroup v2");
    };
    let id = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
    let cgroup = Path::new(cgroups.split(' ').nth(1).unwrap()).join(&id);
    let mut process = Command::new("sleep").arg("60").spawn().unwrap();
    std::fs::create_dir(&cgroup).unwrap();
    std::fs::write(cgroup.join("cgroup.procs"), process.id().to_string()).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("engine.sock");
    let listener = tokio::net::UnixListener::bind(&socket).unwrap();
    let ended = json!({"Running": false, "Pid": 0, "ExitCode": 255});
    let anything = json!({"ApiVersion": "1.41", "Id": id, "Warnings": [], "State": ended});
    let engine = axum::Router::new().fallback(move |request: Request| async move {
        axum::Json(if request.uri().path().ends_with("/containers/json") { json!([]) } else { anything })
    });
    tokio::spawn(async move { axum::serve(listener, engine).await.unwrap() });

    let mut fake = Fake::start(long_lease()).await;
    let data_dir = dir.path().join("data");
    let mut command = Drone::command(&fake.url, &data_dir);
    command.args(["--runtime", "docker", "--docker-socket"]).arg(socket);
    let _drone = Drone { process: command.spawn().unwrap(), data_dir };
    let mut conn = fake.conn().await;
    spawn(&mut conn, "ba-forgotten-at-start", json!({"image": "app"}), key("room", "")).await;
    terminated(&mut conn, "ba-forgotten-at-start").await;
    let has_ended = process.try_wait().unwrap().is_some();
    let _ = (process.kill(), process.wait(), std::fs::remove_dir(cgroup));
    assert!(has_ended);
}
