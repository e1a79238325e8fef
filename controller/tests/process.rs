//! The controller's process: what must not end it.

use crate::common::free_addr;
use holdfast_api::http::InitCluster;
use holdfast_tests::harness::{HostClient, Http, controller_flags, wait_until};
use serde_json::json;
use std::fs::OpenOptions;
use std::os::fd::{FromRawFd, OwnedFd};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// Longest time that a test waits for one event.
const WAIT_MAX: Duration = Duration::from_secs(30);
pub const CONTROLLER: &str = env!("CARGO_BIN_EXE_holdfast-controller");

/// A process that ends with the test.
pub struct Process(pub Child);

impl Process {
    fn start(command: &mut Command) -> Self {
        Self(command.spawn().unwrap())
    }

    pub fn assert_runs(&mut self, what: &str) {
        assert_eq!(self.0.try_wait().unwrap(), None, "{what}: it has ended");
    }

    /// Waits until the process ignores SIGHUP, then sends it one.
    async fn hang_up(&mut self, what: &str) {
        let status = format!("/proc/{}/status", self.0.id());
        wait_for("SIGHUP to be ignored", async || {
            let status = std::fs::read_to_string(&status).unwrap();
            let ignored = status.lines().find_map(|line| line.strip_prefix("SigIgn:")).unwrap();
            u64::from_str_radix(ignored.trim(), 16).unwrap() & 1 != 0
        })
        .await;
        let pid = nix::unistd::Pid::from_raw(i32::try_from(self.0.id()).unwrap());
        nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGHUP).unwrap();
        self.assert_runs(what);
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn wait_for(what: &str, mut done: impl AsyncFnMut() -> bool) {
    wait_until(what, WAIT_MAX, async || done().await.then_some(()).ok_or("not yet")).await;
}

/// A controller of a new cluster of one.
pub struct Controller {
    pub process: Process,
    pub url: String,
    peer: String,
    pub client: reqwest::Client,
}

impl Controller {
    /// Starts `command` with the flags of a controller.
    pub fn start(command: Command, dir: &Path) -> Self {
        Self::start_at(command, dir, format!("http://{}", free_addr()), free_addr().to_string())
    }

    /// Kills it, and starts `command` in its place.
    fn start_again(self, command: Command, dir: &Path) -> Self {
        drop(self.process);
        Self::start_at(command, dir, self.url, self.peer)
    }

    fn start_at(mut command: Command, dir: &Path, url: String, peer: String) -> Self {
        command.args(controller_flags(dir, &url, &peer).iter().flat_map(|(flag, value)| [flag, value]));
        Self {
            process: Process::start(&mut command),
            url,
            peer,
            client: holdfast_test_support::http::client(),
        }
    }

    async fn answers(&self, path: &str) -> Option<reqwest::StatusCode> {
        let request = self.client.get(format!("{}{path}", self.url)).timeout(WAIT_MAX);
        request.send().await.ok().map(|answer| answer.status())
    }

    async fn wait_until_it_listens(&mut self) {
        let health = async || self.answers("/pub/health").await.is_some_and(|status| status.is_success());
        wait_for("the controller to listen", health).await;
    }

    /// Forms the cluster and waits until it serves.
    pub async fn form(&mut self) {
        self.wait_until_it_listens().await;
        let client = HostClient::local(Http { raw: self.client.clone() });
        client.init(&self.url, &InitCluster::new(vec![self.peer.clone()])).await.unwrap();
        self.wait_until_ready().await;
    }

    async fn wait_until_ready(&self) {
        let ready = async || self.answers("/ctrl/ready").await.is_some_and(|status| status.is_success());
        wait_for("the controller to be ready", ready).await;
    }
}

/// From the file to the first tokens, as `docs/operating/access.md` tells it.
#[tokio::test]
async fn the_token_of_a_file_forms_the_cluster_and_is_its_first() {
    let dir = tempfile::tempdir().unwrap();
    let (file, audit) = (dir.path().join("bootstrap-token"), dir.path().join("audit"));
    let secret = "0123456789abcdef".repeat(4);
    std::fs::write(&file, format!("{secret}\n")).unwrap();
    let start = |controller: Option<Controller>| {
        let mut command = Command::new(CONTROLLER);
        command
            .arg("--bootstrap-token-file")
            .arg(&file)
            .arg("--audit-log")
            .arg(&audit)
            .arg("--protect-metrics");
        match controller {
            None => Controller::start(command, &dir.path().join("data")),
            Some(before) => before.start_again(command, &dir.path().join("data")),
        }
    };
    let mut controller = start(None);
    controller.wait_until_it_listens().await;
    let ask = async |controller: &Controller, method: reqwest::Method, path: &str, token: &str, body| {
        let request = controller.client.request(method, format!("{}{path}", controller.url));
        let answer = request.bearer_auth(token).json::<serde_json::Value>(&body).send().await.unwrap();
        (answer.status().as_u16(), answer.json::<serde_json::Value>().await.unwrap_or_default())
    };
    let (get, post) = (reqwest::Method::GET, reqwest::Method::POST);
    let init = json!({"members": [controller.peer]});
    for wrong in ["", "wrong", &secret[1..]] {
        let (status, _) = ask(&controller, post.clone(), "/ctrl/cluster/init", wrong, init.clone()).await;
        assert_eq!(status, 401, "{wrong}");
    }
    let (status, _) = ask(&controller, get.clone(), "/ctrl/keys", "any", json!({})).await;
    assert_eq!(status, 503, "a client asks another controller, which may know its token");
    assert_eq!(controller.answers("/metrics").await.unwrap(), 200, "no token is known here");
    let (status, formed) = ask(&controller, post.clone(), "/ctrl/cluster/init", &secret, init).await;
    assert_eq!(status, 200, "{formed}");
    controller.wait_until_ready().await;
    let token = json!({"name": "alice", "role": "admin"});
    let (status, alice) = ask(&controller, post.clone(), "/ctrl/tokens", &secret, token).await;
    assert_eq!(status, 200, "{alice}");
    let alice = alice["secret"].as_str().unwrap().to_owned();
    let revoke = "/ctrl/tokens?name=bootstrap";
    let (status, _) = ask(&controller, reqwest::Method::DELETE, revoke, &alice, json!(null)).await;
    assert_eq!(status, 200);

    assert_eq!(controller.answers("/metrics").await.unwrap(), 401);

    // No answer waits for its line, and the restart below is a kill.
    let lines = || std::fs::read_to_string(&audit).unwrap_or_default().matches('\n').count();
    wait_for("three lines in the audit log", async || lines() >= 3).await;

    // The file opens nothing any more, also after a restart.
    let controller = start(Some(controller));
    controller.wait_until_ready().await;
    assert_eq!(ask(&controller, get.clone(), "/ctrl/keys", &secret, json!({})).await.0, 401);
    assert_eq!(ask(&controller, get, "/ctrl/keys", &alice, json!({})).await.0, 200);
    let audit = std::fs::read_to_string(audit).unwrap();
    let acts: Vec<serde_json::Value> =
        audit.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let whats: Vec<_> =
        acts.iter().map(|act| (act["who"].as_str().unwrap(), act["what"].as_str().unwrap())).collect();
    assert_eq!(
        whats,
        [
            ("bootstrap", "POST /ctrl/cluster/init"),
            ("bootstrap", "POST /ctrl/tokens"),
            ("alice", "DELETE /ctrl/tokens?name=bootstrap"),
        ]
    );
    assert_eq!((&acts[1]["body"]["name"], &acts[1]["outcome"]), (&json!("alice"), &json!("ok")));
    assert!(!audit.contains(&secret) && !audit.contains(&alice));
}

/// Standard errors that accept no output, and the file that must stay open for each.
fn useless_stderrs() -> Vec<(&'static str, Stdio, Option<OwnedFd>)> {
    let full = OpenOptions::new().write(true).open("/dev/full").unwrap();
    let (closed_reader, closed) = std::io::pipe().unwrap();
    drop(closed_reader);
    let (unread_reader, unread) = std::io::pipe().unwrap();
    let (mut shows, mut terminal) = (-1, -1);
    let none = std::ptr::null_mut();
    // SAFETY: two integers to write to; no name, no settings, no size.
    let rc = unsafe { nix::libc::openpty(&raw mut shows, &raw mut terminal, none, none.cast(), none.cast()) };
    assert_eq!(rc, 0);
    // SAFETY: both are new and owned by no one else.
    let (shows, terminal) = unsafe { (OwnedFd::from_raw_fd(shows), OwnedFd::from_raw_fd(terminal)) };
    vec![
        ("full", full.into(), None),
        ("closed", closed.into(), None),
        ("unread", unread.into(), Some(unread_reader.into())),
        ("stopped-terminal", terminal.into(), Some(shows)),
    ]
}

#[tokio::test]
async fn a_controller_that_cannot_log_serves() {
    for (what, stderr, _reader) in useless_stderrs() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new(CONTROLLER);
        command.env("RUST_LOG", "debug").stderr(stderr);
        let mut controller = Controller::start(command, dir.path());
        controller.form().await;
        controller.process.assert_runs(what);
    }
}

#[test]
fn wrong_use_without_a_log_ends_with_its_exit_code() {
    for (what, stderr, _reader) in useless_stderrs() {
        let status = Command::new(CONTROLLER).args(["--listen", "nowhere"]).stderr(stderr).status().unwrap();
        assert_eq!(status.code(), Some(2), "{what}");
    }
}

#[test]
fn a_controller_that_lacks_tls_names_the_step_before_it_writes_to_its_data_directory() {
    let dir = tempfile::tempdir().unwrap();
    // No machine has this address, so a controller that did not refuse would fail to listen.
    let flags = controller_flags(dir.path(), "http://192.0.2.1:7101", "192.0.2.1:7201");
    let mut command = Command::new(CONTROLLER);
    command.arg("--auth=tokens").args(flags.iter().flat_map(|(flag, value)| [flag, value]));
    let output = command.output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{stderr}");
    assert!(stderr.contains("HOLDFAST_PLAIN_TEXT=true"), "{stderr}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[tokio::test]
async fn a_hangup_ends_a_controller_in_no_phase() {
    let dir = tempfile::tempdir().unwrap();
    let mut controller = Controller::start(Command::new(CONTROLLER), &dir.path().join("data"));
    controller.process.hang_up("while it starts").await;
    controller.wait_until_it_listens().await;
    controller.process.hang_up("while it waits for a name").await;
    controller.form().await;
    controller.process.hang_up("while it serves").await;
    controller.wait_until_ready().await;

    // A restore that waits for its backup.
    let backup = dir.path().join("backup");
    nix::unistd::mkfifo(&backup, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut restore = Command::new(CONTROLLER);
    restore.arg("restore").arg(&backup).arg("--data-dir").arg(dir.path().join("restored"));
    restore.args(["--advertise-peer", "127.0.0.1:7201"]);
    Process::start(&mut restore).hang_up("while it restores").await;
}

#[tokio::test]
async fn idle_connections_leave_files_for_storage_and_requests() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", "ulimit -n 300 && exec \"$0\" \"$@\"", CONTROLLER]);
    let mut controller = Controller::start(command, dir.path());
    controller.form().await;
    let listen = controller.url.strip_prefix("http://").unwrap().to_owned();
    let mut idle = Vec::new();
    for _ in 0..400 {
        idle.push(tokio::net::TcpStream::connect(&listen).await.unwrap());
    }
    // New connections, each with an entry in the log.
    for n in 0..20 {
        let drain = format!("{}/ctrl/c/127.0.0.1:9090/d/dr-{n}/drain", controller.url);
        let client = holdfast_test_support::http::client();
        let answer = client.post(drain).timeout(WAIT_MAX).json(&json!({})).send().await.unwrap();
        assert_eq!(answer.status(), reqwest::StatusCode::NOT_FOUND);
    }
    controller.wait_until_ready().await;
    controller.process.assert_runs("with 400 idle connections");
}
