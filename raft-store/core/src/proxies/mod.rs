//! Connected proxies, their addresses, and the certificate leases of Plane's proxies.

mod commands;
mod limits;
mod reads;
mod records;
mod rules;

pub use commands::CertificateRequest;
pub use limits::*;
pub use records::{AddressesRecord, CertificateRecord, ConnectedProxy, ProxiesRecord, ProxyAddresses};
