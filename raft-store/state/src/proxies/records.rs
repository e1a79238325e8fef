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

/// `certificates/{cluster}`: the lease of the proxy that obtains the certificate of the cluster's domain.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateRecord {
    pub proxy: String,
    /// The id of the proxy's request that got the certificate lease.
    pub lease_id: String,
    /// When the lease began. It excludes other proxies for [`crate::proxies::CERTIFICATE_LEASE_MS`].
    pub leased_at_ms: u64,
    /// The value of the TXT record that the certificate authority validates.
    pub txt_value: Option<String>,
}

impl OneVersion for AddressesRecord {}

/// `meta/addresses`: the network addresses of the controllers and proxies.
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
    /// The digest of the proxy's access token. Revoking the token drops these addresses.
    pub token: Option<String>,
    /// The addresses of the proxy's machine.
    pub machine: BTreeSet<IpAddr>,
    /// Another source address of the proxy's connections, such as a NAT gateway's.
    pub translated: Option<IpAddr>,
    /// The addresses on which the proxy serves visitors.
    pub listeners: BTreeSet<SocketAddr>,
}
