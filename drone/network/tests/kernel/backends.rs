//! What backends reach, and what is left of them.

use crate::site::*;
use holdfast_network::{BackendKind, ClusterAddresses, Destination, Network, NetworkConfig, Outbound};
use std::net::{SocketAddr, TcpStream, UdpSocket};
use std::time::Duration;

fn also(network: &str) -> Outbound {
    Outbound::Internet(vec![Destination { network: network.parse().unwrap(), ports: 80..=80 }])
}

#[test]
fn the_filter_holds_in_both_families() {
    for (machine, public, private) in
        [(MACHINE, "203.0.113.1:80", "10.0.0.1:80"), (MACHINE_V6, "[2001:db8::1]:80", "[fd00::1]:80")]
    {
        on_machine(|outside| {
            let at = |port| SocketAddr::new(machine.parse().unwrap(), port).to_string();
            let network = Network::open(config(1, machine), None).unwrap();
            let (a, in_a) = start(&network, &at(20_001), "a", &INTERNET);
            let (b, in_b) = start(&network, &at(20_002), "b", &Outbound::Nothing);
            serve(22, "machine");
            serve(443, "proxy");
            inside(&in_a, || serve(5432, "database"));
            assert_eq!(visit(b.address), "b");
            assert_eq!(visit(SocketAddr::new(a.inner().ip(), 5432)), "refused");
            assert!(
                inside(outside, || TcpStream::connect_timeout(&a.address, Duration::from_millis(500)))
                    .is_err()
            );
            assert_eq!(visit_from(&in_a, public), "outside");
            assert_eq!(visit_from(&in_b, public), "refused");
            for address in [private.to_owned(), at(22), at(20_002), b.inner().to_string()] {
                assert_eq!(visit_from(&in_a, &address), "refused", "{address}");
            }

            let proxy_sources = vec![public.parse::<SocketAddr>().unwrap().ip()];
            let proxy_listeners = vec![at(443).parse().unwrap()];
            network
                .set_cluster(ClusterAddresses { machines: Vec::new(), proxy_sources, proxy_listeners })
                .unwrap();
            assert_eq!(visit_from(outside, a.address), "a");
            assert_eq!(visit_from(&in_a, at(443)), "proxy");
            assert_eq!(visit_from(&in_a, public), "refused");
        });
    }
}

#[test]
fn a_backend_does_not_pass_for_the_proxy_of_its_machine() {
    for (machine, other) in [(MACHINE, "203.0.113.1"), (MACHINE_V6, "2001:db8::1")] {
        on_machine(|outside| {
            let at = |ip: &str, port| SocketAddr::new(ip.parse().unwrap(), port).to_string();
            let network = Network::open(config(1, machine), None).unwrap();
            let (_, in_a) = start(&network, &at(machine, 20_001), "a", &INTERNET);
            let _joined = inside(outside, || {
                let joined = Network::open(config(2, other), None).unwrap();
                let proxy_sources = vec![machine.parse().unwrap()];
                joined
                    .set_cluster(ClusterAddresses { proxy_sources, ..ClusterAddresses::default() })
                    .unwrap();
                start(&joined, &at(other, 20_002), "b", &INTERNET);
                serve(20_003, "ordinary");
                joined
            });
            assert_eq!(visit(at(other, 20_002)), "b");
            assert_eq!(visit_from(&in_a, at(other, 20_002)), "refused");
            assert_eq!(visit_from(&in_a, at(other, 20_003)), "ordinary");
        });
    }
}

#[test]
fn the_next_drone_finds_ports_egress_lists_and_proxies_in_the_router() {
    on_machine(|outside| {
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let proxy_sources = vec!["203.0.113.1".parse().unwrap()];
        network.set_cluster(ClusterAddresses { proxy_sources, ..ClusterAddresses::default() }).unwrap();
        let (a, in_a) = start(&network, "203.0.113.2:20001", "a", &also("10.0.0.1/32"));
        let ended = network.attach("203.0.113.2:20003".parse().unwrap(), 7777, &also("10.0.0.0/8")).unwrap();
        let router = router_of(&network);
        drop((network, ended));
        assert_eq!(visit_from(outside, a.address), "a");
        wait_until(|| !inside(&router, || sh("ip link")).contains(":20003"));

        let network = Network::open(config(1, MACHINE), Some(router)).unwrap();
        assert_eq!(network.attachments(), [a]);
        assert!(!inside(&router_of(&network), || sh("nft list ruleset")).contains(". 7777"));
        let (_, in_b) = start(&network, "203.0.113.2:20002", "b", &also("10.0.0.2/32"));
        assert_eq!(visit_from(outside, a.address), "a");
        let databases = ["10.0.0.1:80", "10.0.0.2:80"];
        assert_eq!(databases.map(|address| visit_from(&in_a, address)), ["outside", "refused"]);
        assert_eq!(databases.map(|address| visit_from(&in_b, address)), ["refused", "outside"]);
    });
}

#[test]
fn a_reused_port_leads_to_the_new_backend_and_the_old_address_is_forgotten() {
    on_machine(|_| {
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let (old, in_old) = start(&network, "203.0.113.2:20001", "old", &INTERNET);
        assert_eq!(visit(old.address), "old");
        assert_eq!(visit_from(&in_old, "203.0.113.1:80"), "outside");
        let is_known = || {
            sh("ip route; nft list ruleset; cat /proc/self/net/nf_conntrack")
                .contains(&format!("{} ", old.ipv4))
        };
        assert!(is_known());
        network.release(old);
        let (new, _) = start(&network, "203.0.113.2:20001", "new", &INTERNET);
        network.release(old);
        assert_eq!(visit(new.address), "new");
        wait_until(|| !is_known() && !inside(&router_of(&network), is_known));
        assert_eq!(visit(new.address), "new");
    });
}

#[test]
fn a_backend_sends_only_from_its_own_address() {
    on_machine(|outside| {
        let network = Network::open(config(1, MACHINE), None).unwrap();
        let (a, in_a) = start(&network, "203.0.113.2:20001", "a", &INTERNET);
        let (b, _) = start(&network, "203.0.113.2:20002", "b", &INTERNET);
        let server = inside(outside, || UdpSocket::bind("[2001:db8::1]:9").unwrap());
        server.set_read_timeout(Some(TIMEOUT)).unwrap();
        inside(&in_a, || {
            sh("echo 1 >/proc/sys/net/ipv6/ip_nonlocal_bind");
            for (source, text) in [(b.ipv6, b"b"), (a.ipv6, b"a")] {
                UdpSocket::bind((source.unwrap(), 0)).unwrap().send_to(text, "[2001:db8::1]:9").unwrap();
            }
        });
        let mut first = [0];
        server.recv(&mut first).unwrap();
        assert_eq!(&first, b"a");
    });
}

#[test]
fn containers_on_the_trunk_have_rules_of_their_own() {
    on_machine(|_| {
        let config = NetworkConfig { backends: BackendKind::Containers, ..config(1, "127.0.0.1") };
        holdfast_network::check(&config).unwrap();
        let network = Network::open(config, None).unwrap();
        let trunk = network.trunk();
        let (subnet_v6, gateway_v6) = trunk.ipv6.unwrap();
        for (port, outbound, expected) in
            [(20_001, INTERNET, "outside"), (20_002, Outbound::Nothing, "refused")]
        {
            let attachment =
                network.attach_container(([127, 0, 0, 1], port).into(), 8080, &outbound).unwrap();
            let container = new_namespace();
            let mac = attachment.ipv4.octets().map(|byte| format!("{byte:02x}")).join(":");
            let placement = format!("link {} netns {}", trunk.parent, path_of(&container));
            sh(&format!("ip link add eth1 {placement} address 02:42:{mac} type macvlan mode private"));
            inside(&container, || {
                sh("ip link set eth1 up");
                sh(&format!("ip address add {}/{} dev eth1", attachment.ipv4, trunk.subnet_v4.prefix_len()));
                sh(&format!(
                    "ip address add {}/{} dev eth1",
                    attachment.ipv6.unwrap(),
                    subnet_v6.prefix_len()
                ));
                sh(&format!(
                    "for ip in {} {gateway_v6}; do ip route add default via $ip; done",
                    trunk.gateway_v4
                ));
                serve(8080, "container");
                assert_eq!(["203.0.113.1:80", "[2001:db8::1]:80"].map(visit), [expected; 2]);
            });
            assert_eq!(visit(attachment.address), "container");
        }
    });
}

#[test]
fn nat64_leads_only_to_the_internet() {
    on_machine(|outside| {
        inside(outside, || sh("ip route add local 64:ff9b::/96 dev lo"));
        let network = Network::open(config(1, MACHINE_V6), None).unwrap();
        let machines = vec!["198.51.100.2".parse().unwrap()];
        network.set_cluster(ClusterAddresses { machines, ..ClusterAddresses::default() }).unwrap();
        let (_, in_a) = start(&network, "[2001:db8::2]:20001", "a", &INTERNET);
        let reached = ["198.51.100.1", "198.51.100.2", "172.16.0.1"]
            .map(|ip| visit_from(&in_a, format!("[64:ff9b::{ip}]:80")));
        assert_eq!(reached, ["outside", "refused", "refused"]);
    });
}
