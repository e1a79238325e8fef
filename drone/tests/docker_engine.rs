//! A container engine that is stopped, killed and started again, while a drone's backends run on it.

use crate::common::*;
use crate::docker_support::engine::Engine;
use crate::docker_support::proxy::Mode;
use crate::docker_support::*;
use holdfast_api::{BackendState, BackendStatus, TerminationKind};
use holdfast_guard::container_processes::{Init, members};
use nix::sys::signal::Signal;
use serde_json::json;
use std::time::SystemTime;

#[tokio::test]
async fn a_stopped_engine_keeps_no_container_past_its_deadline() {
    let Some(engine) = Engine::start() else { return };
    let Some(ground) = Ground::on(&engine.socket()) else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    for backend in ["ba-killed", "ba-deadline"] {
        ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    }
    engine.signal(Signal::SIGSTOP);
    conn.act("end", "ba-killed", terminate(TerminationKind::Hard));
    conn.expect("ba-killed", BackendStatus::HardTerminating).await;
    conn.expect("ba-killed", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-killed"), 0);
    conn.stop_renewing();
    conn.expect("ba-deadline", BackendStatus::Terminating).await;
    conn.expect("ba-deadline", BackendStatus::HardTerminating).await;
    conn.expect("ba-deadline", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-deadline"), 0);
    engine.signal(Signal::SIGCONT);
    let state = || ground.inspect("ba-deadline")["State"]["Running"].clone();
    until("the engine finds out", || state() == json!(false)).await;
}

#[tokio::test]
async fn a_container_outlives_its_engine_and_ends_with_its_restart() {
    let Some(mut engine) = Engine::start() else { return };
    let Some(ground) = Ground::on(&engine.socket()) else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-outlives";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    engine.kill();
    // Past the deadlines of the time when the engine was killed.
    let first = conn.renewal().await.local_time;
    while conn.renewal().await.local_time < first + container_lease().hard_terminate_ms as i64 {}
    assert!(alive(backend) > 0);
    // Without live-restore an engine ends what it finds running.
    engine.run();
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    assert_ended_by(&ended, None, None);
    assert_eq!(alive(backend), 0);
    // And the drone continues with it.
    ready(&mut conn, "ba-next-engine", ground.executable(json!({}), json!({}))).await;
}

#[tokio::test]
async fn a_container_whose_engine_is_dead_is_ended_at_its_deadline() {
    let Some(mut engine) = Engine::start() else { return };
    let Some(ground) = Ground::on(&engine.socket()) else { return };
    let (_fake, mut drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-all-dead";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    engine.kill();
    drone.process.kill().unwrap();
    drone.ended().await;
    assert!(alive(backend) > 0);
    vanished(backend).await;
    // For the sake of what it has mounted.
    engine.run();
}

/// Needs gVisor's `runsc` on the `PATH`, as Debian's package of that name has it.
#[tokio::test]
async fn under_gvisor_a_soft_end_reaches_the_backend_and_a_hard_one_kills() {
    if std::process::Command::new("runsc").arg("--version").output().is_err() {
        return skip("gVisor is not installed");
    }
    // Old versions cannot set up their own network stack on new kernels.
    let config = json!({"runtimes": {"runsc": {"path": "runsc", "runtimeArgs": ["--network=host"]}}});
    let Some(engine) = Engine::with_config(&config.to_string()) else { return };
    let Some(ground) = Ground::on(&engine.socket()) else { return };
    let mut fake = Fake::start(lease(60_000, 70_000, 80_000)).await;
    let _drone = ground.drone_with(&fake, &engine.socket(), &["--docker-runtime=runsc"]);
    let mut conn = fake.conn().await;
    ready(
        &mut conn,
        "ba-gvisor-soft",
        ground.executable(json!({"ON_TERM": "3", "SLOW_TERM": ""}), json!({})),
    )
    .await;
    conn.act("soft", "ba-gvisor-soft", terminate(TerminationKind::Soft));
    conn.expect("ba-gvisor-soft", BackendStatus::Terminating).await;
    let ended = conn.expect("ba-gvisor-soft", BackendStatus::Terminated).await;
    assert!(matches!(ended, BackendState::Terminated { exit_code: Some(3), .. }), "{ended:?}");

    ready(&mut conn, "ba-gvisor-hard", ground.executable(json!({"ON_TERM": "ignore"}), json!({}))).await;
    let id = ground.inspect("ba-gvisor-hard")["Id"].as_str().unwrap().to_owned();
    assert!(Init::find(&id).unwrap().is_none(), "the gofer must not be taken for the container");
    engine.signal(Signal::SIGSTOP);
    conn.act("hard", "ba-gvisor-hard", terminate(TerminationKind::Hard));
    conn.expect("ba-gvisor-hard", BackendStatus::HardTerminating).await;
    conn.expect("ba-gvisor-hard", BackendStatus::Terminated).await;
    until("sandbox and gofer are gone", || members(&id).is_ok_and(|left| left.is_empty())).await;
    engine.signal(Signal::SIGCONT);
}

#[tokio::test]
async fn a_limit_that_the_engine_ignores_refuses_the_start() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    for (mode, limit, value) in [
        (Mode::ContainerdStore, "disk_limit_bytes", 100_000_000),
        (Mode::Discards("Memory"), "memory_limit_bytes", 100_000_000),
        (Mode::Discards("CpuQuota"), "cpu_period_percent", 50),
        (Mode::Discards("CpuPeriod"), "cpu_period", 50_000),
    ] {
        proxy.set(mode);
        let backend = format!("ba-{}", limit.replace('_', "-"));
        let limited = ground.executable(json!({}), json!({"resource_limits": {limit: value}}));
        spawn(&mut conn, &backend, limited, key("room", "")).await;
        let ended = terminated(&mut conn, &backend).await;
        assert!(format!("{ended:?}").contains(&format!("{limit} cannot be enforced")), "{ended:?}");
        assert_eq!(alive(&backend), 0);
    }
    // The backend has not asked for the drone's own precautions.
    proxy.set(Mode::Discards("PidsLimit"));
    let limited = json!({"resource_limits": {"cpu_period_percent": 90}});
    ready(&mut conn, "ba-no-pids", ground.executable(json!({}), limited)).await;
    until("the refused container is removed", || !ground.exists("ba-cpu-period")).await;
}

#[tokio::test]
async fn a_running_drone_follows_an_engine_that_is_replaced() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    proxy.set(Mode::Replaced);
    ready(&mut conn, "ba-replaced", ground.executable(json!({}), json!({}))).await;
    conn.act("end", "ba-replaced", terminate(TerminationKind::Hard));
    terminated(&mut conn, "ba-replaced").await;
    until("the drone notices", || ground.log().contains("the container engine is Podman Engine 9")).await;
}

/// Gives the engine an image without files that was made in that year.
fn load_image(ground: &Ground, name: &str, year: u32) {
    let dir = tempfile::tempdir().unwrap();
    let config = json!({"created": format!("{year}-01-01T00:00:00Z"), "os": "linux", "config": {"Cmd": [name]},
        "rootfs": {"type": "layers", "diff_ids": []}});
    let manifest = json!([{"Config": "config.json", "RepoTags": [name], "Layers": []}]);
    std::fs::write(dir.path().join("config.json"), config.to_string()).unwrap();
    std::fs::write(dir.path().join("manifest.json"), manifest.to_string()).unwrap();
    let mut tar = std::process::Command::new("tar");
    tar.current_dir(&dir).args(["-cf", "image.tar", "config.json", "manifest.json"]);
    assert!(tar.status().unwrap().success());
    ground.docker(&["load", "--input", dir.path().join("image.tar").to_str().unwrap()]);
}

/// On an engine of its own, since all of its images are concerned.
#[tokio::test]
async fn engine_flags_take_effect_and_a_slow_prune_delays_no_sweep() {
    let Some(engine) = Engine::start() else { return };
    let Some(ground) = Ground::on(&engine.socket()) else { return };
    // When a container last had an image counts, not when it was built.
    let notes = ground.dir.path().join("data/images");
    std::fs::create_dir_all(&notes).unwrap();
    for (name, year, last_use) in [
        ("unused:long", 2200, Some(SystemTime::UNIX_EPOCH)),
        ("unused:lately", 2020, Some(SystemTime::now())),
        ("just:pulled", 2020, None),
        ("in:use", 2020, Some(SystemTime::UNIX_EPOCH)),
    ] {
        load_image(&ground, name, year);
        let note = notes.join(ground.docker(&["image", "inspect", "-f", "{{.Id}}", name]));
        if let Some(at) = last_use {
            std::fs::File::create(note).unwrap().set_modified(at).unwrap();
        }
    }
    ground.docker(&["tag", "unused:long", "other:name"]);
    ground.docker(&["create", "in:use"]);
    let proxy = ground.proxy();
    proxy.set(Mode::HoldPrunes);
    let mut fake = Fake::start(lease(60_000, 70_000, 80_000)).await;
    let flags = [
        "--prune-after=1h",
        "--docker-runtime=io.containerd.runc.v2",
        "--log-driver=local",
        "--log-opt=max-file=7",
    ];
    let _drone = ground.drone_with(&fake, &proxy.path, &flags);
    let mut conn = fake.conn().await;
    ready(&mut conn, "ba-flags", ground.executable(json!({}), json!({}))).await;
    let host = &ground.inspect("ba-flags")["HostConfig"];
    assert_eq!(host["Runtime"], "io.containerd.runc.v2");
    assert_eq!(
        (&host["LogConfig"]["Type"], &host["LogConfig"]["Config"]["max-file"]),
        (&json!("local"), &json!("7"))
    );
    conn.act("end", "ba-flags", terminate(TerminationKind::Hard));

    let cluster = format!("--label=io.holdfast.cluster={}", ground.cluster);
    let labels = [&cluster, "--label=io.holdfast.drone=dr-test", "--label=io.holdfast.backend=ba-stray"];
    ground.docker(&[&["create"][..], &labels, &[&ground.image]].concat());
    until("the next sweep", || ground.log().contains("it has no guard")).await;

    proxy.set(Mode::Open);
    let exists = |image: &str| ground.docker_can(&["image", "inspect", image]);
    until("images are pruned", || !exists("unused:long") && !exists("other:name")).await;
    assert_eq!(["unused:lately", "just:pulled", "in:use"].map(exists), [true; 3]);
    let is_noted = |image| notes.join(ground.docker(&["image", "inspect", "-f", "{{.Id}}", image])).exists();
    assert_eq!(["unused:lately", "just:pulled", "in:use"].map(is_noted), [true; 3]);
}
