//! Decides from probes of port 80 whether a name leads to the cluster's proxies. No IO.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortProbe {
    OurProxy,
    OtherServer,
    Refused,
    /// The request timed out or had no route, or was not sent.
    Silent,
}

/// The addresses that are known to be the cluster's.
pub(super) struct OwnAddresses<'a> {
    /// The host of the cluster's name.
    pub host: &'a str,
    pub of_host: BTreeSet<IpAddr>,
    /// The interfaces of the proxies' machines.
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
                // This machine may lack IPv6, and a CA that gets no response there falls back to IPv4.
                PortProbe::Silent if is_served && address.is_ipv6() => continue,
                // One text for all results, so that a tenant learns nothing about another's server.
                _ if !self.contains(address) => {
                    format!("which is not a proxy of this cluster; point it at {}", self.host)
                }
                // One broken machine must not stop all orders.
                _ if is_served => continue,
                PortProbe::OtherServer => "where another server than the proxy has port 80".to_owned(),
                PortProbe::Refused if self.of_proxies.contains(address) => {
                    "where the proxy has not opened port 80".to_owned()
                }
                _ if self.of_proxies.is_empty() => "but no proxy is connected".to_owned(),
                // Behind NAT without hairpinning, the public address works only from outside.
                PortProbe::Refused | PortProbe::Silent => continue,
            };
            return Err(format!("{name} resolves to {address}, {problem}"));
        }
        Ok(())
    }
}

/// During setup, DNS often lists machines that have not joined yet, and the CA may pick one of those.
pub(super) fn check_all_joined(
    name: &str,
    probes: &BTreeMap<IpAddr, PortProbe>,
    proxies: usize,
) -> Result<(), String> {
    // A machine with both kinds of address must count once.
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
