//! Bounds of proxies. Times are cluster time.

use holdfast_tables::DAY_MS;

/// Most proxies that a controller serves, and names in one entry.
pub const PROXIES_PER_CONTROLLER_MAX: usize = 1000;
/// How long a controller's list of proxies counts. It is renewed several times within that time.
pub const PROXIES_KEEP_MS: u64 = 30_000;
/// Most proxies whose addresses are recorded. Beyond it, those that were reported longest ago are forgotten.
pub const PROXY_ADDRESSES_MAX: usize = 2000;
/// A proxy without a controller uses its routes for up to the longest ttl. Its addresses count for this much
/// longer, and a connected proxy is reported several times within this time.
pub const PROXY_ADDRESSES_MARGIN_MS: u64 = 120_000;
/// How long no other proxy gets the lease of a certificate.
pub const CERTIFICATE_LEASE_MS: u64 = 60_000;
/// Most clusters whose certificates are leased. Past it a new one displaces those whose lease is a day old.
pub const CERTIFICATES_MAX: usize = 1000;
/// How long the record of a certificate is kept at least.
pub const CERTIFICATE_KEEP_MS: u64 = DAY_MS;
/// Most backends that one entry of keep-alives names.
pub const KEEP_ALIVES_PER_ENTRY_MAX: usize = 1024;
