//! What a drone says of a backend that does not start, or that a signal ends.

use crate::common::{Conn, Fake, connected, long_lease};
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

fn write_program(path: &str, content: &[u8]) {
    std::fs::write(path, content).unwrap();
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).unwrap();
}

#[tokio::test]
async fn a_backend_that_cannot_start_says_what_is_missing() {
    let mut fake = Fake::start(long_lease()).await;
    let data = tempfile::tempdir().unwrap();
    let files = tempfile::tempdir().unwrap();
    let path = |name: &str| files.path().join(name).to_str().unwrap().to_owned();
    for (name, content) in [("script", "#!/no/such/python3 -u\n"), ("crlf", "#!/bin/sh\r\n")] {
        write_program(&path(name), content.as_bytes());
    }
    std::fs::write(path("text"), "no program").unwrap();
    let missing = |name: &str, why: &str| format!("{name}: No such file or directory ({why})");
    let (_drone, mut conn) = fake.start_drone(data.path()).await;
    for (backend, executable, expected) in [
        (
            "ba-program",
            json!({"command": ["/no/such/prog"]}),
            missing("/no/such/prog", "the path must exist on the drone's machine"),
        ),
        (
            "ba-name",
            json!({"command": ["no-such-prog"]}),
            missing("no-such-prog", "it is not in the backend's PATH on its drone"),
        ),
        (
            "ba-interpreter",
            json!({"command": [path("script")]}),
            format!("{}: its interpreter /no/such/python3: No such file or directory", path("script")),
        ),
        (
            "ba-text",
            json!({"command": [path("text")]}),
            format!(
                "{}: Permission denied (it is not executable; run chmod +x, or put its interpreter before it)",
                path("text")
            ),
        ),
        (
            "ba-directory",
            json!({"command": ["/usr"]}),
            "/usr: Permission denied (it is a directory, not a program)".to_owned(),
        ),
        (
            "ba-crlf",
            json!({"command": [path("crlf")]}),
            format!("{}: it has Windows line endings (CRLF); save it with LF line endings", path("crlf")),
        ),
        (
            "ba-line",
            json!({"command": ["sleep 9"]}),
            missing(
                "sleep…",
                "the whole string was taken for the program's name; give each argument separately, or use sh -c",
            ),
        ),
        (
            "ba-bare",
            json!({"command": ["script"], "cwd": files.path(), "env": {"PATH": "/none"}}),
            missing("script", "a bare name is looked up only in the PATH; write ./script"),
        ),
        (
            "ba-relative",
            json!({"command": ["./serve"], "cwd": "/usr"}),
            missing(
                "./serve",
                "a relative path starts at the backend's working directory on its drone, /usr; give an absolute \
                 path, or upload the directory with --code",
            ),
        ),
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
async fn the_output_of_a_backend_that_cannot_start_says_why() {
    let (_fake, _data, drone, mut conn) = connected(long_lease()).await;
    let files = tempfile::tempdir().unwrap();
    write_program(files.path().join("crlf").to_str().unwrap(), b"#!/bin/sh\r\n");
    end_of(&mut conn, "ba-said-once", json!({"command": ["./crlf"], "cwd": files.path()})).await;
    assert_eq!(
        drone.output("ba-said-once"),
        "holdfast: not started: ./crlf: it has Windows line endings (CRLF); save it with LF line endings\n"
    );
}

#[tokio::test]
async fn a_mistake_that_shows_only_after_the_exec_is_named_in_the_message_and_the_output() {
    let (_fake, _data, drone, mut conn) = connected(long_lease()).await;
    let files = tempfile::tempdir().unwrap();
    let for_s390x = [&b"\x7fELF\x02\x02"[..], &[0; 12], &[0, 22]].concat();
    for (name, content) in [
        ("bom", "\u{feff}#!/bin/sh\nexit 1\n".as_bytes()),
        ("crlf.sh", b"#!/usr/bin/env sh\r\nexit 1\r\n"),
        ("env", b"#!/usr/bin/env no-such-python\n"),
        ("plain", b"exit 1\n"),
        ("foreign", &for_s390x),
    ] {
        write_program(files.path().join(name).to_str().unwrap(), content);
    }
    let cases: [(&[&str], &str); 9] = [
        (&["./bom"], "./bom begins with a byte order mark"),
        (&["./crlf.sh"], "./crlf.sh has Windows line endings"),
        (&["sh", "crlf.sh"], "crlf.sh has Windows line endings"),
        (&["./env"], "./env: its interpreter no-such-python is not in the PATH"),
        (&["./plain"], "./plain has no #! line"),
        (&["./foreign"], "./foreign is built for s390x"),
        (
            &["sh", "app.sh"],
            "app.sh does not exist (a relative path starts at the backend's working directory",
        ),
        (&["false", "--port=${PORT}"], "the program gets $PORT as literal text"),
        (&["cat", "$HOST:$PORT"], "the program gets $HOST as literal text"),
    ];
    for (number, (command, expected)) in cases.into_iter().enumerate() {
        let backend = format!("ba-warned-{number}");
        let state = end_of(&mut conn, &backend, json!({"command": command, "cwd": files.path()})).await;
        let BackendState::Terminated { reason: None, exit_code: Some(_), message: Some(message), .. } = state
        else {
            panic!("{command:?}: {state:?}")
        };
        assert!(message.starts_with(expected), "{message}");
        assert!(drone.output(&backend).starts_with(&format!("holdfast: warning: {message}\n")));
    }
    assert!(drone.output("ba-warned-8").contains("$HOST:$PORT"), "arguments are passed as they are");

    let state = end_of(&mut conn, "ba-shell", json!({"command": ["sh", "-c", "test -z $PORT"]})).await;
    assert!(matches!(state, BackendState::Terminated { exit_code: Some(1), message: None, .. }), "{state:?}");
    assert_eq!(drone.output("ba-shell"), "");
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
