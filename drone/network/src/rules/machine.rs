//! A drone's nftables table on the machine, which does NAT and blocks the forwarding of other traffic.
//!
//! Operators save the whole ruleset, and load it at boot, before links such as `docker0` exist. Matching a
//! missing link by index (`iif`) would make their whole firewall fail to load, so rules match links by name.

use super::syntax::{add_elements, each, family};
use crate::layout::{Layout, NAME_PREFIX, machine_name};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// The machine's addresses and links, from which the drone's nftables table is generated.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MachineFacts {
    /// The drone's `--ip`, and the addresses with which adopted backends were started.
    pub ips: BTreeSet<IpAddr>,
    /// The addresses in `ips` that are on no local interface, because the machine is behind NAT.
    pub foreign_ips: BTreeSet<IpAddr>,
    /// Pairs each DNS address that backends query with the real resolver to which their queries are sent.
    pub nameservers: Vec<(IpAddr, IpAddr)>,
    /// The links on which only drones want IPv4 forwarding. They forward only backends' traffic.
    pub restricted_links: Vec<String>,
    /// Whether only drones want IPv6 forwarding. If so, only backends' IPv6 traffic is forwarded.
    pub restricts_ipv6: bool,
    /// The name and hardware address of each bridge.
    pub bridges: Vec<(String, [u8; 6])>,
}

/// Returns the name of the map from ports to backends in this address's family.
pub fn port_map(ip: IpAddr) -> String {
    format!("ports_{}", family(ip))
}

/// Returns a script that deletes `table`, whether or not it exists.
pub fn delete(table: &str) -> String {
    format!("add table inet {table}\ndelete table inet {table}\n")
}

pub fn table(layout: &Layout, facts: &MachineFacts, ports: &BTreeMap<u16, SocketAddr>) -> String {
    let name = machine_name(layout.id);
    let machine = layout.machine();
    let delete_table = delete(&name);
    let to_backend = |ip: IpAddr| format!("dnat {} to tcp dport map @{}", family(ip), port_map(ip));
    let publish = |ip: &IpAddr| format!("{} daddr {ip} {}", family(*ip), to_backend(*ip));
    let publish_locally = each(&facts.ips, publish);
    let publish_to_others = each(facts.ips.iter().filter(|ip| !ip.is_loopback()), publish);
    let publish_behind_nat = each(&facts.foreign_ips, |ip| {
        let loopback = if ip.is_ipv4() { "ip daddr != 127.0.0.0/8" } else { "ip6 daddr != ::1" };
        format!("{loopback} fib daddr type local {}", to_backend(*ip))
    });
    let translate_dns = each(&facts.nameservers, |(nameserver, resolver)| {
        let family = family(*resolver);
        format!(r#"iifname "{name}" {family} daddr {nameserver} dnat {family} to {resolver}"#)
    });
    let masquerade = each(layout.subnets(), |subnet| {
        format!(r#"{} saddr {subnet} oifname != {{ "lo", "{name}" }} masquerade"#, family(subnet.addr()))
    });
    let accept_bridged = each(&facts.bridges, |(link, mac)| {
        let mac = mac.map(|byte| format!("{byte:02x}")).join(":");
        format!(r#"iifname "{link}" ether daddr != {mac} accept"#)
    });
    let drop_ipv4 =
        each(&facts.restricted_links, |link| format!(r#"meta nfproto ipv4 iifname "{link}" drop"#));
    let drop_ipv6 = if facts.restricts_ipv6 { "meta nfproto ipv6 drop" } else { "" };
    let ports = ports.iter().map(|(port, to)| (to.ip(), format!("{port} : {} . {}", to.ip(), to.port())));
    let add_ports = add_elements(&name, "ports", ports);
    format!(
        r#"
{delete_table}
table inet {name} {{
    map ports_ip {{ type inet_service : ipv4_addr . inet_service; }}
    map ports_ip6 {{ type inet_service : ipv6_addr . inet_service; }}
    chain prerouting {{
        type nat hook prerouting priority -110;
        {translate_dns}
        iifname "{NAME_PREFIX}*" goto from_backends
        {publish_to_others}
        {publish_behind_nat}
    }}
    chain from_backends {{
        fib daddr type {{ broadcast, anycast }} drop
        # The kernel limits its own errors to one a second, which would delay the fallback to the other family.
        fib daddr type != local fib daddr oif missing reject with tcp reset
    }}
    chain output {{
        type nat hook output priority -110;
        {publish_locally}
        {publish_behind_nat}
    }}
    chain input {{
        type nat hook input priority 90;
        # A resolver on the loopback may serve only local clients.
        iifname "{name}" ip daddr 127.0.0.0/8 snat ip to 127.0.0.1
    }}
    chain postrouting {{
        type nat hook postrouting priority 90;
        oifname "{name}" ip saddr 127.0.0.0/8 snat ip to {machine}
        {masquerade}
    }}
    chain forward {{
        type filter hook forward priority filter;
        iifname != "{NAME_PREFIX}*" oifname != "{NAME_PREFIX}*" goto others
        tcp flags syn tcp option maxseg size set rt mtu
        ct state established,related accept
        ct state invalid drop
        ct status dnat accept
        oifname "{name}" drop
    }}
    chain others {{
        # With br_netfilter, frames that only cross a bridge come here too.
        {accept_bridged}
        {drop_ipv4}
        {drop_ipv6}
    }}
}}
{add_ports}"#
    )
}
