//! What drones do for every backend also works for an isolated one.

use super::internet::{DATABASE, Internet, OTHER_SERVICE, SERVICE, WEB};
use super::probe::{DNS, Probe, ProbeBackend, target, tcp};
use crate::machines::site::{API_PORT, Machine, run};
use holdfast_api::BackendStatus;
use holdfast_tests::harness::lacks_root;
use nix::sys::signal::Signal;
use serde_json::json;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::process::Stdio;

/// Time enough for the test to connect to a backend that has become ready.
const IDLE_SECONDS: u64 = 8;

#[tokio::test]
async fn connections_outlast_the_drone_and_idle_detection_and_saves_work() {
    if lacks_root() {
        return;
    }
    let (internet, [mut one, mut two]) = Internet::with_machines(["one", "two"]);
    let token = one.start_cluster("").await;
    two.join_cluster(&token, "drone");
    let busy = ProbeBackend::start(&one, "two", "busy", json!({"max_idle_seconds": IDLE_SECONDS})).await;
    // No proxy reports this connection, so the drone must see it.
    let connection = TcpStream::connect(busy.address).unwrap();

    check_restarts(&one, &mut two, &internet.gateway).await;

    let idle = ProbeBackend::start(&one, "two", "idle", json!({"max_idle_seconds": IDLE_SECONDS + 1})).await;
    check_saves(&one).await;
    idle.wait_until_terminated().await;
    assert_eq!(busy.status().await, BackendStatus::Ready);
    drop(connection);
    busy.wait_until_terminated().await;
}

async fn check_restarts(one: &Machine, two: &mut Machine, stranger: &Machine) {
    let template = json!({"egress": [format!("{DATABASE}:{SERVICE}")]});
    let backend = ProbeBackend::start(one, "two", "connected", template).await;
    let outbound = [target("kept", WEB, SERVICE), tcp(DATABASE, SERVICE), DNS.to_owned()];
    let closed = [tcp(one.address, API_PORT), tcp(DATABASE, OTHER_SERVICE)];
    backend.assert_reaches(&outbound).await;
    let mut request = backend.request("stream");
    let mut curl = request.args(["--no-buffer", "--max-time", "300"]).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(curl.stdout.take().unwrap()).lines();
    assert_eq!(lines.next().unwrap().unwrap(), "first");

    for (signal, key) in [(Signal::SIGHUP, "after-reload"), (Signal::SIGKILL, "after-crash")] {
        two.stop("drone", signal);
        backend.assert_reaches(&outbound).await;
        backend.assert_blocked(&closed, two).await;
        two.start_only(&["drone"]);
        let later = ProbeBackend::start(one, "two", key, json!({})).await;
        later.assert_blocked(&[backend.inner_port().await, tcp(DATABASE, SERVICE)], &backend).await;
    }
    backend.assert_reaches(&outbound).await;
    backend.assert_blocked(&closed, two).await;
    stranger.assert_blocked(&[backend.port()], one).await;
    backend.get("finish").await;
    assert_eq!(lines.next().unwrap().unwrap(), "last");
    assert!(curl.wait().unwrap().success());
}

/// A command writes a file, which the key's next backend finds on another machine.
async fn check_saves(one: &Machine) {
    let exec = |script: &str| run(one.cli_command("keys exec saved -- sh -ec").arg(script)).unwrap();
    let template = json!({"files": true, "egress": "none"});
    let backend = ProbeBackend::start(one, "two", "saved", template.clone()).await;
    exec("curl -sSf http://$HOST:$PORT/ >$HOLDFAST_FILES_DIR/response");
    backend.terminate().await;
    assert_eq!(ProbeBackend::start(one, "one", "saved", template).await.address.ip(), one.address);
    assert!(exec("cat $HOLDFAST_FILES_DIR/response").contains(r#""key": "saved""#));
}
