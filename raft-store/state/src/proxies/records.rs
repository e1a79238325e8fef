//! What is recorded of proxies.

use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

impl OneVersion for ProxiesRecord {}
impl OneVersion for CertificateRecord {}

/// `proxies/{member id}`: the proxies that a controller serves. Valid for [`crate::proxies::PROXIES_KEEP_MS`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ProxiesRecord {
    pub at_ms: u64,
    pub proxies: Vec<ConnectedProxy>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ConnectedProxy {
    pub cluster: String,
    pub name: String,
    pub version: String,
    pub git_hash: String,
}

/// `certificates/{cluster}`: the proxy that obtains the certificate of the cluster's domain.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateRecord {
    /// Name of the proxy.
    pub proxy: String,
    /// Id of the request that got the lease.
    pub lease_id: String,
    /// No other proxy gets the lease for [`crate::proxies::CERTIFICATE_LEASE_MS`].
    pub leased_at_ms: u64,
    /// Value of the TXT record that the certificate authority looks for.
    pub txt_value: Option<String>,
}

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
