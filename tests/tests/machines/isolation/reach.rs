//! What a backend reaches, and who reaches it.

use super::internet::{DATABASE, Internet, OTHER_SERVICE, PRIVATE, SERVICE, WEB};
use super::probe::{DNS, Probe, ProbeBackend, target, tcp};
use crate::machines::site::{API_PORT, Machine, PROXY_PORT};
use holdfast_tests::harness::{LONG, lacks_root, wait_slowly};
use nix::sys::signal::Signal;
use serde_json::json;

/// A backend from before the command is the control: it goes on reaching everything.
#[tokio::test]
async fn one_command_isolates_the_next_backends_of_a_running_cluster() {
    if lacks_root() {
        return;
    }
    let (internet, [mut one, mut two, monitor]) = Internet::with_machines(["one", "two", "monitor"]);
    let stranger = &internet.gateway;
    // The cluster does not know this address.
    let second_address = "203.0.113.99";
    two.sh(&format!("ip addr add {second_address}/24 dev wan"));
    one.serve("0.0.0.0");
    two.serve("0.0.0.0");
    let token = one.start_cluster("--isolate-backends=false").await;
    two.join_cluster(&token, "drone");
    let shared = ProbeBackend::start(&one, "two", "shared", json!({})).await;
    stranger.assert_reaches(&[shared.port()]).await;
    wait_slowly("the status names both drones", LONG, async || {
        let status = one.cli_command("cluster status").output().unwrap();
        let status = String::from_utf8(status.stdout).unwrap();
        let line = status.lines().find(|line| line.starts_with("isolation")).unwrap_or_default();
        let is_named = ["off on", "dr-one", "dr-two"].iter().all(|part| line.contains(part));
        if is_named { Ok(()) } else { Err(status) }
    })
    .await;

    let words = format!("machines isolate-backends --allow-inbound {}/32", monitor.address);
    let mut command = one.cli_command(&words).arg("--dir").arg(&one.dir).spawn().unwrap();
    // Without systemd, the command waits until the operator has reloaded the drones.
    for machine in [&mut one, &mut two] {
        wait_slowly("the drone's settings have the flag", LONG, async || {
            let settings = machine.read("drone.env");
            let is_on = |line: &str| line.contains("ISOLATE_BACKENDS") && line.contains("true");
            if settings.lines().any(is_on) { Ok(()) } else { Err(settings) }
        })
        .await;
        machine.restart_drone(Signal::SIGHUP);
    }
    assert!(command.wait().unwrap().success());
    let (isolated, neighbour, remote) = tokio::join!(
        ProbeBackend::start(&one, "two", "isolated", json!({})),
        ProbeBackend::start(&one, "two", "neighbour", json!({})),
        ProbeBackend::start(&one, "one", "remote", json!({})),
    );

    let open = [DNS.to_owned(), tcp(WEB, SERVICE), target("udp", WEB, SERVICE), tcp(one.address, PROXY_PORT)];
    for backend in [&shared, &isolated, &remote] {
        backend.assert_reaches(&open).await;
    }
    let mut closed = vec![
        shared.port(),
        tcp("127.0.0.1", SERVICE),
        tcp(one.address, API_PORT),
        tcp(internet.net.addr(0), SERVICE),
        tcp(internet.net.addr(1), SERVICE),
    ];
    for kind in ["tcp", "udp"] {
        closed.extend([one.address, two.address].map(|ip| target(kind, ip, SERVICE)));
        closed.extend(PRIVATE.map(|ip| target(kind, ip, SERVICE)));
    }
    remote.assert_blocked(&closed, &shared).await;
    closed.push(tcp(second_address, SERVICE));
    isolated.assert_blocked(&closed, &shared).await;

    isolated.assert_blocked(&[neighbour.port(), remote.port()], &one).await;
    isolated.assert_blocked(&[neighbour.inner_port().await], &neighbour).await;
    // Its packets have the address of the proxy's machine.
    remote.assert_blocked(&[isolated.port()], &one).await;
    stranger.assert_blocked(&[isolated.port(), remote.port()], &monitor).await;
    two.assert_blocked(&[remote.port()], &one).await;
    stranger.sh(&format!("ip route add {} via {}", isolated.inner_address().await.ip(), two.address));
    stranger.assert_blocked(&[isolated.inner_port().await], &isolated).await;

    check_egress(&one, &open, &isolated).await;
}

/// `open` is what the `ordinary` backend, which is in the pool `two`, reaches.
async fn check_egress(one: &Machine, open: &[String], ordinary: &ProbeBackend) {
    let further = [format!("{DATABASE}:{SERVICE}"), format!("{}:{SERVICE}", ordinary.address.ip())];
    let (offline, wider) = tokio::join!(
        ProbeBackend::start(one, "two", "offline", json!({"egress": "none"})),
        ProbeBackend::start(one, "two", "wider", json!({"egress": further})),
    );
    offline.assert_blocked(open, &wider).await;
    ordinary.assert_blocked(&further.map(|address| format!("tcp={address}")), &wider).await;
    let beside = [tcp(DATABASE, OTHER_SERVICE), tcp(PRIVATE[1], SERVICE), ordinary.port()];
    wider.assert_blocked(&beside, one).await;
}

#[tokio::test]
async fn a_machine_that_has_just_joined_keeps_out_the_backends_beside_a_proxy() {
    if lacks_root() {
        return;
    }
    let (_internet, [mut one, mut new]) = Internet::with_machines(["one", "new"]);
    new.serve("0.0.0.0");
    let token = one.start_cluster("").await;
    let early = ProbeBackend::start(&one, "one", "early", json!({})).await;

    // Without its drone, the first machine takes the new one for a part of the internet.
    one.stop("drone", Signal::SIGHUP);
    new.join_cluster(&token, "drone,proxy");
    let late = ProbeBackend::start(&one, "new", "late", json!({})).await;
    let service = [tcp(new.address, SERVICE)];
    early.assert_reaches(&service).await;
    early.assert_blocked(&[late.port()], &one).await;

    one.start_only(&["drone"]);
    early.wait_until_blocked(&service, &one).await;
    early.assert_reaches(&[tcp(new.address, PROXY_PORT)]).await;
    let mut through_new = early.clone();
    through_new.proxy = new.at(PROXY_PORT);
    assert_eq!(through_new.get("").await["key"], "early");
    late.assert_blocked(&[early.port()], &new).await;
}
