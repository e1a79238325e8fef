//! Peer addresses.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::collections::BTreeMap;

/// Peer addresses of members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberAddrs {
    /// Log index of the membership that they are from.
    pub index: u64,
    /// By member id.
    pub addrs: BTreeMap<u64, String>,
}

impl OneVersion for MemberAddrs {}

/// The host of a peer address, as certificates name it: without port, brackets and interface.
pub fn host(addr: &str) -> String {
    let host = addr.rsplit_once(':').map_or(addr, |(host, _)| host);
    let host = host.trim_matches(['[', ']']);
    host.split('%').next().unwrap_or(host).to_owned()
}
