//! A drone of processes with `--isolate-backends`: its refusals, reloads, probes and idle detection.
//!
//! Each test runs in a network namespace of its own, which has no way out.

use crate::common::*;
use holdfast_api::drone::{Action, ClusterAddresses, MessageFromDrone, MessageToDrone};
use holdfast_api::{BackendState, BackendStatus, TerminationKind};
use nix::sys::signal::{Signal, kill};
use serde_json::{Value, json};
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

const IN_NAMESPACE: &str = "TEST_IS_IN_NETWORK_NAMESPACE";
/// An address of the test's machine.
const MACHINE: &str = "192.0.2.1";
const ON: &str = "--isolate-backends=true";
const OFF: &str = "--isolate-backends=false";
/// Responds to probes, and to any other line with its value as a Python expression.
const SERVER: &str = r#"exec /usr/bin/python3 -Sc '
import os, socket, threading
probes = []
def reaches(host, port):
    with socket.socket() as s:
        s.settimeout(10)
        return s.connect_ex((host, port)) == 0
def own_socket():
    with socket.socket(socket.AF_UNIX) as s:
        s.connect(os.environ["HOLDFAST_SOCKET"])
        s.sendall(b"GET /self HTTP/1.1\r\nHost: drone\r\n\r\n")
        return s.recv(12).decode()
def serve(client):
    while request := client.recv(4096):
        if b"HTTP/1.1" in request:
            probes.append(request)
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            break
        client.sendall(f"{eval(request)}\n".encode())
    client.close()
server = socket.create_server((os.environ["HOST"], int(os.environ["PORT"])))
while True:
    threading.Thread(target=serve, args=[server.accept()[0]]).start()
'"#;

pub(crate) fn sh(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().unwrap();
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Runs the calling test again in a new network namespace, and returns true only there.
pub(crate) fn is_in_own_namespace() -> bool {
    if std::env::var_os(IN_NAMESPACE).is_some() {
        sh(&format!("ip link set lo up; ip address add {MACHINE}/32 dev lo"));
        return true;
    }
    let has_nft = Command::new("unshare").args(["--net", "nft", "add table inet probe"]).status();
    if !has_nft.is_ok_and(|status| status.success()) {
        skip("it needs nft, and the right to make a network namespace");
        return false;
    }
    let mut again = Command::new("unshare");
    again.arg("--net").arg(std::env::current_exe().unwrap()).env(IN_NAMESPACE, "1");
    again.args(["--exact", "--nocapture", std::thread::current().name().unwrap()]);
    let output = again.stderr(std::process::Stdio::inherit()).output().unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
    false
}

async fn controller() -> Fake {
    Fake::start(lease(100_000, 140_000, 150_000)).await
}

async fn start(fake: &mut Fake, data_dir: &Path, flag: &str) -> (Drone, Conn) {
    let process = Drone::command(&fake.url, data_dir).arg(flag).spawn().unwrap();
    (Drone { process, data_dir: data_dir.to_owned() }, fake.conn().await)
}

async fn exit(mut drone: Drone, mut conn: Conn, signal: Signal) {
    drone.signal(signal);
    while conn.any_until_gone().await.is_some() {}
    assert!(drone.ended().await.success());
}

/// Spawns [`SERVER`], and returns its state once it is ready or has failed.
async fn spawned(conn: &mut Conn, backend: &str, options: Value) -> BackendState {
    let local_time = conn.local_time().await;
    let mut action = conn.spawn_action(SERVER, local_time);
    if let Action::Spawn { executable, key, .. } = &mut action {
        executable["run_options"] = options;
        key.key.name = backend.to_owned();
    }
    conn.act(backend, backend, action);
    state_from(conn, backend, BackendStatus::Ready).await
}

async fn state_from(conn: &mut Conn, backend: &str, status: BackendStatus) -> BackendState {
    loop {
        let event = conn.event().await;
        if event.backend_id == backend && event.state.status() >= status {
            return event.state;
        }
    }
}

async fn ready(conn: &mut Conn, backend: &str, options: Value) -> SocketAddr {
    let state = spawned(conn, backend, options).await;
    assert_eq!(state.status(), BackendStatus::Ready, "{state:?}");
    state.address().unwrap()
}

async fn is_refused(conn: &mut Conn, backend: &str, options: Value, why: &str) {
    let mut state = spawned(conn, backend, options).await;
    if state.status() != BackendStatus::Terminated {
        state = state_from(conn, backend, BackendStatus::Terminated).await;
    }
    assert!(format!("{state:?}").contains(why), "{state:?}");
}

async fn is_reported(conn: &mut Conn, backend: &str, connections: u64) {
    conn.until("a notice of activity", |message| {
        let MessageFromDrone::BackendActivity(notice) = message else { return None };
        notice.backends.iter().any(|it| it.backend == backend && it.connections == connections).then_some(())
    })
    .await;
}

/// A connection to [`SERVER`].
struct Client(BufReader<TcpStream>);

impl Client {
    async fn to(address: SocketAddr) -> Self {
        Self(BufReader::new(soon("a connection", TcpStream::connect(address)).await.unwrap()))
    }

    async fn eval(&mut self, expression: &str) -> String {
        self.0.write_all(expression.as_bytes()).await.unwrap();
        let mut line = String::new();
        assert_ne!(soon(expression, self.0.read_line(&mut line)).await.unwrap(), 0, "{expression}");
        line.trim_end().to_owned()
    }

    async fn reaches(&mut self, address: SocketAddr) -> bool {
        self.eval(&format!("reaches('{}', {})", address.ip(), address.port())).await == "True"
    }

    async fn comes_to_reach(&mut self, address: SocketAddr) {
        soon("the address is allowed", async { while !self.reaches(address).await {} }).await;
    }
}

fn service() -> (TcpListener, SocketAddr) {
    let listener = TcpListener::bind((MACHINE, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    (listener, address)
}

fn name_proxy(conn: &Conn, proxy: SocketAddr) {
    let list = ClusterAddresses { proxy_listeners: [proxy].into(), ..ClusterAddresses::default() };
    conn.send(MessageToDrone::ClusterAddresses(list));
}

fn has_network() -> bool {
    sh("ip link; nft list ruleset").contains("hfnet")
}

#[tokio::test]
async fn an_isolated_backend_keeps_its_connections_rules_and_idle_detection_when_its_drone_is_killed() {
    if !is_in_own_namespace() {
        return;
    }
    let mut fake = controller().await;
    let dir = tempfile::tempdir().unwrap();
    let (drone, mut conn) = start(&mut fake, dir.path(), ON).await;
    assert!(conn.handshake.condition.as_ref().unwrap().isolates_backends);
    let [(_proxy, proxy), (_database, database), (_other, other)] = [service(), service(), service()];
    name_proxy(&conn, proxy);
    let options = json!({"egress": [database], "live": {"http": "/", "every_seconds": 2, "failures": 10}});
    let address = ready(&mut conn, "ba-own-network", options).await;
    let mut client = Client::to(address).await;
    assert_eq!(client.eval("os.environ['HOST']").await, "0.0.0.0");
    assert_eq!(client.eval("own_socket()").await, "HTTP/1.1 200");
    is_reported(&mut conn, "ba-own-network", 1).await;

    // The next drone finds the network without a word of the guard.
    let is_guard = |pid: &_| sh(&format!("cat /proc/{pid}/cmdline || :")).contains("ba-own-network");
    let guard = drone.guards().into_iter().find(is_guard).unwrap();
    kill9(drone);
    kill(guard, Signal::SIGSTOP).unwrap();
    assert!(TcpListener::bind(address).is_err(), "another key could get its port");
    let (drone, mut conn) = start(&mut fake, dir.path(), ON).await;
    let offline = ready(&mut conn, "ba-own-offline", json!({"egress": "none", "ready": "tcp"})).await;
    kill(guard, Signal::SIGCONT).unwrap();
    assert!(!Client::to(offline).await.reaches(proxy).await);
    for (service, is_allowed) in [(proxy, true), (database, true), (other, false)] {
        assert_eq!(client.reaches(service).await, is_allowed, "{service}");
    }
    is_reported(&mut conn, "ba-own-network", 1).await;
    assert_eq!(client.eval("own_socket()").await, "HTTP/1.1 200");
    client.eval("probes.clear()").await;
    drop(client);
    is_reported(&mut conn, "ba-own-network", 0).await;
    let mut client = Client::to(address).await;
    soon("a liveness probe", async { while client.eval("len(probes)").await == "0" {} }).await;

    assert!(has_network());
    exit(drone, conn, Signal::SIGTERM).await;
    assert!(!has_network());
}

#[tokio::test]
async fn a_reload_turns_isolation_on_and_off_for_new_backends_only() {
    if !is_in_own_namespace() {
        return;
    }
    let mut fake = controller().await;
    let dir = tempfile::tempdir().unwrap();
    let (_service, service) = service();
    let (drone, mut conn) = start(&mut fake, dir.path(), OFF).await;
    assert!(!conn.handshake.addresses);
    let mut shared = Client::to(ready(&mut conn, "ba-own-shared", json!({})).await).await;
    exit(drone, conn, Signal::SIGHUP).await;

    let (drone, mut conn) = start(&mut fake, dir.path(), ON).await;
    let mut isolated = Client::to(ready(&mut conn, "ba-own-isolated", json!({})).await).await;
    assert!(shared.reaches(service).await);
    for flag in [ON, OFF] {
        let (code, says) = outcome(check_settings(&fake, dir.path()).arg(flag));
        assert_eq!(code, Some(0), "{flag}: {says}");
    }
    exit(drone, conn, Signal::SIGHUP).await;

    let (drone, mut conn) = start(&mut fake, dir.path(), OFF).await;
    assert!(conn.handshake.addresses && !conn.handshake.condition.as_ref().unwrap().isolates_backends);
    let needs_flag = "egress needs a drone with --isolate-backends";
    is_refused(&mut conn, "ba-own-egress", json!({"egress": "none"}), needs_flag).await;
    assert!(!isolated.reaches(service).await);
    name_proxy(&conn, service);
    isolated.comes_to_reach(service).await;
    conn.act("end", "ba-own-isolated", terminate(TerminationKind::Hard));
    until("the network goes with its last backend", || !has_network()).await;
    assert!(shared.reaches(service).await);
    exit(drone, conn, Signal::SIGTERM).await;
}

/// Starts a drone whose settings name neither isolation nor a user.
async fn start_with_defaults(fake: &mut Fake, data_dir: &Path) -> (Drone, Conn) {
    let process = Command::new(DRONE).args(Drone::command(&fake.url, data_dir).get_args()).spawn().unwrap();
    (Drone { process, data_dir: data_dir.to_owned() }, fake.conn().await)
}

#[tokio::test]
async fn by_default_a_backend_is_isolated_and_not_root_also_after_a_reload() {
    if !is_in_own_namespace() {
        return;
    }
    let mut fake = controller().await;
    let dir = tempfile::tempdir().unwrap();
    let (_service, service) = service();
    for (backend, signal) in [("ba-own-default", Signal::SIGHUP), ("ba-own-default-next", Signal::SIGTERM)] {
        let (drone, mut conn) = start_with_defaults(&mut fake, dir.path()).await;
        let mut client = Client::to(ready(&mut conn, backend, json!({})).await).await;
        assert!(!client.reaches(service).await);
        assert_eq!(client.eval("os.getuid() == 0").await, "False");
        let (code, says) = outcome(&mut check_settings(&fake, dir.path()));
        assert_eq!(code, Some(0), "{says}");
        exit(drone, conn, signal).await;
    }
}

#[tokio::test]
async fn a_drone_of_0_7_keeps_its_defaults_and_refuses_reloads_until_its_operator_has_chosen() {
    if !is_in_own_namespace() {
        return;
    }
    let mut fake = controller().await;
    let dir = tempfile::tempdir().unwrap();
    let (_service, service) = service();
    let note = json!({"pid": 1, "name": "dr-test", "cluster": "c.example:1", "runs_containers": false});
    std::fs::write(dir.path().join("settings"), note.to_string()).unwrap();
    // The drone of the second round reads the note of the first.
    for (backend, signal) in [("ba-own-old", Signal::SIGHUP), ("ba-own-old-next", Signal::SIGTERM)] {
        let (code, says) = outcome(&mut check_settings(&fake, dir.path()));
        assert_eq!(code, Some(2), "{says}");
        for step in ["HOLDFAST_ISOLATE_BACKENDS=false", "HOLDFAST_BACKEND_USER=root"] {
            assert!(says.contains(step), "{says}");
        }
        let (code, says) = outcome(check_settings(&fake, dir.path()).envs(UNISOLATED));
        assert_eq!(code, Some(0), "{says}");

        let (drone, mut conn) = start_with_defaults(&mut fake, dir.path()).await;
        let mut client = Client::to(ready(&mut conn, backend, json!({})).await).await;
        assert!(client.reaches(service).await);
        assert_eq!(client.eval("os.getuid()").await, "0");
        exit(drone, conn, signal).await;
    }
}

fn check_settings(fake: &Fake, data_dir: &Path) -> Command {
    let mut command = Command::new(DRONE);
    command.arg("--check-settings").args(Drone::command(&fake.url, data_dir).get_args());
    command
}

fn outcome(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().unwrap();
    (output.status.code(), String::from_utf8(output.stderr).unwrap())
}

/// With the default settings, as under a systemd unit that lacks `CAP_NET_ADMIN`.
fn without_net_admin(command: &Command) -> Command {
    let mut limited = Command::new("setpriv");
    limited.args(["--bounding-set=-net_admin", "--inh-caps=-net_admin"]);
    limited.arg(command.get_program()).args(command.get_args());
    limited
}

#[tokio::test]
async fn a_drone_that_cannot_isolate_says_why_and_starts_only_to_keep_running_backends() {
    if !is_in_own_namespace() {
        return;
    }
    let mut fake = controller().await;
    let dir = tempfile::tempdir().unwrap();
    for command in [Drone::command(&fake.url, dir.path()), check_settings(&fake, dir.path())] {
        let (code, says) = outcome(&mut without_net_admin(&command));
        assert_eq!(code, Some(2), "{says}");
        for part in ["--isolate-backends does not work", "CAP_NET_ADMIN", OFF] {
            assert!(says.contains(part), "{says}");
        }
    }
    let (drone, mut conn) = start(&mut fake, dir.path(), OFF).await;
    let mut earlier = Client::to(ready(&mut conn, "ba-own-earlier", json!({})).await).await;
    exit(drone, conn, Signal::SIGHUP).await;

    let process = without_net_admin(&Drone::command(&fake.url, dir.path())).spawn().unwrap();
    let drone = Drone { process, data_dir: dir.path().to_owned() };
    let mut conn = fake.conn().await;
    conn.problem(|problem| problem.contains("isolated backends") && problem.contains("CAP_NET_ADMIN")).await;
    is_refused(&mut conn, "ba-own-refused", json!({}), "cannot give it a network of its own").await;
    assert_eq!(earlier.eval("1 + 1").await, "2");
    exit(drone, conn, Signal::SIGTERM).await;
}
