//! Refuses a membership that mixes loopback and external addresses. A cluster wholly on loopback is allowed.
//!
//! A name that resolves to loopback here proves nothing by itself. Debian maps a machine's own name to
//! 127.0.1.1, but other machines still reach the member by that name, unless it listens only on loopback.

use crate::identity::address::{host, is_local_host, is_local_url};
use std::net::{IpAddr, SocketAddr};

pub struct MemberAddresses<'a> {
    pub peer_addr: &'a str,
    pub url: Option<String>,
    /// The listening address, which is known only for the local process.
    pub peer_listen: Option<SocketAddr>,
}

/// Returns true if the host is, or last resolved to, a non-local address. Does no DNS lookup.
fn is_external(peer_addr: &str) -> bool {
    let host = host(peer_addr);
    if host.parse::<IpAddr>().is_ok() {
        return !is_local_host(&host);
    }
    holdfast_resolver::cached(&host).iter().any(|address| !address.ip().to_canonical().is_loopback())
}

/// Fails if some members cannot reach others. The caller prefixes the error with the field's name.
pub fn check_reachable(members: &[MemberAddresses]) -> Result<(), String> {
    for MemberAddresses { peer_addr, url, peer_listen } in members {
        let mut others = members.iter().map(|other| other.peer_addr).filter(|other| other != peer_addr);
        let Some(other) = others.find(|other| is_external(other)) else { continue };
        let on_loopback = peer_listen.filter(|listen| listen.ip().to_canonical().is_loopback());
        let (problem, remedy) = if is_local_host(&host(peer_addr)) {
            (
                peer_addr.to_string(),
                "give it another peer address, by `holdfast cluster move` if it is a member",
            )
        } else if let Some(listen) = on_loopback.filter(|_| !is_external(peer_addr)) {
            (format!("{peer_addr}, which listens on {listen}"), "change its --peer-listen")
        } else if let Some(url) = url.as_deref().filter(|url| is_local_url(url)) {
            (format!("{url}, the URL of {peer_addr}"), "change its --listen or --advertise-url")
        } else {
            continue;
        };
        return Err(format!(
            "would put a controller at {other} into one cluster with {problem}. Other machines cannot reach a \
             loopback or unspecified address: {remedy}"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a cluster of the first member and one at `other`.
    fn check(peer_addr: &str, peer_listen: &str, url: &str, other: &str) -> Result<(), String> {
        check_reachable(&[
            MemberAddresses { peer_addr, url: Some(url.into()), peer_listen: peer_listen.parse().ok() },
            MemberAddresses { peer_addr: other, url: None, peer_listen: None },
        ])
    }

    #[test]
    fn a_local_address_is_refused_only_beside_a_member_that_is_not_on_loopback() {
        for (peer_addr, peer_listen, url, remedy) in [
            ("127.0.0.1:1", "", "http://a", "cluster move"),
            ("[::ffff:127.0.0.1]:1", "", "http://a", "cluster move"),
            ("0.0.0.0:1", "", "http://a", "cluster move"),
            ("LocalHost:1", "", "http://a", "cluster move"),
            ("a.test:1", "127.0.1.1:1", "http://a", "--peer-listen"),
            ("a.test:1", "0.0.0.0:1", "http://127.0.1.1:2", "--advertise-url"),
            ("a.test:1", "0.0.0.0:1", "https://[::1]/path", "--advertise-url"),
        ] {
            let refusal = check(peer_addr, peer_listen, url, "10.0.0.2:1").unwrap_err();
            assert!(refusal.contains(remedy), "{refusal}");
            for other in ["127.0.0.2:1", "localhost:2", "unresolved.test:1"] {
                assert_eq!(check(peer_addr, peer_listen, url, other), Ok(()));
            }
        }
    }

    #[test]
    fn a_name_and_a_listener_behind_a_relay_are_accepted() {
        assert_eq!(check("a.test:1", "0.0.0.0:1", "http://a.test:2", "10.0.0.2:1"), Ok(()));
        assert_eq!(check("10.0.0.1:1", "127.0.0.1:1", "http://10.0.0.1:2", "10.0.0.2:1"), Ok(()));
    }
}
