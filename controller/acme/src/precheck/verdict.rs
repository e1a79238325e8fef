//! Decides from probes of port 80 whether a name leads to the cluster's proxies. No IO.

use super::DnsVerdict;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortProbe {
    OurProxy,
    OtherServer,
    Refused,
    /// No response: the probe timed out, had no route, or was skipped because the address is private.
    Silent,
}

pub(super) struct OwnAddresses<'a> {
    /// The cluster's host name, without a port.
    pub host: &'a str,
    pub of_host: BTreeSet<IpAddr>,
    /// The interface addresses of the proxies' machines.
    pub of_proxies: &'a BTreeSet<IpAddr>,
}

impl OwnAddresses<'_> {
    pub fn contains(&self, address: &IpAddr) -> bool {
        self.of_host.contains(address) || self.of_proxies.contains(address)
    }

    pub fn judge(&self, name: &str, probes: &BTreeMap<IpAddr, PortProbe>) -> Result<(), String> {
        let is_served = probes.values().any(|probe| *probe == PortProbe::OurProxy);
        for (address, probe) in probes {
            let problem = match probe {
                PortProbe::OurProxy => continue,
                // Ignore an IPv6 address that does not respond: this machine may lack IPv6, and a CA falls
                // back to IPv4.
                PortProbe::Silent if is_served && address.is_ipv6() => continue,
                // Do not say what port 80 returned at a non-cluster address: a tenant could scan servers.
                _ if !self.contains(address) => {
                    format!("which is not a proxy of this cluster; point it at {}", self.host)
                }
                // Accept the name if any proxy responds, so that one broken machine blocks no certificate.
                _ if is_served => continue,
                PortProbe::OtherServer => "where another server than the proxy has port 80".to_owned(),
                PortProbe::Refused if self.of_proxies.contains(address) => {
                    "where the proxy has not opened port 80".to_owned()
                }
                _ if self.of_proxies.is_empty() => "but no proxy is connected".to_owned(),
                // Accept a failed probe: behind NAT, a public address may work only from outside.
                PortProbe::Refused | PortProbe::Silent => continue,
            };
            return Err(format!("{name} resolves to {address}, {problem}"));
        }
        Ok(())
    }

    /// Checks whether `name` resolves to an address that is not a proxy's. Unlike [`Self::judge`], this can
    /// also reject an address of the cluster's own host name, such as that of a machine that has left.
    pub fn review(&self, name: &str, probes: &BTreeMap<IpAddr, PortProbe>) -> DnsVerdict {
        let mut served = probes.iter().filter(|(_, probe)| **probe == PortProbe::OurProxy).peekable();
        let is_served = served.peek().is_some();
        // Treat `of_proxies` as the full list of proxy addresses only if a proxy has responded at one of
        // them. If none has, the proxies may be behind NAT, with public addresses that are not in the list.
        let knows_all = served.any(|(address, _)| self.of_proxies.contains(address));
        let is_stale =
            |address: &IpAddr| !self.contains(address) || (knows_all && !self.of_proxies.contains(address));
        let stale = match is_served {
            true => dead_addresses(probes).find(is_stale),
            false => probes.keys().copied().find(|address| !self.contains(address)),
        };
        match stale {
            // With no proxy address known, a leftover DNS record cannot be told from one that leads to a CDN.
            Some(_) if self.of_proxies.is_empty() => DnsVerdict::Unknown,
            Some(address) if is_served => DnsVerdict::Wrong(format!(
                "{name} also resolves to {address}, which is not a proxy of this cluster; remove that record"
            )),
            Some(address) => DnsVerdict::Wrong(format!(
                "{name} resolves to {address}, which is not a proxy of this cluster; point it at {}",
                target_of(name, self.host)
            )),
            None => DnsVerdict::Right,
        }
    }
}

/// Returns where an error message tells the user to point `name`: at the cluster's `host`, or at the proxies.
pub(super) fn target_of<'a>(name: &str, host: &'a str) -> &'a str {
    if name == host || name.starts_with('*') { "the proxies" } else { host }
}

/// Returns the addresses at which no proxy responds, provided that a proxy responds at another address.
/// Ignores IPv6 addresses that are silent, since this machine may lack IPv6.
pub(super) fn dead_addresses(probes: &BTreeMap<IpAddr, PortProbe>) -> impl Iterator<Item = IpAddr> {
    let is_served = probes.values().any(|probe| *probe == PortProbe::OurProxy);
    let is_dead = move |(address, probe): &(&IpAddr, &PortProbe)| match probe {
        PortProbe::OurProxy => false,
        PortProbe::Silent => is_served && address.is_ipv4(),
        PortProbe::OtherServer | PortProbe::Refused => is_served,
    };
    probes.iter().filter(is_dead).map(|(address, _)| *address)
}

/// Fails if `name` resolves to a machine that has not joined the cluster yet: the CA might send its
/// validation request there, where no proxy would respond.
pub(super) fn check_all_joined(
    name: &str,
    probes: &BTreeMap<IpAddr, PortProbe>,
    proxies: usize,
) -> Result<(), String> {
    // Count only IPv4 addresses, so that a dual-stack machine counts once.
    let (served, others): (Vec<&IpAddr>, Vec<&IpAddr>) = probes
        .keys()
        .filter(|address| address.is_ipv4())
        .partition(|address| probes[*address] == PortProbe::OurProxy);
    match others.first() {
        Some(address) if !served.is_empty() && proxies < served.len() + others.len() => Err(format!(
            "{name} resolves to {address}, where no proxy runs yet; join that machine, or remove its record"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::PortProbe::{OtherServer, OurProxy, Refused, Silent};
    use super::*;

    const PROXY: &str = "10.0.0.1";
    const PUBLIC: &str = "203.0.113.1";
    const UNKNOWN: &str = "198.51.100.1";
    const UNKNOWN_V6: &str = "2001:db8::1";

    fn judge(proxies: &[&str], probes: &[(&str, PortProbe)]) -> Result<(), String> {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let of_proxies = &proxies.iter().map(|text| ip(text)).collect();
        let own = OwnAddresses { host: "connect.test", of_host: [ip(PUBLIC)].into(), of_proxies };
        own.judge("shop.test", &probes.iter().map(|(text, probe)| (ip(text), *probe)).collect())
    }

    #[test]
    fn a_cdn_a_nat_or_one_broken_proxy_stops_no_order() {
        assert_eq!(judge(&[PROXY], &[(UNKNOWN, OurProxy), (UNKNOWN_V6, Silent)]), Ok(()));
        assert_eq!(judge(&[PROXY], &[(PUBLIC, Silent)]), Ok(()));
        assert_eq!(judge(&[PROXY], &[(PUBLIC, OurProxy), (PROXY, Refused)]), Ok(()));
    }

    #[test]
    fn a_record_left_from_the_previous_host_is_named() {
        for stale in [(UNKNOWN, Silent), (UNKNOWN, Refused), (UNKNOWN_V6, OtherServer)] {
            let error = judge(&[PROXY], &[(PUBLIC, OurProxy), stale]).unwrap_err();
            assert!(error.contains(stale.0) && error.ends_with("point it at connect.test"), "{error}");
        }
    }

    #[test]
    fn a_name_in_use_is_wrong_if_it_lists_a_machine_that_has_left() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        let review = |probes: &[(&str, PortProbe)]| {
            let of_proxies = &[ip(PROXY), ip("10.0.0.2")].into();
            let own = OwnAddresses { host: "connect.test", of_host: [ip(PUBLIC)].into(), of_proxies };
            match own.review("shop.test", &probes.iter().map(|(text, probe)| (ip(text), *probe)).collect()) {
                DnsVerdict::Wrong(problem) => problem,
                other => format!("{other:?}"),
            }
        };
        assert!(review(&[(PROXY, OurProxy), (UNKNOWN, Silent)]).contains("also resolves to 198.51.100.1"));
        assert!(
            review(&[(PROXY, OurProxy), (PUBLIC, Silent)]).contains(PUBLIC),
            "the cluster's name has it too"
        );
        assert!(review(&[(UNKNOWN, OtherServer)]).ends_with("point it at connect.test"));
        assert_eq!(review(&[(PROXY, OurProxy), ("10.0.0.2", Refused)]), "Right", "a proxy restarts");
        assert_eq!(review(&[(UNKNOWN, OurProxy), (PUBLIC, Silent), (UNKNOWN_V6, Silent)]), "Right", "NAT");
    }

    #[test]
    fn the_first_order_waits_for_machines_that_are_in_dns_but_have_not_joined() {
        let check = |first, proxies| {
            let probes = [(PROXY.parse().unwrap(), first), (PUBLIC.parse().unwrap(), Refused)];
            check_all_joined("connect.test", &BTreeMap::from(probes), proxies)
        };
        assert!(check(OurProxy, 1).unwrap_err().contains(PUBLIC));
        assert_eq!(check(OurProxy, 2), Ok(()));
        assert_eq!(check(Silent, 1), Ok(()), "behind NAT the probes prove nothing");
    }

    #[test]
    fn nothing_is_ordered_before_a_proxy_has_port_80() {
        assert!(judge(&[], &[(PUBLIC, Refused)]).unwrap_err().contains("no proxy is connected"));
        assert!(judge(&[PROXY], &[(PUBLIC, Silent), (PROXY, Refused)]).unwrap_err().contains("not opened"));
        assert!(judge(&[PROXY], &[(PUBLIC, OtherServer)]).unwrap_err().contains("another server"));
    }
}
