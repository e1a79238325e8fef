//! The machine's resolvers, and the `resolv.conf` of backends.
//!
//! Backends query fixed addresses, which the machine translates to its resolvers by NAT. This reaches a
//! resolver on the machine's loopback, and lets running backends follow a change of resolvers.

use crate::layout::{Layout, NAMESERVERS_MAX, in_family_of};
use std::fs;
use std::net::{IpAddr, Ipv4Addr};

/// The systemd-resolved stub. It ignores queries from links other than `lo`, so backends use its upstreams.
const SYSTEMD_STUB: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 53));

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resolvers {
    pub servers: Vec<IpAddr>,
    /// The `search`, `domain` and `options` lines, which backends get unchanged.
    options: Vec<String>,
}

impl Resolvers {
    pub fn read() -> Self {
        let read = |path| String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        Self::choose(&read("/etc/resolv.conf"), &read("/run/systemd/resolve/resolv.conf"))
    }

    fn choose(machine: &str, systemd_upstreams: &str) -> Self {
        let mut resolvers = Self::parse(machine);
        let upstreams = Self::parse(systemd_upstreams);
        if resolvers.servers.contains(&SYSTEMD_STUB) && !upstreams.servers.is_empty() {
            return upstreams;
        }
        if resolvers.servers.is_empty() {
            // Fall back to 127.0.0.1, as the C library does. A resolver on ::1 usually listens there too.
            resolvers.servers.push(Ipv4Addr::LOCALHOST.into());
        }
        resolvers
    }

    fn parse(text: &str) -> Self {
        let is_routable = |ip: &IpAddr| match ip {
            IpAddr::V4(ip) => !ip.is_unspecified(),
            IpAddr::V6(ip) => !ip.is_loopback() && !ip.is_unicast_link_local(),
        };
        let mut resolvers = Self::default();
        for line in text.lines() {
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["nameserver", ip, ..] => resolvers.servers.extend(ip.parse().ok().filter(is_routable)),
                ["search" | "domain" | "options", ..] => resolvers.options.push(line.to_owned()),
                _ => {}
            }
        }
        resolvers
    }

    fn usable(&self, layout: &Layout) -> Vec<IpAddr> {
        self.servers
            .iter()
            .copied()
            .filter(|ip| ip.is_ipv4() || layout.has_ipv6)
            .take(NAMESERVERS_MAX)
            .collect()
    }

    /// Returns the name server addresses for a new backend's `resolv.conf`.
    pub fn nameservers(&self, layout: &Layout) -> Vec<IpAddr> {
        let pairs = self.usable(layout).into_iter().zip(layout.nameservers());
        pairs.map(|(server, nameserver)| in_family_of(server, nameserver)).collect()
    }

    /// Pairs each name server address that any backend may have been given with a resolver of its IP family.
    pub fn translations(&self, layout: &Layout) -> Vec<(IpAddr, IpAddr)> {
        let servers = self.usable(layout);
        let mut translations = Vec::new();
        for (position, nameserver) in layout.nameservers().into_iter().enumerate() {
            for is_of_family in [IpAddr::is_ipv4, IpAddr::is_ipv6] {
                let server = servers.iter().skip(position).chain(&servers).copied().find(is_of_family);
                translations.extend(server.map(|server| (in_family_of(server, nameserver), server)));
            }
        }
        translations
    }

    pub fn resolv_conf(&self, layout: &Layout) -> String {
        let nameservers = self.nameservers(layout).into_iter().map(|ip| format!("nameserver {ip}\n"));
        nameservers.chain(self.options.iter().map(|line| format!("{line}\n"))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_systemds_stub_is_replaced_by_its_upstreams() {
        let servers = |machine, upstreams| format!("{:?}", Resolvers::choose(machine, upstreams).servers);
        assert_eq!(
            servers("nameserver 127.0.0.53", "nameserver fe80::1%2\nnameserver 10.0.0.2"),
            "[10.0.0.2]"
        );
        assert_eq!(servers("nameserver 127.0.0.53", ""), "[127.0.0.53]");
        assert_eq!(servers("nameserver 127.0.1.1 # dnsmasq", "nameserver 10.0.0.2"), "[127.0.1.1]");
        assert_eq!(servers("nameserver ::1", ""), "[127.0.0.1]");
    }

    #[test]
    fn backends_query_the_machines_resolvers_in_the_same_order() {
        let layout = Layout { id: 1, subnet: "10.9.0.0/24".parse().unwrap(), has_ipv6: true, mtu: 1500 };
        let resolvers = Resolvers::parse("search a.test\nnameserver fd00::2\nnameserver 10.0.0.2");
        assert_eq!(
            resolvers.resolv_conf(&layout),
            "nameserver fd68:6f6c:6466::a09:35\nnameserver 10.9.0.54\nsearch a.test\n"
        );
        let translations = resolvers.translations(&layout);
        assert_eq!(translations.len(), 2 * NAMESERVERS_MAX);
        for pair in resolvers.nameservers(&layout).into_iter().zip(resolvers.servers) {
            assert!(translations.contains(&pair), "{pair:?}");
        }
    }
}
