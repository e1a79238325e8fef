//! What a drone says of a backend that does not start, or that a signal ends.

use crate::common::{Conn, Fake, long_lease};
use holdfast_api::drone::Action;
use holdfast_api::{BackendState, BackendStatus, TerminationReason};
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt;

/// Spawns an executable and returns how the backend has ended.
async fn end_of(conn: &mut Conn, backend: &str, executable: Value) -> BackendState {
    if conn.latest_heartbeat == i64::MIN {
        conn.heartbeat().await;
    }
    let local_time = conn.latest_heartbeat;
    let Action::Spawn { key, static_token, incarnation, .. } = conn.spawn_action("", local_time) else {
        unreachable!("a spawn")
    };
    conn.act(backend, backend, Action::Spawn { executable, key, static_token, incarnation });
    loop {
        let event = conn.event().await;
        if event.state.status() == BackendStatus::Terminated {
            assert_eq!(event.backend_id, backend);
            return event.state;
        }
    }
}

#[tokio::test]
async fn a_backend_that_cannot_start_says_what_is_missing() {
    let mut fake = Fake::start(long_lease()).await;
    let data = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    for (name, content) in [("script", "#!/no/such/python3 -u\n"), ("text", "no program")] {
        std::fs::write(path(name), content).unwrap();
    }
    std::fs::set_permissions(path("script"), PermissionsExt::from_mode(0o755)).unwrap();
    let (_drone, mut conn) = fake.start_drone(data.path()).await;
    for (backend, executable, expected) in [
        (
            "ba-program",
            json!({"command": ["/no/such/prog"]}),
            "/no/such/prog: No such file or directory".to_owned(),
        ),
        (
            "ba-name",
            json!({"command": ["no-such-prog"]}),
            "no-such-prog: No such file or directory".to_owned(),
        ),
        (
            "ba-interpreter",
            json!({"command": [path("script")]}),
            format!("{}: its interpreter /no/such/python3: No such file or directory", path("script")),
        ),
        ("ba-text", json!({"command": [path("text")]}), format!("{}: Permission denied", path("text"))),
        (
            "ba-cwd",
            json!({"command": ["true"], "cwd": "/no/such/dir"}),
            "cwd /no/such/dir: No such file or directory".to_owned(),
        ),
        (
            "ba-nothing",
            json!({}),
            "spawn_config.executable must have a command (process) or an image (container)".to_owned(),
        ),
        (
            "../escape",
            json!({"command": ["true"]}),
            "backend_id may contain only a-z, 0-9 and '-'".to_owned(),
        ),
        (
            "ba-image",
            json!({"image": "app"}),
            "spawn_config.executable.image is for a drone that runs containers; this one runs processes"
                .to_owned(),
        ),
    ] {
        let state = end_of(&mut conn, backend, executable).await;
        let BackendState::Terminated { reason, exit_code, signal, message, .. } = state else {
            unreachable!("it is terminated")
        };
        assert_eq!(
            (reason, exit_code, signal),
            (Some(TerminationReason::InternalError), None, None),
            "{backend}"
        );
        assert_eq!(message, Some(expected));
    }
}

#[tokio::test]
async fn a_backend_that_a_signal_ends_says_which() {
    let mut fake = Fake::start(long_lease()).await;
    let data = tempfile::tempdir().unwrap();
    let (_drone, mut conn) = fake.start_drone(data.path()).await;
    let state = end_of(&mut conn, "ba-killed-start", json!({"command": ["sh", "-c", "kill -SEGV $$"]})).await;
    let expected = BackendState::Terminated {
        last_status: BackendStatus::Waiting,
        termination: None,
        reason: None,
        exit_code: Some(139),
        signal: Some(11),
        message: None,
    };
    assert_eq!(state, expected);
}
