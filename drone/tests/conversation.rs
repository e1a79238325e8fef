//! A real drone, its guards and backends, and a controller that the test plays: what is said on the socket.

use crate::common::*;
use holdfast_api::drone::{
    Action, MessageFromDrone, MessageToDrone, RenewKeysResponse, RenewRefusal, RenewedKey,
};
use holdfast_api::{BackendState, BackendStatus, TerminationKind, TerminationReason};
use holdfast_guard::open_files::{OpenFiles, WANTED};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

const FOREVER: &str = "exec sleep 300";

/// Ends within 20 ms of SIGTERM.
const GRACEFUL: &str = "trap 'exit 3' TERM; echo up; while :; do sleep 0.02; done";

pub(crate) const STUBBORN: &str = "trap '' TERM; echo up; while :; do sleep 300; done";

fn refusal(backend: &str, refused: RenewRefusal) -> MessageToDrone {
    let key = RenewedKey { backend: backend.to_owned(), deadlines: None, refused: Some(refused) };
    MessageToDrone::RenewKeysResponse(RenewKeysResponse { keys: vec![key] })
}

#[tokio::test]
async fn from_handshake_to_terminated() {
    let (_fake, _dir, drone, mut conn) = connected(short_lease()).await;
    assert_eq!(conn.handshake.name, "dr-test");
    assert!(conn.handshake.incarnation.as_ref().is_some_and(|i| i.len() == 32));
    assert_eq!((conn.path_cluster.as_str(), conn.pool.as_str()), ("c.example:1", "p"));
    // A heartbeat first, and then often enough for the lease.
    let MessageFromDrone::Heartbeat(first) = conn.any().await else { panic!("a heartbeat comes first") };
    let mut previous = first.local_time;
    conn.until("two heartbeats within the time to a renewal", |message| {
        let MessageFromDrone::Heartbeat(next) = message else { return None };
        let gap_ms = next.local_time - std::mem::replace(&mut previous, next.local_time);
        assert!(gap_ms >= 0);
        (gap_ms < 600).then_some(())
    })
    .await;

    let backend = "ba-whole-life";
    let script = "env; trap 'exit 3' TERM; echo up; while :; do sleep 0.02; done";
    conn.spawn(backend, script).await;
    conn.expect(backend, BackendStatus::Loading).await;
    conn.expect(backend, BackendStatus::Starting).await;
    let address = conn.expect(backend, BackendStatus::Waiting).await.address().unwrap();
    drone.wrote(backend, "up\n").await;
    // Not ready before something answers at its port.
    let server = answer_http(address).await;
    assert_eq!(conn.expect(backend, BackendStatus::Ready).await.address(), Some(address));
    server.abort();

    let env = drone.output(backend);
    for expected in [
        format!("PORT={}", address.port()),
        format!("SESSION_BACKEND_ID={backend}"),
        "SESSION_BACKEND_KEY=room".to_owned(),
        format!("SESSION_BACKEND_FENCING_TOKEN={TOKEN}"),
        "SESSION_BACKEND_STATIC_TOKEN=st".to_owned(),
        "MINE=yes".to_owned(),
    ] {
        assert!(env.lines().any(|line| line == expected), "{expected} in {env}");
    }
    assert!(!env.contains("RUST_LOG"), "the drone's own environment is not passed on");

    // Renewed until well past the first hard deadline; a repeated spawn changes nothing.
    let first_hard_at = conn.lease.deadlines(first.local_time).hard_terminate_at;
    loop {
        let renewal = conn.renewal().await;
        assert_eq!((renewal.keys[0].backend.as_str(), renewal.keys[0].token), (backend, TOKEN));
        if renewal.local_time > first_hard_at + 500 {
            break;
        }
    }
    conn.act("again", backend, conn.spawn_action(script, conn.latest_heartbeat));
    conn.until("an acknowledgement", |message| match message {
        MessageFromDrone::AckAction { action_id } if action_id == "again" => Some(()),
        MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
        _ => None,
    })
    .await;

    conn.act("end", backend, terminate(TerminationKind::Soft));
    let (last_status, reason) = (BackendStatus::Ready, TerminationReason::External);
    assert_eq!(
        conn.expect(backend, BackendStatus::Terminating).await,
        BackendState::Terminating { last_status, termination: TerminationKind::Soft, reason }
    );
    let termination = Some(TerminationKind::Soft);
    assert_eq!(
        conn.expect(backend, BackendStatus::Terminated).await,
        BackendState::Terminated {
            last_status,
            termination,
            reason: Some(reason),
            exit_code: Some(3),
            signal: None,
            message: None
        }
    );
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn events_are_repeated_until_acknowledged_also_over_a_new_session() {
    let (mut fake, _dir, _drone, mut conn) = connected(long_lease()).await;
    conn.acknowledge = false;
    let now = conn.heartbeat().await;
    let mut sent = Vec::new();
    // A refused spawn has exactly one event, whereas the states of a start are grouped by their timing.
    for backend in ["ba-repeat-1", "ba-repeat-2", "ba-repeat-3"] {
        let mut spawn = conn.spawn_action("", now);
        let Action::Spawn { executable, .. } = &mut spawn else { unreachable!() };
        *executable = serde_json::json!({});
        conn.act(backend, backend, spawn);
        let event = conn.event().await;
        assert_eq!((event.backend_id.as_str(), event.state.status()), (backend, BackendStatus::Terminated));
        sent.push(event);
    }
    // Nothing is acknowledged: all again, in order, the same.
    for event in &sent {
        assert_eq!(conn.event().await, *event);
    }
    // The second is: then only the others over a new session.
    conn.send(MessageToDrone::AckEvent { event_id: sent[1].event_id });
    conn.send_raw("not json");
    conn.send_raw(r#"{"FromTheFuture":{}}"#);
    conn.act("marker", "ba-unknown", terminate(TerminationKind::Soft));
    conn.until("the marker", |message| {
        matches!(message, MessageFromDrone::AckAction { action_id } if action_id == "marker").then_some(())
    })
    .await;
    let incarnation = conn.handshake.incarnation.clone();
    conn.drop_it();
    let mut conn = fake.conn().await;
    assert_eq!(conn.handshake.incarnation, incarnation, "one for each process, not for each session");
    assert_eq!(conn.event().await, sent[0]);
    assert_eq!(conn.event().await, sent[2]);
}

#[tokio::test]
async fn a_spawn_that_comes_too_late_or_from_another_time_is_not_started() {
    let (_fake, dir, _drone, mut conn) = connected(lease(100, 300, 10_000)).await;
    let now = conn.heartbeat().await;
    let hour_ms = 3_600_000;
    let script = format!("touch {}/started", dir.path().display());
    // Of a process whose clock was ahead. Its guard may run the backend: nothing is reported, or the key would be free.
    conn.act("ba-future", "ba-future", conn.spawn_action(&script, now + hour_ms));
    conn.until("an acknowledgement", |message| match message {
        MessageFromDrone::AckAction { action_id } if action_id == "ba-future" => Some(()),
        MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
        _ => None,
    })
    .await;
    // Past the soft deadline of its own time: reported. (So nothing was reported for the other before.)
    while conn.heartbeat().await < now + 300 {}
    conn.act("a", "ba-late", conn.spawn_action(&script, now));
    assert_eq!(
        conn.expect("ba-late", BackendStatus::Terminated).await,
        BackendState::Terminated {
            last_status: BackendStatus::Scheduled,
            termination: None,
            reason: Some(TerminationReason::KeyExpired),
            exit_code: None,
            signal: None,
            message: Some("its soft deadline has passed".to_owned()),
        }
    );
    assert!(!dir.path().join("started").exists());
}

#[tokio::test]
async fn a_backend_that_is_not_the_holder_is_killed_at_once() {
    let (_fake, _dir, drone, mut conn) = connected(short_lease()).await;
    conn.waiting("ba-not-holder", STUBBORN).await;
    drone.wrote("ba-not-holder", "up").await;
    conn.renew = false;
    let asked = conn.renewal().await;
    conn.send(refusal("ba-not-holder", RenewRefusal::NotHolder));
    conn.expect("ba-not-holder", BackendStatus::HardTerminating).await;
    let event = conn.event().await;
    assert_eq!(event.state.status(), BackendStatus::Terminated);
    assert_eq!(alive("ba-not-holder"), 0);
    assert!(event.timestamp < conn.lease.deadlines(asked.local_time).renew_at + 1_500);
}

#[tokio::test]
async fn a_backend_whose_renewal_is_prevented_ends_on_the_timeline() {
    let (_fake, _dir, drone, mut conn) = connected(short_lease()).await;
    conn.waiting("ba-prevented", STUBBORN).await;
    drone.wrote("ba-prevented", "up").await;
    let granted = conn.renewal().await.local_time;
    conn.renew = false;
    conn.renewal().await;
    conn.send(refusal("ba-prevented", RenewRefusal::RenewalPrevented));
    let deadlines = conn.lease.deadlines(granted);
    // Requests that were on the way when the refusal came may follow; then none.
    let soft = conn.event().await;
    assert!(matches!(
        soft.state,
        BackendState::Terminating {
            reason: TerminationReason::KeyExpired,
            last_status: BackendStatus::Waiting,
            ..
        }
    ));
    assert!(soft.timestamp >= deadlines.soft_terminate_at && soft.timestamp < deadlines.hard_terminate_at);
    let hard = conn.event().await;
    assert_eq!(hard.state.status(), BackendStatus::HardTerminating);
    assert!(hard.timestamp >= deadlines.hard_terminate_at);
    let over = conn.event().await;
    assert_ended_by(&over.state, Some(TerminationKind::Hard), Some(TerminationReason::KeyExpired));
    assert!(over.timestamp < deadlines.hard_terminate_at + 1_500);
    assert_eq!(alive("ba-prevented"), 0);
}

#[tokio::test]
async fn an_unanswered_renewal_is_repeated_and_asked_again_over_a_new_session() {
    let (mut fake, _dir, _drone, mut conn) = connected(short_lease()).await;
    conn.renew = false;
    conn.waiting("ba-renewed", GRACEFUL).await;
    let first = conn.renewal().await;
    let repeated = conn.renewal().await;
    assert_eq!(first.keys, repeated.keys);
    assert!(repeated.local_time > first.local_time);
    conn.drop_it();
    let mut conn = fake.conn().await;
    conn.renew = false;
    let again = conn.renewal().await;
    assert!(again.local_time > repeated.local_time);
    conn.grant(&again);
    // It counted: the next one comes when it is due.
    let next = conn.renewal().await;
    let renew_at = conn.lease.deadlines(again.local_time).renew_at;
    assert!(next.local_time >= renew_at - 20, "{} before {renew_at}", next.local_time);
}

#[tokio::test]
async fn without_controller_and_drone_a_backend_ends_at_its_deadlines() {
    let (mut fake, dir, mut drone, mut conn) = connected(lease(500, 1_500, 2_500)).await;
    let backend = "ba-orphan";
    conn.renew = false;
    conn.waiting(backend, "trap '' TERM; setsid sleep 300 & echo up; while :; do sleep 300; done").await;
    drone.wrote(backend, "up").await;
    until("all of it runs", || alive(backend) >= 3).await;
    let heard = Instant::now();
    drone.process.kill().unwrap();
    drone.process.wait().unwrap();
    // The drone's death alone does not end it.
    populated(backend, 3).await;
    // By this a later drone knows that the directory is in use.
    let guard_log = std::fs::File::open(dir.path().join("backends").join(backend).join("guard.log")).unwrap();
    assert!(guard_log.try_lock().is_err());
    vanished(backend).await;
    until("the guard ends", || guard_log.try_lock().is_ok()).await;
    assert!(heard.elapsed() < Duration::from_millis(2_500 + 1_500));
    // Its data directory is free for the next one.
    let (_next, again) = fake.start_drone(dir.path()).await;
    assert_ne!(again.handshake.incarnation, conn.handshake.incarnation);
}

#[tokio::test]
async fn a_stopping_drone_ends_and_reports_its_backends_and_exits_with_0() {
    let (_fake, _dir, mut drone, mut conn) = connected(long_lease()).await;
    conn.waiting("ba-stop", GRACEFUL).await;
    drone.wrote("ba-stop", "up").await;
    drone.signal(Signal::SIGTERM);
    conn.expect("ba-stop", BackendStatus::Terminating).await;
    let terminated = conn.expect("ba-stop", BackendStatus::Terminated).await;
    assert!(matches!(
        terminated,
        BackendState::Terminated { reason: Some(TerminationReason::Swept), exit_code: Some(3), .. }
    ));
    assert_eq!(drone.ended().await.code(), Some(0));
}

#[tokio::test]
async fn a_repeated_spawn_does_not_make_a_stopping_drone_report_an_end() {
    let (_fake, _dir, mut drone, mut conn) = connected(long_lease()).await;
    let backend = "ba-repeated";
    conn.waiting(backend, STUBBORN).await;
    drone.wrote(backend, "up").await;
    drone.signal(Signal::SIGTERM);
    conn.expect(backend, BackendStatus::Terminating).await;
    // All events so far are acknowledged by then.
    conn.heartbeat().await;
    for (action_id, script) in [("the same", STUBBORN), ("no program", "")] {
        let mut spawn = conn.spawn_action(script, conn.latest_heartbeat);
        if let (Action::Spawn { executable, .. }, true) = (&mut spawn, script.is_empty()) {
            *executable = serde_json::json!({});
        }
        conn.act(action_id, backend, spawn);
        conn.until("an acknowledgement", |message| match message {
            MessageFromDrone::AckAction { action_id: id } if id == action_id => Some(()),
            MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
            _ => None,
        })
        .await;
    }
    // What it has not started is left to the next drone.
    conn.act("new", "ba-new-talk", conn.spawn_action(FOREVER, conn.latest_heartbeat));
    conn.act("the same again", backend, conn.spawn_action(STUBBORN, conn.latest_heartbeat));
    conn.until("the later one is acknowledged", |message| match message {
        MessageFromDrone::AckAction { action_id } => {
            assert_eq!(action_id, "the same again");
            Some(())
        }
        MessageFromDrone::BackendEvent(event) => panic!("{event:?}"),
        _ => None,
    })
    .await;
    assert!(alive(backend) > 0);
    drone.signal(Signal::SIGTERM);
    conn.expect(backend, BackendStatus::HardTerminating).await;
    conn.expect(backend, BackendStatus::Terminated).await;
    assert_eq!(drone.ended().await.code(), Some(0));
    assert_eq!(alive(backend), 0);
}

#[tokio::test]
async fn a_second_signal_kills() {
    let (_fake, _dir, mut drone, mut conn) = connected(long_lease()).await;
    conn.waiting("ba-stop-twice", STUBBORN).await;
    drone.wrote("ba-stop-twice", "up").await;
    drone.signal(Signal::SIGINT);
    conn.expect("ba-stop-twice", BackendStatus::Terminating).await;
    drone.signal(Signal::SIGINT);
    conn.expect("ba-stop-twice", BackendStatus::HardTerminating).await;
    conn.expect("ba-stop-twice", BackendStatus::Terminated).await;
    assert_eq!(drone.ended().await.code(), Some(0));
    assert_eq!(alive("ba-stop-twice"), 0);
}

/// Whether this process has `CAP_SYS_RESOURCE`, and so its children.
fn may_raise_limits() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:")).unwrap().trim();
    u64::from_str_radix(effective, 16).unwrap() & (1 << 24) != 0
}

#[tokio::test]
async fn the_drone_raises_its_limit_of_open_files_and_not_its_backends() {
    use std::os::unix::process::CommandExt;
    const SOFT: u64 = 256;
    let mut fake = Fake::start(long_lease()).await;
    let dir = tempfile::tempdir().unwrap();
    let given = OpenFiles { soft: SOFT, hard: 4_096 };
    let mut command = Drone::command(&fake.url, dir.path());
    // SAFETY: async-signal-safe.
    unsafe { command.pre_exec(move || given.apply()) };
    let drone = Drone { process: command.spawn().unwrap(), data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    conn.waiting("ba-files", "echo soft=$(ulimit -Sn).; exec sleep 300").await;
    drone.wrote("ba-files", &format!("soft={SOFT}.\n")).await;
    let limits = std::fs::read_to_string(format!("/proc/{}/limits", drone.process.id())).unwrap();
    let line = limits.lines().find(|line| line.starts_with("Max open files")).unwrap();
    // With the right to do so it raises even that, to what 20,000 backends need.
    let hard = if may_raise_limits() { given.hard.max(WANTED) } else { given.hard }.to_string();
    assert_eq!(line.split_ascii_whitespace().skip(3).take(2).collect::<Vec<_>>(), [&hard, &hard]);
}

#[tokio::test]
async fn a_drone_whose_name_is_taken_tries_again() {
    let mut fake = Fake::start(short_lease()).await;
    fake.set(|setting| setting.refuse_with = Some(holdfast_api::drone::CLOSE_NAME_TAKEN));
    let dir = tempfile::tempdir().unwrap();
    let mut drone = Drone::start(&fake.url, dir.path());
    fake.refusals(2).await;
    assert!(drone.process.try_wait().unwrap().is_none(), "it does not give up");
    fake.set(|setting| setting.refuse_with = None);
    fake.conn().await;
}

#[tokio::test]
async fn another_cluster_ends_the_backends_of_the_old_one_first() {
    let (mut fake, dir, drone, mut conn) = connected(long_lease()).await;
    conn.waiting("ba-old", STUBBORN).await;
    drone.wrote("ba-old", "up").await;
    fake.set(|setting| setting.cluster_id = "cluster-2".to_owned());
    conn.drop_it();
    let mut conn = fake.conn().await;
    let now = conn.heartbeat().await;
    // As a controller does: until it is acknowledged.
    let spawn = conn.spawn_action(FOREVER, now);
    let event = soon("the new cluster's backend starts", async {
        loop {
            conn.act("spawn", "ba-new-talk", spawn.clone());
            let message = conn.any().await;
            if let MessageFromDrone::BackendEvent(event) = message
                && event.backend_id == "ba-new-talk"
            {
                return event;
            }
        }
    })
    .await;
    assert_eq!(event.state, BackendState::Loading);
    assert_eq!(alive("ba-old"), 0);
    assert_eq!(std::fs::read_to_string(dir.path().join("cluster_id")).unwrap(), "cluster-2");
}

#[tokio::test]
async fn the_session_follows_the_leader() {
    let (mut a, mut b) = (Fake::start(short_lease()).await, Fake::start(short_lease()).await);
    let (url_a, url_b) = (a.url.clone(), b.url.clone());
    a.set(|setting| setting.leader = Some(url_b.clone()));
    let dir = tempfile::tempdir().unwrap();
    // It knows only the follower, and is sent on.
    let _drone = Drone::start(&a.url, dir.path());
    b.conn().await.heartbeat().await;
    // The leader changes: it moves.
    for fake in [&a, &b] {
        fake.set(|setting| setting.leader = Some(url_a.clone()));
    }
    a.conn().await.heartbeat().await;
}

#[tokio::test]
async fn a_follower_will_do_while_the_leader_cannot_be_reached() {
    let mut fake = Fake::start(short_lease()).await;
    fake.set(|setting| setting.leader = Some("http://127.0.0.1:9".to_owned()));
    let dir = tempfile::tempdir().unwrap();
    let _drone = Drone::start(&fake.url, dir.path());
    fake.conn().await.heartbeat().await;
}

#[tokio::test]
async fn a_stopped_drone_does_not_keep_its_backends_alive() {
    let (mut fake, _dir, drone, mut conn) = connected(lease(500, 1_500, 2_500)).await;
    conn.waiting("ba-stopped", STUBBORN).await;
    drone.wrote("ba-stopped", "up").await;
    drone.signal(Signal::SIGSTOP);
    vanished("ba-stopped").await;
    drone.signal(Signal::SIGCONT);
    // The old session may be dropped as silent by then.
    let mut states = Vec::new();
    loop {
        let message = tokio::select! {
            message = conn.any_or_never() => message,
            new = fake.conn() => {
                conn = new;
                continue;
            }
        };
        if let MessageFromDrone::BackendEvent(event) = message {
            states.push(event.state.status());
            if let BackendState::Terminated { reason, .. } = event.state {
                assert_eq!(reason, Some(TerminationReason::KeyExpired));
                break;
            }
        }
    }
    assert!(states.contains(&BackendStatus::HardTerminating), "{states:?}");
}

#[tokio::test]
async fn many_backends_are_renewed_in_few_messages() {
    const BACKENDS: usize = 50;
    let (_fake, _dir, _drone, mut conn) = connected(lease(5_000, 15_000, 20_000)).await;
    let now = conn.heartbeat().await;
    for n in 0..BACKENDS {
        conn.act(&format!("a{n}"), &format!("ba-many-{n}"), conn.spawn_action(FOREVER, now));
    }
    let mut addresses = std::collections::HashSet::new();
    while addresses.len() < BACKENDS {
        if let Some(address) = conn.event().await.state.address() {
            addresses.insert(address);
        }
    }
    // All were acquired at the same moment, so all are due together.
    assert_eq!(conn.renewal().await.keys.len(), BACKENDS);
    for n in 0..BACKENDS {
        conn.act(&format!("t{n}"), &format!("ba-many-{n}"), terminate(TerminationKind::Hard));
    }
    let mut over = 0;
    while over < BACKENDS {
        let event = conn.event().await;
        if event.state.status() == BackendStatus::Terminated {
            assert_eq!(alive(&event.backend_id), 0);
            over += 1;
        }
    }
}

#[test]
fn wrong_use_exits_with_2_and_names_the_flag() {
    let dir = tempfile::tempdir().unwrap();
    for (extra, flag) in [
        (["--runtime", "podman"], "--runtime"),
        (["--mount-base", "/nowhere/at/all"], "--mount-base"),
        (["--name", "a"], "--name"),
        (["--ip", "nowhere"], "--ip"),
        (["--cluster", "a b"], "--cluster"),
        (["--data-dir", "/proc/nowhere"], "--data-dir"),
    ] {
        let mut command = std::process::Command::new(DRONE);
        let mut flags = vec!["--name", "dr-a", "--controller", "http://h:1", "--cluster", "c", "--data-dir"];
        let path = dir.path().to_str().unwrap().to_owned();
        flags.push(&path);
        if flag == "--mount-base" {
            // Without the second flag, an ordinary user is refused for another reason.
            flags.extend(["--runtime", "docker", "--engine-kills", "true"]);
        }
        match flags.iter().position(|f| *f == extra[0]) {
            Some(at) => flags[at + 1] = extra[1],
            None => flags.extend(extra),
        }
        let output = command.envs(UNISOLATED).args(&flags).output().unwrap();
        let message = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{message}");
        assert!(message.contains(flag.trim_start_matches("--")), "{flag} in {message}");
    }
}

/// How the states are grouped depends on the machine's speed. `waiting` must come without a later state to carry it.
#[tokio::test]
async fn every_early_state_comes_in_a_report_and_the_spawn_gets_no_acknowledgement() {
    let (_fake, _dir, _drone, mut conn) = connected(long_lease()).await;
    conn.splits_reports = false;
    let backend = "ba-joined";
    conn.spawn(backend, FOREVER).await;
    let mut states: Vec<BackendState> = Vec::new();
    let address = conn
        .until("the address", |message| match message {
            MessageFromDrone::BackendReport(report) => {
                assert!(report.held_ms > 0, "{report:?}");
                states.extend(report.states().cloned());
                report.event.state.address()
            }
            MessageFromDrone::BackendEvent(_) | MessageFromDrone::AckAction { .. } => panic!("{message:?}"),
            _ => None,
        })
        .await;
    assert_eq!(states, [BackendState::Loading, BackendState::Starting, BackendState::Waiting { address }]);
    conn.act("end", backend, terminate(TerminationKind::Hard));
    vanished(backend).await;
}

/// The signal follows each start within the time for which the drone holds its states, unless the machine is slow.
#[tokio::test]
async fn a_drone_that_is_reloaded_first_sends_the_states_that_it_holds() {
    for round in 0..4 {
        let mut fake = Fake::start(long_lease()).await;
        let dir = tempfile::tempdir().unwrap();
        let (mut drone, mut conn) = fake.start_drone(dir.path()).await;
        let backend = format!("ba-held-{round}");
        conn.spawn(&backend, FOREVER).await;
        populated(&backend, 1).await;
        drone.signal(Signal::SIGHUP);
        let mut states = Vec::new();
        while let Some(message) = conn.any_until_gone().await {
            if let MessageFromDrone::BackendEvent(event) = message {
                states.push(event.state);
            }
        }
        assert_eq!(states.first(), Some(&BackendState::Loading), "{states:?}");
        drone.ended().await;
        let (_next, conn) = fake.start_drone(dir.path()).await;
        conn.act("end", &backend, terminate(TerminationKind::Hard));
        vanished(&backend).await;
    }
}
