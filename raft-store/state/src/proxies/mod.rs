//! Connected proxies, their addresses, and the certificate leases of Plane's proxies.

mod commands;
mod limits;
mod reads;
mod records;
mod rules;

pub use commands::CertificateRequest;
pub use limits::*;
pub use reads::ProxyReads;
pub use records::{AddressesRecord, CertificateRecord, ConnectedProxy, ProxiesRecord, ProxyAddresses};

pub(crate) use rules::{lease_certificate, record_addresses, record_keep_alives, record_proxies};
