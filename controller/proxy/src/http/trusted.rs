//! The load balancers whose `X-Forwarded-For` and `X-Forwarded-Proto` this proxy trusts.

use crate::http::request::{FORWARDED_FOR, FORWARDED_PROTO, Origin};
use holdfast_api::FieldError;
use holdfast_api::network::parse_range;
use hyper::header::HeaderMap;
use ipnet::IpNet;
use std::net::{IpAddr, SocketAddr};

pub(crate) fn parse_network(text: &str) -> Result<IpNet, FieldError> {
    let (address, prefix_bits) = parse_range("trusted-proxies", text)?;
    // Peers' addresses are canonical, so `::ffff:10.0.0.0/104` must become `10.0.0.0/8`.
    let mapped_bits = IpNet::from(address).prefix_len() - IpNet::from(address.to_canonical()).prefix_len();
    IpNet::new(address.to_canonical(), prefix_bits.saturating_sub(mapped_bits))
        .map_err(|error| FieldError::new("trusted-proxies", error.to_string()))
}

/// Returns the real client address and scheme, using the forwarding headers if `from` is a trusted peer.
pub(crate) fn origin(trusted: &[IpNet], mut from: Origin, headers: &HeaderMap) -> Origin {
    let is_trusted = |address: IpAddr| trusted.iter().any(|network| network.contains(&address));
    if !is_trusted(from.peer) {
        return from;
    }
    let list = |name| {
        let items =
            headers.get_all(name).into_iter().flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
        items.map(|item| str::from_utf8(item).unwrap_or_default().trim())
    };
    match list(FORWARDED_PROTO).next().map(str::to_ascii_lowercase).as_deref() {
        Some("https" | "wss") => from.is_tls = true,
        Some("http" | "ws") => from.is_tls = false,
        _ => {}
    }
    // Each hop appends its peer. Everything before the last untrusted address comes from the client.
    for hop in list(FORWARDED_FOR).rev() {
        let address = hop.parse().or_else(|_| hop.parse().map(|with_port: SocketAddr| with_port.ip()));
        match address {
            Ok(address) if is_trusted(from.peer) => from.peer = address.to_canonical(),
            _ => break,
        }
    }
    from
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_contains_its_addresses_alone() {
        for (range, address, contains) in [
            ("10.0.0.0/8", "10.255.0.1", true),
            ("10.0.0.0/8", "11.0.0.1", false),
            (" 10.0.0.1", "10.0.0.1", true),
            ("10.0.0.1", "10.0.0.0", false),
            ("::ffff:10.0.0.0/104", "10.1.1.1", true),
            ("0.0.0.0/0", "8.8.8.8", true),
            ("0.0.0.0/0", "::1", false),
            ("::/0", "2001:db8::1", true),
            ("fc00::/7", "fd12::1", true),
            ("fc00::/7", "fe80::1", false),
        ] {
            assert_eq!(
                parse_network(range).unwrap().contains(&address.parse::<IpAddr>().unwrap()),
                contains,
                "{range}"
            );
        }
        for bad in ["", "ingress", "10.0.0.0/", "10.0.0.0/33", "::/129", "10.0.0.1:80"] {
            assert!(parse_network(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_trusted() {
        let trusted = [parse_network("10.0.0.0/8").unwrap()];
        for (peer, forwarded_for, client, is_tls) in [
            ("10.0.0.1", &["1.1.1.1"][..], "1.1.1.1", true),
            ("10.0.0.1", &["10.6.6.6, 1.1.1.1, 10.0.0.2"], "1.1.1.1", true),
            ("10.0.0.1", &["6.6.6.6", "ä, [2001:db8::1]:443"], "2001:db8::1", true),
            ("10.0.0.1", &["10.0.0.3,10.0.0.2"], "10.0.0.3", true),
            ("10.0.0.1", &["6.6.6.6, unknown"], "10.0.0.1", true),
            ("10.0.0.1", &[], "10.0.0.1", true),
            ("2.2.2.2", &["1.1.1.1"], "2.2.2.2", false),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(FORWARDED_PROTO, "HTTPS".parse().unwrap());
            for line in forwarded_for {
                headers.append(FORWARDED_FOR, line.as_bytes().try_into().unwrap());
            }
            let from = origin(&trusted, Origin { peer: peer.parse().unwrap(), is_tls: false }, &headers);
            assert_eq!((from.peer.to_string().as_str(), from.is_tls), (client, is_tls), "{forwarded_for:?}");
        }
    }
}
