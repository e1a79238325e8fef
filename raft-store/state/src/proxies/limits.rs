//! Limits on proxies. Durations are in cluster time.

use holdfast_tables::DAY_MS;

/// Maximum number of proxies that one controller serves, and reports in one log entry.
pub const PROXIES_PER_CONTROLLER_MAX: usize = 1000;
/// How long a controller's list of proxies is valid. It is refreshed several times within this period.
pub const PROXIES_KEEP_MS: u64 = 30_000;
/// Maximum number of proxies whose addresses are stored. Beyond it, the least recently reported are evicted.
pub const PROXY_ADDRESSES_MAX: usize = 2000;
/// How long a proxy's addresses are kept beyond the longest ttl, during which a disconnected proxy may still
/// route requests. A connected proxy is reported several times within this period.
pub const PROXY_ADDRESSES_MARGIN_MS: u64 = 120_000;
/// How long one proxy's lease to obtain the cluster's certificate excludes other proxies.
pub const CERTIFICATE_LEASE_MS: u64 = 60_000;
/// Maximum number of certificate leases, one per cluster. Beyond it, leases older than a day are evicted.
pub const CERTIFICATES_MAX: usize = 1000;
pub const CERTIFICATE_KEEP_MS: u64 = DAY_MS;
pub const KEEP_ALIVES_PER_ENTRY_MAX: usize = 1024;
