//! The router's nftables table, which filters backends' inbound and outbound traffic.
//!
//! A restarted drone replaces the fixed chains, and keeps the sets and the chains of egress lists. The next
//! version must therefore keep their names and types.

use super::syntax::{add_elements, each, family};
use crate::config::{ClusterAddresses, Destination};
use crate::layout::{Layout, in_family_of};
use holdfast_types::network::{NAT64, NOT_PUBLIC_V4, PUBLIC_V6};
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub const TABLE: &str = "holdfast";
/// The name of the set with each backend's link and open port.
pub const OPEN_PORTS: &str = "open_ports";
/// The router's end of its link to the machine.
pub const UPLINK: &str = "uplink";

/// The interface group, which selects firewall rules, of new links and of backends that may not connect out.
pub const GROUP_CLOSED: u32 = 0;
/// The group of network links that are about to be deleted.
pub const GROUP_DELETED: u32 = 1;
/// The group of network links with the default outbound rules. Each higher group has an egress allowlist.
pub const GROUP_INTERNET: u32 = 2;

/// The hop limit (TTL) that marks a packet as a backend's, so that backends cannot reach each other. Drones
/// set it on outbound packets to the backends' port range, and refuse inbound packets at or below it. Other
/// senders start at 64 or more. Filtering by address is not enough: a backend sends from its machine's
/// address, which is allowed if a proxy runs there, and a newly joined machine is not yet blocked.
const BACKEND_HOP_LIMIT: u8 = 32;
const BACKEND_PORT_MIN: u16 = 20_000;

fn through_nat64(ip: Ipv4Addr) -> Ipv6Addr {
    Ipv6Addr::from_bits(NAT64.to_bits() | u128::from(ip.to_bits()))
}

/// Returns the addresses at which a backend could reach `ip`: directly, and for IPv4 through NAT64.
fn aliases(ip: IpAddr) -> Vec<IpAddr> {
    match ip.to_canonical() {
        IpAddr::V4(ip) => vec![ip.into(), through_nat64(ip).into()],
        ip => vec![ip],
    }
}

/// Returns a script that creates the router's table, or replaces its fixed chains.
pub fn base(layout: &Layout, allow_inbound: &[IpNet], connections_max: u32) -> String {
    let flush_chains = each(["prerouting", "input", "forward", "inbound", "outbound", "refuse"], |chain| {
        format!("flush chain inet {TABLE} {chain}")
    });
    let accept_named_networks =
        each(allow_inbound, |network| format!("{} saddr {} accept", family(network.addr()), network.trunc()));
    let accept_dns = each(layout.subnets(), |subnet| {
        let [first, .., last] = layout.nameservers().map(|ip| in_family_of(subnet.addr(), ip));
        format!("{} daddr {first}-{last} meta l4proto {{ tcp, udp }} th dport 53 accept", family(first))
    });
    let refuse_subnet =
        each(layout.subnets(), |subnet| format!("{} daddr {subnet} goto refuse", family(subnet.addr())));
    let refuse_private_nat64 = each(NOT_PUBLIC_V4, |(first, len)| {
        format!("ip6 daddr {}/{} goto refuse", through_nat64(first), 96 + len)
    });
    let not_public_v4 = NOT_PUBLIC_V4.map(|(first, len)| format!("{first}/{len}")).join(", ");
    let public_v6 = format!("{}/{}", PUBLIC_V6.0, PUBLIC_V6.1);
    format!(
        r#"
table inet {TABLE} {{
    set {OPEN_PORTS} {{ type iface_index . inet_service; }}
    set connections {{ type iface_index; size 65535; flags dynamic; }}
    map egress {{ type devgroup : verdict; }}
    set own_ip {{ type ipv4_addr; }}
    set own_ip6 {{ type ipv6_addr; }}
    set machines_ip {{ type ipv4_addr; }}
    set machines_ip6 {{ type ipv6_addr; }}
    set proxy_sources_ip {{ type ipv4_addr; }}
    set proxy_sources_ip6 {{ type ipv6_addr; }}
    set proxy_listeners_ip {{ type ipv4_addr . inet_service; }}
    set proxy_listeners_ip6 {{ type ipv6_addr . inet_service; }}
    chain prerouting {{ type filter hook prerouting priority raw; }}
    chain input {{ type filter hook input priority filter; policy drop; }}
    chain forward {{ type filter hook forward priority filter; policy drop; }}
    chain inbound {{ }}
    chain outbound {{ }}
    chain refuse {{ }}
}}
{flush_chains}
table inet {TABLE} {{
    chain prerouting {{
        iifname "{UPLINK}" accept
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} fib daddr type != unicast accept
        # A backend sends only from its own address.
        fib saddr . iif oif missing drop
    }}
    chain input {{
        icmpv6 type {{ nd-neighbor-solicit, nd-neighbor-advert }} accept
        goto refuse
    }}
    chain forward {{
        ct state established,related accept
        ct state != new drop
        iifname "{UPLINK}" goto inbound
        oifname "{UPLINK}" goto outbound
        goto refuse
    }}
    chain inbound {{
        meta l4proto != tcp goto refuse
        oif . tcp dport != @{OPEN_PORTS} goto refuse
        ip ttl <= {BACKEND_HOP_LIMIT} goto refuse
        ip6 hoplimit <= {BACKEND_HOP_LIMIT} goto refuse
        ip saddr @own_ip accept
        ip6 saddr @own_ip6 accept
        ip saddr @proxy_sources_ip accept
        ip6 saddr @proxy_sources_ip6 accept
        {accept_named_networks}
        # A proxy that is about to be listed gets through when it retransmits.
        drop
    }}
    chain outbound {{
        iifgroup {{ {GROUP_CLOSED}, {GROUP_DELETED} }} goto refuse
        add @connections {{ iif ct count over {connections_max} }} goto refuse
        tcp dport >= {BACKEND_PORT_MIN} ip ttl > {BACKEND_HOP_LIMIT} ip ttl set {BACKEND_HOP_LIMIT}
        tcp dport >= {BACKEND_PORT_MIN} ip6 hoplimit > {BACKEND_HOP_LIMIT} ip6 hoplimit set {BACKEND_HOP_LIMIT}
        {accept_dns}
        {refuse_subnet}
        iifgroup vmap @egress
        ip daddr . tcp dport @proxy_listeners_ip accept
        ip6 daddr . tcp dport @proxy_listeners_ip6 accept
        ip daddr != @own_ip ip daddr != @machines_ip ip daddr != {{ {not_public_v4} }} accept
        {refuse_private_nat64}
        ip6 daddr != @own_ip6 ip6 daddr != @machines_ip6 ip6 daddr {{ {public_v6}, {NAT64}/96 }} accept
        goto refuse
    }}
    chain refuse {{
        reject with tcp reset
        reject with icmpx type admin-prohibited
    }}
}}
"#
    )
}

pub fn egress(group: u32, destinations: &[Destination]) -> String {
    let chain = format!("inet {TABLE} egress_{group}");
    let rules = each(destinations, |Destination { network, ports }| {
        let address = format!("{} daddr {}", family(network.addr()), network.trunc());
        let ports = format!("th dport >= {} th dport <= {}", ports.start(), ports.end());
        format!("add rule {chain} {address} meta l4proto {{ tcp, udp }} {ports} accept")
    });
    format!(
        "add chain {chain}
        flush chain {chain}
        {rules}
        add element inet {TABLE} egress {{ {group} : jump egress_{group} }}\n"
    )
}

/// Returns an nftables script that sets this machine's addresses, and the cluster's if they are known.
pub fn addresses(own: &BTreeSet<IpAddr>, cluster: Option<&ClusterAddresses>) -> String {
    let plain = |ip: IpAddr| (ip, ip.to_string());
    let own = replace("own", own.iter().copied().map(plain).collect());
    let Some(cluster) = cluster else { return own };
    let machines = cluster.machines.iter().chain(&cluster.proxy_sources).copied().flat_map(aliases);
    let sources = cluster.proxy_sources.iter().map(IpAddr::to_canonical);
    let listeners = cluster.proxy_listeners.iter().flat_map(|listener| {
        aliases(listener.ip()).into_iter().map(|ip| (ip, format!("{ip} . {}", listener.port())))
    });
    [
        own,
        replace("machines", machines.map(plain).collect()),
        replace("proxy_sources", sources.map(plain).collect()),
        replace("proxy_listeners", listeners.collect()),
    ]
    .concat()
}

fn replace(set: &str, elements: BTreeSet<(IpAddr, String)>) -> String {
    let flush = each(["ip", "ip6"], |family| format!("flush set inet {TABLE} {set}_{family}"));
    flush + &add_elements(TABLE, set, elements.into_iter())
}
