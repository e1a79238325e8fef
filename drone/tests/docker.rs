//! A real drone that runs containers on this machine's engine, and a controller that the test plays.

mod hogs;
mod isolation;
mod own_machine;
mod socket;

use crate::common::*;
use crate::docker_support::*;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::{BackendState, BackendStatus, TerminationKind, TerminationReason};
use holdfast_test_support::wait_until_stopped;
use nix::sys::signal::Signal;
use serde_json::{Value, json};
use std::time::Instant;

#[tokio::test]
async fn a_container_from_spawn_to_terminated() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-whole-life-container";
    let env = json!({"ON_TERM": "3", "PORT": "1", "SESSION_BACKEND_ID": "mine", "MINE": "yes"});
    let address = waiting(&mut conn, backend, ground.executable(env, json!({}))).await;
    assert_eq!(conn.expect(backend, BackendStatus::Ready).await.address(), Some(address));
    let env = page(address).await;
    for expected in [
        "PORT=8080".to_owned(),
        format!("SESSION_BACKEND_ID={backend}"),
        "SESSION_BACKEND_KEY=room".to_owned(),
        format!("SESSION_BACKEND_FENCING_TOKEN={TOKEN}"),
        "MINE=yes".to_owned(),
    ] {
        assert!(env.lines().any(|line| line == expected), "{expected} in {env}");
    }
    let inspected = ground.inspect(backend);
    let labels = &inspected["Config"]["Labels"];
    for (label, value) in [
        ("io.holdfast.cluster", ground.cluster.as_str()),
        ("io.holdfast.drone", "dr-test"),
        ("io.holdfast.backend", backend),
        ("io.holdfast.key.name", "room"),
        ("io.holdfast.key.namespace", ""),
        ("io.holdfast.token", "42"),
    ] {
        assert_eq!(labels[label], value, "{label}");
    }
    assert_eq!(inspected["HostConfig"]["RestartPolicy"]["Name"], "no");
    let binding = &inspected["HostConfig"]["PortBindings"]["8080/tcp"][0];
    assert_eq!(binding["HostIp"], "127.0.0.1", "no other address is open");

    // So that it has used some CPU between the two measurements.
    let visitor = tokio::spawn(async move {
        loop {
            page(address).await;
        }
    });
    let metrics = conn
        .until("metrics", |message| match message {
            MessageFromDrone::BackendMetrics(metrics) => Some(metrics),
            _ => None,
        })
        .await;
    assert_eq!(metrics["backend_id"], backend);
    for figure in ["mem_used", "mem_total", "mem_active", "mem_limit", "cpu_used", "sys_cpu"] {
        assert!(metrics[figure].as_u64().is_some_and(|n| n > 0), "{figure} in {metrics}");
    }

    visitor.abort();

    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    let expected = BackendState::Terminated {
        last_status: BackendStatus::Ready,
        termination: Some(TerminationKind::Soft),
        reason: Some(TerminationReason::External),
        exit_code: Some(3),
        signal: None,
        message: None,
    };
    assert_eq!(ended, expected);
    assert_eq!(alive(backend), 0);
    // It is kept for its output, and no one can start it again.
    assert!(ground.docker(&["logs", &ground.container(backend)]).contains("listens"));
    assert!(!ground.docker_can(&["start", &ground.container(backend)]));
}

#[tokio::test]
async fn the_archive_has_a_containers_output_after_its_removal() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-archived-container";
    let options = json!({"run_options": {"provenance": {"cluster_id": "c"}}});
    ready(&mut conn, backend, ground.executable(json!({}), options)).await;
    conn.act("end", backend, terminate(TerminationKind::Hard));
    terminated(&mut conn, backend).await;
    until("it is archived", || !dir_of(&drone.data_dir, backend).join("unarchived").exists()).await;
    ground.docker(&["rm", "--force", &ground.container(backend)]);
    let scope = json!({"key": key("room", ""), "cluster_id": "c", "token_min": 0});
    let source = json!({"Archived": {"scope": scope, "token": TOKEN}});
    let request = json!({"id": 1, "backend": "", "tail": 9, "follow": false, "source": source});
    conn.send_raw(&json!({"ReadLogs": request}).to_string());
    let logs = conn
        .until("output", |message| match message {
            MessageFromDrone::Logs(logs) if logs.last || !logs.lines.is_empty() => Some(logs),
            _ => None,
        })
        .await;
    assert_eq!(logs.lines, ["listens"], "{logs:?}");
}

#[tokio::test]
async fn files_can_be_copied_from_a_container_that_still_cannot_be_restarted() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, drone, mut conn) = ground.connected(container_lease()).await;
    let (backend, copy) = ("ba-copied-from", ground.dir.path().join("copy"));
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    let container = ground.container(backend);
    let can_copy = || ground.docker_can(&["cp", &format!("{container}:/backend"), copy.to_str().unwrap()]);
    let permit = dir_of(&drone.data_dir, backend).join("permit");
    until("docker cp works without the permit", || !permit.exists() && can_copy()).await;
    assert_eq!(std::fs::read(&copy).unwrap(), std::fs::read(program()).unwrap());
    assert!(!ground.docker_can(&["restart", &container]));
    conn.expect(backend, BackendStatus::Terminated).await;
    assert!(!ground.docker_can(&["start", &container]));
    assert_eq!(alive(backend), 0);
    assert!(can_copy(), "also after its end");
}

#[tokio::test]
async fn a_container_is_ready_by_tcp_only_once_it_listens() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let options = |seconds: u32| json!({"run_options": {"ready": "tcp", "ready_timeout_seconds": seconds}});
    ready(&mut conn, "ba-tcp-listens", ground.executable(json!({}), options(60))).await;
    // The engine accepts connections for it all the same.
    let unreachable = ground.executable(json!({"LISTEN_ON": "127.0.0.1"}), options(4));
    waiting(&mut conn, "ba-tcp-unreachable", unreachable).await;
    let state = conn.event().await.state;
    assert!(state.status() > BackendStatus::Ready, "{state:?}");
}

#[tokio::test]
async fn the_exit_code_passes_through() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    waiting(&mut conn, "ba-ends", ground.executable(json!({"EXIT_CODE": "7"}), json!({}))).await;
    let ended = conn.expect("ba-ends", BackendStatus::Terminated).await;
    let last_status = BackendStatus::Waiting;
    let expected = BackendState::Terminated {
        last_status,
        termination: None,
        reason: None,
        exit_code: Some(7),
        signal: None,
        message: None,
    };
    assert_eq!(ended, expected);
}

#[tokio::test]
async fn a_soft_end_reaches_every_process_of_a_container() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-below-a-shell";
    let env = json!({"BELOW": "yes", "ON_TERM": "3"});
    ready(&mut conn, backend, ground.executable(env, json!({}))).await;
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    assert!(matches!(ended, BackendState::Terminated { exit_code: Some(3), .. }), "{ended:?}");
}

#[tokio::test]
async fn an_exit_code_is_reported_although_the_engine_takes_seconds_for_it() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, proxy, _drone, mut conn) = ground.connected_through_proxy().await;
    let backend = "ba-slow-engine";
    ready(&mut conn, backend, ground.executable(json!({"ON_TERM": "3"}), json!({}))).await;
    proxy.set(crate::docker_support::proxy::Mode::Hang);
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    until("the container has exited", || alive(backend) == 0).await;
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    proxy.set(crate::docker_support::proxy::Mode::Open);
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    assert!(matches!(ended, BackendState::Terminated { exit_code: Some(3), .. }), "{ended:?}");
}

#[tokio::test]
async fn a_container_that_ignores_sigterm_is_killed_when_grace_is_over() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-stubborn";
    let mut executable = ground.executable(json!({"ON_TERM": "ignore"}), json!({}));
    executable["run_options"] = json!({"grace_seconds": 5});
    ready(&mut conn, backend, executable).await;
    let begun = Instant::now();
    conn.act("end", backend, terminate(TerminationKind::Soft));
    conn.expect(backend, BackendStatus::Terminating).await;
    conn.expect(backend, BackendStatus::HardTerminating).await;
    assert!(begun.elapsed().as_millis() > 4_000, "{:?}", begun.elapsed());
    let ended = conn.expect(backend, BackendStatus::Terminated).await;
    assert!(matches!(ended, BackendState::Terminated { exit_code: None | Some(137), .. }), "{ended:?}");
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn a_hard_end_kills_at_once_also_a_paused_container() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let backend = "ba-paused";
    ready(&mut conn, backend, ground.executable(json!({}), json!({}))).await;
    ground.docker(&["pause", &ground.container(backend)]);
    conn.act("end", backend, terminate(TerminationKind::Hard));
    conn.expect(backend, BackendStatus::HardTerminating).await;
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn limits_and_network_are_the_engines() {
    let Some(ground) = Ground::new() else { return };
    let network = format!("{}-net", ground.name);
    ground.docker(&["network", "create", &network]);
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let limits = json!({"cpu_period": 50_000, "cpu_period_percent": 150, "cpu_time_limit": 60,
        "memory_limit_bytes": 100_000_000});
    let with = json!({"resource_limits": limits, "network_name": network});
    let address = ready(&mut conn, "ba-limited", ground.executable(json!({}), with)).await;
    assert!(page(address).await.contains("SESSION_BACKEND_ID=ba-limited"));
    let inspected = ground.inspect("ba-limited");
    let host = &inspected["HostConfig"];
    assert_eq!((&host["CpuPeriod"], &host["CpuQuota"]), (&json!(50_000), &json!(75_000)));
    assert_eq!((&host["Memory"], &host["MemorySwap"]), (&json!(100_000_000), &json!(100_000_000)));
    assert_eq!(host["Ulimits"], json!([{"Name": "cpu", "Hard": 60, "Soft": 60}]));
    assert!(inspected["NetworkSettings"]["Networks"].get(&network).is_some());
}

#[tokio::test]
async fn what_is_not_possible_is_refused_and_the_field_named() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    std::os::unix::fs::symlink("/etc", ground.mount_base().join("out")).unwrap();
    let missing = format!("{}-missing:1", ground.name);
    for (at, (executable, names)) in [
        (json!({"image": missing, "pull_policy": "Never"}), "executable.image names"),
        // Port 1 of this machine is no registry.
        (json!({"image": "127.0.0.1:1/app:1"}), "cannot pull image 127.0.0.1:1/app:1"),
        (json!({"image": ground.image, "pull_policy": "Maybe"}), "executable.pull_policy"),
        (json!({"image": ground.image, "network_name": "nowhere-at-all"}), "executable.network_name names"),
        (json!({"image": ground.image, "mount": "../x"}), "executable.mount"),
        (json!({"image": ground.image, "mount": "out/ssl"}), "executable.mount leads over"),
        (json!({"image": ground.image, "resource_limits": {"cpu_period": 1}}), "resource_limits.cpu_period"),
        (json!({"image": ground.image, "resource_limits": {"memory_limit_bytes": 1}}), "emory limit"),
        (json!({"image": ground.image, "resource_limits": {"memory_limit": 1}}), "has memory_limit,"),
        (json!({"command": ["true"]}), "executable.command"),
    ]
    .into_iter()
    .enumerate()
    {
        let backend = format!("ba-refused-{at}");
        spawn(&mut conn, &backend, executable.clone(), key("room", "")).await;
        let ended = conn
            .until("its end", |message| match message {
                MessageFromDrone::BackendEvent(event)
                    if event.state.status() == BackendStatus::Terminated =>
                {
                    assert_eq!(event.backend_id, backend);
                    Some(event.state)
                }
                _ => None,
            })
            .await;
        let reason = Some(TerminationReason::InternalError);
        assert!(matches!(ended, BackendState::Terminated { reason: r, .. } if r == reason), "{ended:?}");
        // A thread of its own writes the log.
        until(&format!("{executable}: {names} in the log"), || {
            ground.log().lines().any(|line| line.contains(&backend) && line.contains(names))
        })
        .await;
        assert!(!ground.exists(&backend));
    }
}

#[tokio::test]
async fn each_namespace_has_its_own_directory_for_a_key() {
    let Some(ground) = Ground::new() else { return };
    let (_fake, _drone, mut conn) = ground.connected(container_lease()).await;
    let mounted = |with: Value| ground.executable(json!({"EXIT_CODE": "0"}), with);
    for (backend, namespace, with, place) in [
        ("ba-a", "a", json!({"mount": true}), "@a/room"),
        ("ba-b", "b", json!({"mount": true}), "@b/room"),
        ("ba-none", "", json!({"mount": true}), "room"),
        ("ba-path", "a", json!({"mount": "x/y"}), "@a/x/y"),
        ("ba-no-mount", "", json!({"mount": false}), "none"),
    ] {
        spawn(&mut conn, backend, mounted(with), key("room", namespace)).await;
        for status in [
            BackendStatus::Loading,
            BackendStatus::Starting,
            BackendStatus::Waiting,
            BackendStatus::Terminated,
        ] {
            conn.expect(backend, status).await;
        }
        let place = ground.mount_base().join(place);
        let marks: Vec<String> = std::fs::read_dir(&place)
            .map(|entries| entries.map(|e| e.unwrap().file_name().into_string().unwrap()).collect())
            .unwrap_or_default();
        let expected = if backend == "ba-no-mount" { vec![] } else { vec![format!("started-{backend}")] };
        assert_eq!(marks, expected, "{}", place.display());
    }
}

#[tokio::test]
async fn only_the_drones_own_containers_are_ended_at_its_start() {
    let Some(ground) = Ground::new() else { return };
    let cluster = format!("io.holdfast.cluster={}", ground.cluster);
    let make = |name: &str, labels: &[&str]| {
        let name = format!("{}-{name}", ground.name);
        let mut arguments = vec!["create", "--name", &name];
        for label in labels {
            arguments.extend(["--label", label]);
        }
        arguments.extend(["-e", "SESSION_BACKEND_ID=x", "-e", "PORT=8080", &ground.image]);
        ground.docker(&arguments);
        name
    };
    let backend = "io.holdfast.backend=ba-x";
    let created = make("created", &[&cluster, "io.holdfast.drone=dr-test", backend]);
    let running = make("running", &[&cluster, "io.holdfast.drone=dr-test", backend]);
    let others = make("others", &[&cluster, "io.holdfast.drone=dr-test2", backend]);
    let nobodys = make("nobodys", &[]);
    let elsewhere = make("elsewhere", &["io.holdfast.cluster=other", "io.holdfast.drone=dr-test", backend]);
    for container in [&running, &others, &nobodys] {
        ground.docker(&["start", container]);
    }
    let mut fake = Fake::start(container_lease()).await;
    let drone = ground.drone(&fake);
    fake.conn().await;
    for container in [&created, &running] {
        until_within(START_TIMEOUT, "it is ended", || !ground.docker_can(&["inspect", container])).await;
    }
    for container in [&others, &nobodys, &elsewhere] {
        let state = ground.docker(&["inspect", "-f", "{{.State.Status}}", container]);
        assert_eq!(state, if container == &elsewhere { "created" } else { "running" }, "{container}");
    }
    // And later on. The drone pauses, or its sweep could remove the container before that has started.
    drone.signal(Signal::SIGSTOP);
    wait_until_stopped(drone.process.id());
    let later = make("later", &[&cluster, "io.holdfast.drone=dr-test", backend]);
    ground.docker(&["start", &later]);
    drone.signal(Signal::SIGCONT);
    until_within(START_TIMEOUT, "it is ended", || !ground.docker_can(&["inspect", &later])).await;
    assert!(ground.docker_can(&["inspect", &others]));
}
