//! Derives a proxy's addresses from its connection and its handshake.

use holdfast_api::network::{MACHINE_ADDRESSES_MAX, is_public};
use holdfast_state::proxies::ProxyAddresses;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

const HTTPS_PORT: u16 = 443;

/// A proxy's identity and source address, known before its handshake.
#[derive(Debug, Clone, Default)]
pub struct ProxyOrigin {
    pub cluster: String,
    pub token: Option<String>,
    pub from: Option<IpAddr>,
}

/// A connected proxy's addresses. Plane's proxy reports neither `listen` nor `interfaces`.
#[derive(Debug, Clone, Default)]
pub struct ProxySighting {
    pub origin: ProxyOrigin,
    pub listen: Option<SocketAddr>,
    pub interfaces: BTreeSet<IpAddr>,
}

pub struct OwnMachine {
    pub interfaces: BTreeSet<IpAddr>,
    /// The address at which the other members reach this controller.
    pub advertised: Option<IpAddr>,
}

fn is_routable(address: &IpAddr) -> bool {
    !address.is_loopback() && !address.is_unspecified()
}

impl ProxySighting {
    pub fn locate(&self, own: &OwnMachine) -> ProxyAddresses {
        let ProxyOrigin { cluster, token, from } = self.origin.clone();
        let is_here = from.is_some_and(|from| from.is_loopback() || own.interfaces.contains(&from));
        let machine = if !self.interfaces.is_empty() {
            self.interfaces.iter().copied().filter(is_routable).take(MACHINE_ADDRESSES_MAX).collect()
        } else if is_here {
            own.interfaces.clone()
        } else {
            BTreeSet::from_iter(from)
        };
        let outside = if is_here { own.advertised } else { from };
        let translated = outside.filter(|address| is_routable(address) && !machine.contains(address));
        // Ignore a loopback listen address. Visitors then reach the proxy through another server in front of
        // it, on the port in the cluster's name.
        let listen = self.listen.filter(|listen| !listen.ip().is_loopback());
        let named_port = cluster.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let port = listen.map(|listen| listen.port()).or(named_port).unwrap_or(HTTPS_PORT);
        let bound = listen.map(|listen| listen.ip()).filter(is_routable);
        let mut hosts = bound.map_or_else(|| machine.clone(), |address| [address].into());
        // Omit a private NAT source address, since it may be the load balancer in front of the controllers.
        hosts.extend(translated.filter(|address| is_public(*address)));
        let listeners = hosts.into_iter().map(|host| SocketAddr::new(host, port)).collect();
        ProxyAddresses { cluster, token, machine, translated, listeners }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The machine's addresses, the translated one, and the listeners.
    fn located(from: &str, listen: &str, interfaces: &str) -> String {
        let set = |text: &str| text.split_whitespace().map(|ip| ip.parse().unwrap()).collect();
        let own = OwnMachine { interfaces: set("10.0.0.1 10.1.0.1"), advertised: "10.0.0.1".parse().ok() };
        let origin = ProxyOrigin { cluster: "c:90".into(), token: None, from: from.parse().ok() };
        let found =
            ProxySighting { origin, listen: listen.parse().ok(), interfaces: set(interfaces) }.locate(&own);
        format!("{:?} {:?} {:?}", found.machine, found.translated, found.listeners)
    }

    #[test]
    fn a_proxy_may_come_from_any_address_of_its_machine_and_is_visited_only_where_it_listens() {
        for (listen, listeners) in [
            ("0.0.0.0:80", "{10.0.0.2:80, 192.0.2.2:80}"),
            ("192.0.2.2:80", "{192.0.2.2:80}"),
            ("127.0.0.1:80", "{10.0.0.2:90, 192.0.2.2:90}"),
        ] {
            let expected = format!("{{10.0.0.2, 192.0.2.2}} None {listeners}");
            assert_eq!(located("10.0.0.2", listen, "10.0.0.2 192.0.2.2"), expected);
        }
    }

    #[test]
    fn planes_proxy_has_the_address_of_its_connection_or_those_of_the_controllers_machine() {
        assert_eq!(located("10.0.0.2", "", ""), "{10.0.0.2} None {10.0.0.2:90}");
        for from in ["127.0.0.1", "::1", "10.1.0.1"] {
            assert_eq!(located(from, "", ""), "{10.0.0.1, 10.1.0.1} None {10.0.0.1:90, 10.1.0.1:90}");
        }
    }

    #[test]
    fn a_private_gateway_is_not_opened_to_backends() {
        let through = |from| located(from, "[::]:80", "10.0.0.2");
        assert_eq!(through("10.0.0.9"), "{10.0.0.2} Some(10.0.0.9) {10.0.0.2:80}");
        assert_eq!(through("192.0.2.9"), "{10.0.0.2} Some(192.0.2.9) {10.0.0.2:80, 192.0.2.9:80}");
    }
}
