//! When a backend counts as ready, and how long it may take to end.

use crate::common::*;
use holdfast_api::drone::Action;
use holdfast_api::{BackendState, BackendStatus, TerminationKind, TerminationReason};
use serde_json::{Value, json};
use std::net::SocketAddr;

/// Spawns a script with these run options and brings it to `waiting`; returns its address.
pub async fn spawn(conn: &mut Conn, backend: &str, script: &str, options: Value) -> SocketAddr {
    let local_time = conn.heartbeat().await;
    let mut spawn = conn.spawn_action(script, local_time);
    let Action::Spawn { executable, .. } = &mut spawn else { unreachable!("a spawn") };
    executable["run_options"] = options;
    conn.act(&format!("spawn-{backend}"), backend, spawn);
    conn.expect(backend, BackendStatus::Loading).await;
    conn.expect(backend, BackendStatus::Starting).await;
    conn.expect(backend, BackendStatus::Waiting).await.address().unwrap()
}

#[tokio::test]
async fn a_backend_that_never_listens_ends_with_a_hint() {
    let (_fake, _dir, drone, mut conn) = connected(short_lease()).await;
    let script = "echo $HOST $SESSION_BACKEND_FENCING_TOKEN $HOLDFAST_PROXY_SECRET; exec sleep 300";
    let options = json!({"ready_timeout_seconds": 1, "proxy_secret": "hunter2"});
    spawn(&mut conn, "ba-silent-readiness", script, options).await;
    conn.expect("ba-silent-readiness", BackendStatus::Terminating).await;
    let state = conn.expect("ba-silent-readiness", BackendStatus::Terminated).await;
    let BackendState::Terminated { reason, message, signal, .. } = state else { unreachable!() };
    assert_eq!((reason, signal), (Some(TerminationReason::StartupTimeout), Some(15)));
    let message = message.unwrap();
    assert!(message.starts_with("nothing answered HTTP at 127.0.0.1:"), "{message}");
    assert!(message.contains("within 1 s; nothing listens on port "), "{message}");
    assert!(message.ends_with(r#"set "ready": "none""#), "{message}");
    assert_eq!(drone.output("ba-silent-readiness"), format!("127.0.0.1 {TOKEN} hunter2\n"));
}

/// Its key would expire within the grace, so it has to be renewed until the end.
#[tokio::test]
async fn a_soft_end_lasts_as_long_as_the_backends_own_grace() {
    let (_fake, _dir, drone, mut conn) = connected(short_lease()).await;
    let script = "trap 'echo asked' TERM; echo up; while :; do sleep 0.1; done";
    spawn(&mut conn, "ba-slow-readiness", script, json!({"ready": "none", "grace_seconds": 6})).await;
    conn.expect("ba-slow-readiness", BackendStatus::Ready).await;
    drone.wrote("ba-slow-readiness", "up").await;
    let begun = tokio::time::Instant::now();
    conn.act("end", "ba-slow-readiness", terminate(TerminationKind::Soft));
    conn.expect("ba-slow-readiness", BackendStatus::Terminating).await;
    drone.wrote("ba-slow-readiness", "asked").await;
    conn.expect("ba-slow-readiness", BackendStatus::HardTerminating).await;
    let lasted = begun.elapsed().as_millis();
    assert!((5_900..9_000).contains(&lasted), "{lasted} ms, and its lease has 4 s");
    conn.expect("ba-slow-readiness", BackendStatus::Terminated).await;
    assert_eq!(alive("ba-slow-readiness"), 0);
}
