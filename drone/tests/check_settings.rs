//! `holdfast-drone --check-settings`, run beside a drone as the unit's `ExecReload=` does.

use crate::adoption::FOREVER;
use crate::common::*;
use axum::Json;
use axum::extract::ws::WebSocketUpgrade;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::get;
use nix::sys::signal::Signal;
use serde_json::json;
use std::net::TcpListener;
use std::process::Command;

/// A drone that has all its settings in the environment, and one backend.
struct Unit {
    fake: Fake,
    dir: tempfile::TempDir,
    env: Vec<(&'static str, String)>,
    drone: Drone,
    conn: Conn,
    backend: &'static str,
}

fn program(env: &[(&'static str, String)]) -> Command {
    let mut command = Command::new(DRONE);
    command.env_clear().env("PATH", "/usr/bin:/bin").envs(UNISOLATED).envs(env.iter().cloned());
    command
}

/// The port stays bound, so the kernel gives it to no one else. A drone can still listen on it.
fn free_port() -> u16 {
    let socket = std::mem::ManuallyDrop::new(tokio::net::TcpSocket::new_v4().unwrap());
    socket.set_reuseaddr(true).unwrap();
    socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
    socket.local_addr().unwrap().port()
}

impl Unit {
    async fn start(backend: &'static str) -> Self {
        let mut fake = Fake::start(long_lease()).await;
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("drone.toml"), "pool = 'p'").unwrap();
        let env = vec![
            ("HOLDFAST_NAME", "dr-test".to_owned()),
            ("HOLDFAST_CLUSTER", "c:1".to_owned()),
            ("HOLDFAST_CONTROLLER", fake.url.clone()),
            ("HOLDFAST_METRICS_LISTEN", format!("127.0.0.1:{}", free_port())),
            ("HOLDFAST_DRONE_CONFIG", dir.path().join("drone.toml").display().to_string()),
        ];
        let data_dir = dir.path().join("data");
        let process = program(&env).arg("--data-dir").arg(&data_dir).spawn().unwrap();
        let drone = Drone { process, data_dir };
        let mut conn = fake.conn().await;
        conn.waiting(backend, FOREVER).await;
        drone.wrote(backend, "up").await;
        until("the settings are noted", || drone.data_dir.join("settings").exists()).await;
        Self { fake, dir, env, drone, conn, backend }
    }

    /// The exit code and the standard error of the check, with these variables changed.
    async fn check(&self, changes: &[(&str, &str)]) -> (Option<i32>, String) {
        let mut command = program(&self.env);
        command.arg("--check-settings").env("MAINPID", self.drone.process.id().to_string());
        command.envs(changes.iter().copied());
        let output = tokio::process::Command::from(command).output().await.unwrap();
        assert!(output.stdout.is_empty());
        (output.status.code(), String::from_utf8(output.stderr).unwrap())
    }

    async fn passes(&self, changes: &[(&str, &str)]) -> String {
        let (code, stderr) = self.check(changes).await;
        assert_eq!(code, Some(0), "{changes:?}: {stderr}");
        stderr
    }

    async fn fails(&self, change: (&str, &str), reason: &str) {
        let (code, stderr) = self.check(&[change]).await;
        assert!(code == Some(2) && stderr.contains(reason), "{change:?}: {code:?}: {stderr}");
        assert!(!stderr.contains("secret"), "{stderr}");
    }

    /// Ends the backend through the drone's first session, which shows that no check has disturbed either.
    async fn end_backend(&mut self) {
        assert!(alive(self.backend) > 0);
        self.conn.act("end", self.backend, terminate(holdfast_api::TerminationKind::Hard));
        crate::adoption::terminated(&mut self.conn, self.backend).await;
        crate::adoption::forgotten(&self.drone.data_dir, self.backend).await;
    }
}

/// A controller of this cluster that accepts only the token `secret`, which is for this drone.
async fn guarded_controller(cluster_id: &'static str, drone: &'static str) -> String {
    let socket = |headers: HeaderMap, upgrade: WebSocketUpgrade| async move {
        match headers.get("authorization") {
            Some(token) if token == "Bearer secret" => upgrade.on_upgrade(|_| async {}),
            _ => StatusCode::UNAUTHORIZED.into_response(),
        }
    };
    let app = axum::Router::new()
        .route("/ctrl/c/{cluster}/drone-socket", get(socket))
        .route("/ctrl/cluster", get(move || async move { Json(json!({"cluster_id": cluster_id})) }))
        .route("/ctrl/access", get(move || async move { Json(json!({"role": "drone", "drone": drone})) }));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    address.to_string()
}

#[tokio::test]
async fn a_setting_with_which_the_next_drone_would_not_work_fails_the_check() {
    let mut unit = Unit::start("ba-check-bad").await;
    unit.passes(&[]).await;
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap().to_string();
    let missing = unit.dir.path().join("missing").display().to_string();
    let long_label = format!("zone={}", "x".repeat(10_000));
    for (change, reason) in [
        (("HOLDFAST_MAX_BACKENDS", "many"), "max-backends must be"),
        (("HOLDFAST_CA", missing.as_str()), "ca or client-cert is not usable"),
        (("HOLDFAST_TOKEN_FILE", missing.as_str()), "token-file"),
        (("HOLDFAST_MOUNT_BASE", missing.as_str()), "--mount-base"),
        (("HOLDFAST_BACKEND_USER", "no-such-user"), "no such user"),
        (("HOLDFAST_FILES_STORE", "ftp://secret@store"), "--files-store"),
        (("HOLDFAST_METRICS_LISTEN", taken.as_str()), "--metrics-listen"),
        (("HOLDFAST_LABELS", long_label.as_str()), "labels"),
        (("HOLDFAST_BACKEND_USR", "secret"), "rename it to HOLDFAST_BACKEND_USER"),
    ] {
        unit.fails(change, reason).await;
    }
    let stderr = unit.passes(&[("HOLDFAST_TLS_CRT", "secret"), ("HOLDFAST_LISTEN", "x")]).await;
    assert!(!stderr.contains("HOLDFAST_"), "{stderr}");
    unit.end_backend().await;
}

#[tokio::test]
async fn a_drone_keeps_its_identity_while_it_has_backends_even_if_it_has_left_no_note() {
    let mut unit = Unit::start("ba-check-identity").await;
    let engine = unit.dir.path().join("engine.sock").display().to_string();
    unit.env.push(("HOLDFAST_DOCKER_SOCKET", engine));
    // The second round meets a drone whose disk had no room for the note.
    for has_note in [true, false] {
        if !has_note {
            std::fs::remove_file(unit.drone.data_dir.join("settings")).unwrap();
        }
        unit.passes(&[]).await;
        unit.fails(("HOLDFAST_NAME", "dr-other"), "--name was \"dr-test\"").await;
        unit.fails(("HOLDFAST_NAME", ""), "--name was \"dr-test\"").await;
        unit.fails(("HOLDFAST_CLUSTER", "other:1"), "--cluster was \"c:1\"").await;
        unit.fails(("HOLDFAST_RUNTIME", "docker"), "--runtime was \"process\"").await;
    }
    unit.end_backend().await;
    unit.passes(&[("HOLDFAST_NAME", "dr-other"), ("HOLDFAST_CLUSTER", "other:1")]).await;
}

#[tokio::test]
async fn one_controller_of_the_same_cluster_must_accept_the_drone() {
    let mut unit = Unit::start("ba-check-controllers").await;
    let ours = guarded_controller("cluster-1", "dr-test").await;
    let for_another_drone = guarded_controller("cluster-1", "dr-other").await;
    let foreign = guarded_controller("cluster-2", "dr-test").await;
    let down = format!("http://127.0.0.1:{}", free_port());
    for (urls, reason) in [
        (format!("http://wrong-secret@{ours}"), "401"),
        (format!("https://secret@{ours}"), "no controller accepts"),
        (format!("http://secret@{for_another_drone}"), "issued for the drone dr-other"),
        (format!("http://secret@{ours},http://secret@{foreign}"), "belongs to cluster cluster-2"),
        (down.clone(), "no controller accepts"),
    ] {
        unit.fails(("HOLDFAST_CONTROLLER", urls.as_str()), reason).await;
    }
    let stderr =
        unit.passes(&[("HOLDFAST_CONTROLLER", format!("{down},http://secret@{ours}").as_str())]).await;
    assert!(stderr.contains(&format!("warning: --controller {down}")), "{stderr}");
    unit.end_backend().await;
    unit.passes(&[("HOLDFAST_CONTROLLER", format!("http://secret@{foreign}").as_str())]).await;
}

#[tokio::test]
async fn the_next_drone_adopts_the_backends_with_settings_that_have_passed() {
    let mut unit = Unit::start("ba-check-adopted").await;
    // A stray variable does not keep a drone from starting.
    let changes = [("HOLDFAST_IP", "127.0.0.2"), ("HOLDFAST_POOL", "other"), ("HOLDFAST_NONSENSE", "1")];
    unit.passes(&changes).await;
    unit.drone.signal(Signal::SIGHUP);
    assert!(unit.drone.ended().await.success());
    let mut next = program(&unit.env);
    unit.drone.process = next.envs(changes).arg("--data-dir").arg(&unit.drone.data_dir).spawn().unwrap();
    unit.conn = unit.fake.conn().await;
    assert_eq!(unit.conn.listed.len(), 1);
    unit.end_backend().await;
}
