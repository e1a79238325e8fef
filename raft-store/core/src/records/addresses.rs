//! The addresses of controllers and proxies, which drones need to filter the traffic of isolated backends.

use crate::codec::OneVersion;
use bincode::{Decode, Encode};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

impl OneVersion for AddressesRecord {}

/// `meta/addresses`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AddressesRecord {
    /// The public addresses of each member's machine.
    pub controllers: BTreeMap<u64, BTreeSet<IpAddr>>,
    /// When a controller last reported each proxy as connected.
    pub proxies: BTreeMap<ProxyAddresses, u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ProxyAddresses {
    pub cluster: String,
    /// The digest of its access token. Revoking that, as the removal of its machine does, locks it out.
    pub token: Option<String>,
    /// The addresses of its machine.
    pub machine: BTreeSet<IpAddr>,
    /// Another address from which it may arrive, such as that of a NAT gateway.
    pub translated: Option<IpAddr>,
    /// Where it serves visitors.
    pub listeners: BTreeSet<SocketAddr>,
}
