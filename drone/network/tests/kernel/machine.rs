//! How the network gets along with the rest of its machine.

use crate::site::*;
use holdfast_network::Network;
use nix::sched::{CloneFlags, unshare};
use std::io::Write;
use std::net::UdpSocket;
use std::process::{Command, Stdio};

fn settings_and_rules() -> String {
    sh("ip -brief link | cut -d' ' -f1; nft --stateless list ruleset; iptables-legacy -S
        ip -4 rule; ip -6 rule
        cd /proc/sys/net; grep . ipv?/conf/*/forwarding ipv6/conf/*/accept_ra")
}

#[test]
fn two_drones_pass_every_kind_of_firewall_and_the_last_restores_the_machine() {
    on_machine(|_| {
        sh("iptables-nft -P FORWARD DROP; ip6tables-nft -A FORWARD -j REJECT
            for chain in INPUT FORWARD OUTPUT; do iptables-legacy -P $chain DROP; done
            iptables-legacy -A OUTPUT -o lo -j ACCEPT
            nft 'add table inet own; add chain inet own out { type filter hook forward priority 0; policy drop; }'");
        let before = settings_and_rules();
        holdfast_network::check(&config(1, "127.0.0.1")).unwrap();
        assert_eq!(settings_and_rules(), before);
        let [one, two] = [1, 2].map(|id| Network::open(config(id, "127.0.0.1"), None).unwrap());
        let (a, in_a) = start(&one, "127.0.0.1:20001", "a", &INTERNET);
        let (b, in_b) = start(&two, "127.0.0.1:20002", "b", &INTERNET);
        assert_eq!([a.address, b.address].map(visit), ["a", "b"]);
        assert_eq!(visit_from(&in_a, b.inner()), "refused");
        assert_eq!(sh("iptables-nft -S").matches("hfnet-+").count(), 2);
        one.close().unwrap();
        assert_eq!(visit_from(&in_b, "203.0.113.1:80"), "outside");
        assert_eq!(visit_from(&in_b, "[2001:db8::1]:80"), "outside");
        drop(two);
        holdfast_network::remove_leftovers(2, Command::output).unwrap();
        assert_eq!(settings_and_rules(), before);
    });
}

#[test]
fn the_table_and_the_link_come_back_by_themselves() {
    on_machine(|_| {
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let restore_outdated = format!("nft -f - <<'END'\nflush ruleset\n{}END", sh("nft list ruleset"));
        let (a, _) = start(&network, "203.0.113.2:20001", "a", &INTERNET);
        for damage in [
            &restore_outdated,
            "nft flush ruleset",
            "nft flush table inet hfnet-00000001",
            "ip link set hfnet-00000001 down",
            "ip link delete hfnet-00000001",
        ] {
            sh(damage);
            wait_until(|| visit(a.address) == "a");
        }
    });
}

#[test]
fn a_saved_ruleset_loads_at_boot_before_the_links_exist() {
    on_machine(|_| {
        sh("ip link add docker0 type bridge");
        let _network = Network::open(config(1, MACHINE), None).unwrap();
        let load = format!("nft -f - <<'END'\n{}END\nnft list tables", sh("nft list ruleset"));
        assert_eq!(inside(&new_namespace(), || sh(&load)), "table inet hfnet-00000001\n");
    });
}

#[test]
fn the_machine_routes_for_others_only_once_the_operator_turns_that_on() {
    on_machine(|_| {
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let drops = || sh("nft list chain inet hfnet-00000001 others").matches("drop").count();
        let routes = || {
            sh("ip route get 10.0.0.1 from 203.0.113.1 iif eth0 || true
                ip route get fd00::1 from 2001:db8::1 iif eth0 || true")
            .matches("via")
            .count()
        };
        assert_eq!((drops(), routes()), (2, 0));
        sh("echo 1 | tee /proc/sys/net/ipv?/conf/all/forwarding");
        wait_until(|| (drops(), routes()) == (0, 2));
        network.close().unwrap();
        assert_eq!(sh("cat /proc/sys/net/ipv?/conf/eth0/forwarding"), "1\n1\n");
    });
}

#[test]
fn a_family_without_a_route_is_refused_at_once() {
    on_machine(|_| {
        sh("ip -4 address flush dev eth0");
        let network = Network::open(config(1, MACHINE_V6), None).unwrap();
        let (_, in_a) = start(&network, "[2001:db8::2]:20001", "a", &INTERNET);
        assert_eq!(visit_from(&in_a, "203.0.113.1:80"), "refused");
    });
}

#[test]
fn backends_reach_a_resolver_on_the_machines_loopback() {
    on_machine(|_| {
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        sh("mount --make-rprivate /; file=$(mktemp); echo nameserver 127.0.1.1 >$file
            mount --bind $file /etc/resolv.conf; rm $file");
        let resolver = UdpSocket::bind("127.0.1.1:53").unwrap();
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let (_, in_a) = start(&network, "203.0.113.2:20001", "a", &INTERNET);
        let client = inside(&in_a, || UdpSocket::bind("0.0.0.0:0").unwrap());
        for socket in [&resolver, &client] {
            socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        }
        client.connect((network.nameservers()[0], 53)).unwrap();
        client.send(b"query").unwrap();
        let (_, source) = resolver.recv_from(&mut [0; 8]).unwrap();
        assert!(source.ip().is_loopback());
        resolver.send_to(b"response", source).unwrap();
        assert_eq!(client.recv(&mut [0; 8]).unwrap(), 8);
    });
}

#[test]
fn a_firewall_that_owns_its_table_is_named_for_as_long_as_it_blocks_backends() {
    on_machine(|_| {
        let mut owner = Command::new("/usr/sbin/nft");
        let mut owner =
            owner.arg("--interactive").stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let mut commands = owner.stdin.take().unwrap();
        let chain = "chain inet firewalld forward { type filter hook forward priority 10; policy drop; }";
        let replies = "rule inet firewalld forward ct state established accept";
        writeln!(commands, "add table inet firewalld {{ flags owner; }}; add {chain}; add {replies}")
            .unwrap();
        wait_until(|| sh("nft list ruleset").contains("established"));
        let before = settings_and_rules();
        let checked = || holdfast_network::check_firewall(&config(7, "127.0.0.1")).unwrap();
        assert!(checked().unwrap().contains("`firewall-cmd --zone=trusted --add-interface='hfnet-+'`"));
        assert_eq!(settings_and_rules(), before);
        let network = Network::open(config(1, "127.0.0.1"), None).unwrap();
        assert_eq!(network.problem(), checked());

        writeln!(commands, r#"add rule inet firewalld forward iifname "hfnet-*" oifname eth0 accept"#)
            .unwrap();
        wait_until(|| network.problem().is_none());
        assert_eq!(checked(), None);
        let (_, backend) = start(&network, "127.0.0.1:20001", "a", &INTERNET);
        assert_eq!(visit_from(&backend, "203.0.113.1:80"), "outside");
        drop(commands);
        owner.wait().unwrap();
    });
}
