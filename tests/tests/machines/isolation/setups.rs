//! Machines whose network is set up in ways that get in the way of isolation.

use super::internet::{DATABASE, DATABASE_V6, Internet, SERVICE, WEB, WEB_V6};
use super::probe::{DNS, Probe, ProbeBackend, target, tcp};
use crate::machines::site::{API_PORT, Machine, PROXY_PORT, run};
use holdfast_tests::harness::{LONG, lacks_root, wait_slowly};
use serde_json::json;

/// The policies of ufw. Docker sets the last one too.
const FIREWALL: &str = "iptables -A INPUT -i lo -j ACCEPT
    iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    iptables -P INPUT DROP
    iptables -P FORWARD DROP";

#[tokio::test]
async fn backends_work_with_a_firewall_local_resolvers_a_taken_subnet_and_a_small_mtu() {
    if lacks_root() {
        return;
    }
    let (mut internet, [mut one, mut two]) = Internet::with_machines(["one", "two"]);
    for (machine, resolver) in [(&mut one, "127.0.0.1"), (&mut two, "127.0.0.53")] {
        machine.start_mock(&format!("dns {resolver} {DATABASE}"));
        machine.set_name_server(resolver);
        machine.sh(FIREWALL);
    }
    one.sh(&format!(
        "iptables -A INPUT -i wan -p tcp -m multiport --dports {API_PORT},{PROXY_PORT} -j ACCEPT"
    ));
    let token = one.start_cluster("").await;
    let first = ProbeBackend::start(&one, "one", "first", json!({})).await;

    // The second drone would choose the same subnet as the first.
    let taken = first.inner_address().await.ip();
    internet.gateway.sh(&format!("ip addr add {taken} dev lo"));
    internet.gateway.serve(&taken.to_string());
    two.sh(&format!("ip route add {taken} via {}", internet.gateway.address));
    // Larger packets are lost without an ICMP error.
    two.sh("ip link set wan mtu 1400");
    internet.gateway.sh("ip link set to-two gso_max_segs 1");
    // `join` checks that these ports are open.
    two.sh("iptables -A INPUT -i wan -p tcp --dport 20000:29999 -j ACCEPT");
    two.join(&token, "--pool two --roles drone");
    start_drone_beside_systemd_resolved(&mut two);
    let second = ProbeBackend::start(&one, "two", "second", json!({})).await;

    assert_ne!(second.inner_address().await.ip(), taken);
    second.assert_blocked(&[tcp(taken, SERVICE), tcp(DATABASE, SERVICE)], &two).await;
    let open = [DNS.to_owned(), target("large", WEB, SERVICE), tcp(one.address, PROXY_PORT)];
    for backend in [&first, &second] {
        backend.assert_reaches(&open).await;
    }
    one.assert_reaches(&[format!("large={}", second.address)]).await;
    internet.gateway.assert_blocked(&[second.port()], &one).await;

    two.sh(&format!("nft flush ruleset; {FIREWALL}"));
    second.assert_reaches(&open).await;
}

/// Only the drone sees the file in which systemd-resolved names its upstream.
fn start_drone_beside_systemd_resolved(machine: &mut Machine) {
    let script = format!(
        r#"mount -t tmpfs tmpfs /run; mkdir -p /run/systemd/resolve
        echo nameserver {DATABASE} >/run/systemd/resolve/resolv.conf
        echo nameserver 127.0.0.53 >/run/systemd/resolve/stub-resolv.conf
        exec sh "$@""#
    );
    let mut drone = machine.program("unshare");
    drone.args(["--mount", "sh", "-ec", &script, "sh"]).args(machine.unit("drone").unwrap().get_args());
    machine.spawn("drone", &mut drone);
}

#[tokio::test]
async fn a_flushed_ruleset_opens_nothing_and_the_machine_never_routes_for_others() {
    if lacks_root() {
        return;
    }
    let (internet, [mut one, mut inside]) = Internet::with_machines(["one", "inside"]);
    let stranger = &internet.gateway;
    one.serve("0.0.0.0");
    inside.serve("0.0.0.0");
    one.sh(&format!(
        "ip link add lan up type veth peer name lan netns {}; ip addr add 192.168.1.1/24 dev lan",
        internet.net.namespace(1).name
    ));
    inside.sh("ip link set lan up; ip addr add 192.168.1.2/24 dev lan
        ip link del wan; ip route add default via 192.168.1.1");
    stranger.sh(&format!("ip route add 192.168.1.0/24 via {}", one.address));
    let behind = [tcp("192.168.1.2", SERVICE)];
    one.sh("echo 1 >/proc/sys/net/ipv4/ip_forward");
    stranger.assert_reaches(&behind).await;
    one.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");

    one.start_cluster("").await;
    let (backend, neighbour) = tokio::join!(
        ProbeBackend::start(&one, "one", "watching", json!({})),
        ProbeBackend::start(&one, "one", "neighbour", json!({})),
    );
    stranger.assert_blocked(&behind, &one).await;
    let inner = [neighbour.inner_port().await];
    stranger.sh(&format!("ip route add {} via {}", neighbour.inner_address().await.ip(), one.address));
    // These include the machine's end of its link to the backends.
    let addresses = one.sh("ip -4 -o addr | awk '{ print $4 }' | cut -d/ -f1");
    let mut closed: Vec<_> = addresses.lines().map(|ip| tcp(ip, SERVICE)).collect();
    closed.push(neighbour.port());
    one.assert_reaches(&closed).await;
    neighbour.assert_reaches(&inner).await;
    closed.extend(inner.clone());
    backend.get(&format!("watch/{}", closed.join(","))).await;
    let attempts = || {
        let log = one.dir.join("lib/drone/backends").join(&backend.id).join("output.log");
        let log = std::fs::read_to_string(log).unwrap();
        assert!(!log.contains("reached ['"), "{log}");
        log.matches("reached []").count()
    };

    // A stopped drone leaves the rules missing for as long as the test needs.
    one.sh(&format!("kill -STOP {}; nft flush ruleset", one.pid("drone")));
    let before = attempts();
    assert_eq!(stranger.reached(&[neighbour.port(), inner[0].clone()]).await, [""; 0]);
    stranger.assert_blocked(&behind, &one).await;
    wait_slowly("the backend keeps trying", LONG, async || {
        (attempts() > before + 2).then_some(()).ok_or(before)
    })
    .await;
    assert_eq!(one.sh("nft list ruleset"), "");
    one.sh(&format!("kill -CONT {}", one.pid("drone")));
    let open = [DNS.to_owned(), tcp(WEB, SERVICE)];
    backend.assert_reaches(&open).await;

    one.sh("nft flush ruleset");
    ProbeBackend::start(&one, "one", "meanwhile", json!({})).await.assert_reaches(&open).await;
    stranger.assert_blocked(&[neighbour.port()], &one).await;
    assert!(attempts() > before);
}

#[tokio::test]
async fn machines_with_only_ipv6_isolate_backends_and_keep_their_advertised_routes() {
    if lacks_root() {
        return;
    }
    let (mut internet, [mut one, mut two]) = Internet::with_machines(["one", "two"]);
    internet.gateway.start_mock(&format!("dns {DATABASE_V6}"));
    let gateway = &internet.gateway;
    gateway.sh("echo 1 >/proc/sys/net/ipv6/conf/all/forwarding");
    for (machine, address) in [(&mut one, "2001:db8:1::10"), (&mut two, "2001:db8:1::11")] {
        machine.address = address.parse().unwrap();
        machine.sh(&format!("ip -4 addr flush scope global; ip addr add {address}/64 dev wan nodad"));
        machine.set_name_server(DATABASE_V6);
        machine.serve(address);
        advertise_route(gateway, machine).await;
    }
    let token = one.start_cluster("").await;
    two.join_cluster(&token, "drone");
    let (first, second) = tokio::join!(
        ProbeBackend::start(&one, "one", "first", json!({})),
        ProbeBackend::start(&one, "two", "second", json!({"egress": [format!("[{DATABASE_V6}]:{SERVICE}")]})),
    );

    let open = [DNS.to_owned(), target("large", WEB_V6, SERVICE), tcp(one.address, PROXY_PORT)];
    first.assert_reaches(&open).await;
    first.assert_blocked(&[tcp(DATABASE_V6, SERVICE)], &second).await;
    first.assert_blocked(&[second.port()], &one).await;
    second.assert_blocked(&[first.port(), tcp(one.address, SERVICE), tcp(two.address, SERVICE)], &one).await;
    gateway.assert_blocked(&[first.port(), second.port()], &one).await;

    // Otherwise the route would be lost when it expires.
    two.sh("ip -6 route del default");
    advertise_route(gateway, &two).await;
    second.assert_reaches(&open).await;
}

async fn advertise_route(gateway: &Machine, machine: &Machine) {
    wait_slowly(&format!("{} accepts an advertised route", machine.name), LONG, async || {
        run(&mut gateway.mock("advertise wan"))?;
        let routes = machine.sh("ip -6 route show default");
        if routes.contains("proto ra") { Ok(()) } else { Err(routes) }
    })
    .await;
}

#[tokio::test]
async fn a_drone_or_a_proxy_is_refused_a_public_address() {
    if lacks_root() {
        return;
    }
    let (_internet, [mut one, two]) = Internet::with_machines(["one", "two"]);
    let token = one.init("--roles controller");
    one.start();
    one.wait_for_voters(1).await;
    let join = |role| format!("join {token} --roles {role}");
    for words in ["init --domain example.test".to_owned(), join("drone"), join("proxy")] {
        let before = two.contents();
        let refusal = run(&mut two.local(&format!("{words} --name two"))).unwrap_err();
        for part in [&format!("{} is a public address", two.address), "a VPN", "--allow-public-address"] {
            assert!(refusal.contains(part), "{words}: {refusal}");
        }
        assert!(two.contents() == before, "files have changed: {refusal}");
    }
    run(&mut two.local(&format!("{} --name two", join("controller")))).unwrap();
}
