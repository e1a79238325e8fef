use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::collections::BTreeMap;
use std::net::IpAddr;

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberAddrs {
    /// The log index of the membership that the addresses are from.
    pub index: u64,
    pub addrs: BTreeMap<u64, String>,
}

impl OneVersion for MemberAddrs {}

/// Returns the host of a peer address as certificates name it: without port, brackets or interface.
pub fn host(addr: &str) -> String {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host.split('%').next().unwrap_or(host).to_owned()
}

/// Like [`host`], for an advertised URL.
pub fn url_host(url: &str) -> String {
    let authority = url.split('/').nth(2).unwrap_or_default();
    if authority.ends_with(']') { host(&format!("{authority}:")) } else { host(authority) }
}

/// Returns true if `host` is a loopback or unspecified address, or `localhost`.
pub fn is_local_host(host: &str) -> bool {
    match host.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
        Ok(ip) => ip.is_loopback() || ip.is_unspecified(),
        Err(_) => host.rsplit('.').next().is_some_and(|top| top.eq_ignore_ascii_case("localhost")),
    }
}

pub fn is_local_url(url: &str) -> bool {
    is_local_host(&url_host(url))
}
