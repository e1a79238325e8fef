//! The IP addresses from which members have connected, here and at the other members.
//!
//! A member that is recorded by name may restart at a new address long before DNS follows, as a pod does. Its
//! connections show where it is. Members gossip these sightings in their greetings, so that two that have
//! both moved find each other through a third.
//!
//! A sighting may be stale, or belong to a NAT gateway, a relay or another interface. So it is dialled in
//! addition to the name, with the same checks, and any response but the member's welcome is ignored.

use super::wire::Greeting;
use crate::identity::address::host;
use crate::identity::naming::{PEERS_KNOWN_MAX, insert_bounded};
use bincode::{Decode, Encode};
use holdfast_tables::codec::{OneVersion, encode};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

/// The number of the greeting extension that carries the IP addresses from which members have connected.
const SIGHTINGS: u16 = 2;

/// The source address of the latest accepted hello of each member.
#[derive(Debug, Clone, Default, Encode, Decode)]
struct Sources(BTreeMap<u64, IpAddr>);

impl OneVersion for Sources {}

#[derive(Default)]
pub struct Sightings {
    own: Mutex<Sources>,
    /// The members' source addresses that peers have reported, by the reporting peer.
    reported: Mutex<BTreeMap<u64, Sources>>,
}

impl Sightings {
    /// Records the IP address from which a member connected. Ignores loopback: dialling it reaches this host.
    pub fn saw(&self, id: u64, source: IpAddr) {
        let source = source.to_canonical();
        if !source.is_loopback() {
            insert_bounded(&mut self.own.lock().0, id, source);
        }
    }

    /// Adds to a greeting the IP addresses from which members have connected to this one.
    pub fn report<T>(&self, greeting: &mut Greeting<T>) {
        let own = self.own.lock();
        if !own.0.is_empty() {
            greeting.extensions.push((SIGHTINGS, encode(&*own)));
        }
    }

    /// Records where member `by` has seen others connect from. Unreadable data in `greeting` is ignored.
    pub fn learn<T>(&self, by: u64, greeting: &Greeting<T>) {
        let sources = greeting.extension::<Sources>(SIGHTINGS);
        if let Some(sources) = sources.filter(|sources| sources.0.len() <= PEERS_KNOWN_MAX) {
            insert_bounded(&mut self.reported.lock(), by, sources);
        }
    }

    /// Returns other addresses to try for member `id`, starting with the one seen by this member. Empty if
    /// `peer_addr` is an IP address, which only an operator changes.
    pub fn hints(&self, id: u64, peer_addr: &str) -> Vec<SocketAddr> {
        let name = host(peer_addr);
        let port = peer_addr.rsplit_once(':').and_then(|(_, port)| port.parse().ok());
        let (Some(port), Err(_)) = (port, name.parse::<IpAddr>()) else { return Vec::new() };
        let (resolved, mut hints) = (holdfast_resolver::cached(&name), Vec::new());
        let (own, reported) = (self.own.lock(), self.reported.lock());
        for ip in [&*own].into_iter().chain(reported.values()).filter_map(|sources| sources.0.get(&id)) {
            let hint = SocketAddr::new(*ip, port);
            if !hints.contains(&hint) && resolved.iter().all(|address| address.ip() != *ip) {
                hints.push(hint);
            }
        }
        hints
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hints(sightings: &Sightings, id: u64, peer_addr: &str) -> Vec<String> {
        sightings.hints(id, peer_addr).iter().map(SocketAddr::to_string).collect()
    }

    #[test]
    fn only_a_member_with_a_name_is_dialled_where_it_was_last_seen() {
        let sightings = Sightings::default();
        for source in ["10.0.0.1", "::ffff:10.0.0.2", "127.0.0.6", "::1"] {
            sightings.saw(2, source.parse().unwrap());
        }
        assert_eq!(hints(&sightings, 2, "b.test:7201"), ["10.0.0.2:7201"]);
        for (id, peer_addr) in [(2, "10.0.0.9:7201"), (2, "[fe80::1%2]:7201"), (3, "c.test:7201")] {
            assert_eq!(hints(&sightings, id, peer_addr), [""; 0], "{peer_addr}");
        }
    }

    #[test]
    fn sightings_are_passed_on_once_and_never_replace_those_of_another_member() {
        let (here, mut own_greeting) = (Sightings::default(), Greeting::new(()));
        for (by, source) in [(3, "10.0.0.3"), (4, "10.0.0.4"), (5, "10.0.0.3")] {
            let (other, mut greeting) = (Sightings::default(), Greeting::new(()));
            other.saw(2, source.parse().unwrap());
            other.report(&mut greeting);
            here.learn(by, &greeting);
            greeting.extensions[0].1.truncate(2);
            here.learn(by, &greeting);
        }
        here.report(&mut own_greeting);
        assert!(own_greeting.extensions.is_empty());
        here.saw(2, "10.0.0.9".parse().unwrap());
        assert_eq!(hints(&here, 2, "b.test:1"), ["10.0.0.9:1", "10.0.0.3:1", "10.0.0.4:1"]);
    }
}
