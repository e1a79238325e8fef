//! Limits on the values that the Raft log stores.

/// Maximum length of a backend's id, and of the name of a drone, proxy or DNS server.
pub const NAME_BYTES_MAX: usize = 45;
pub const POOL_BYTES_MAX: usize = 256;
/// Maximum length of a subdomain, which is the DNS limit for a label.
pub const SUBDOMAIN_BYTES_MAX: usize = 63;
pub const KEY_NAME_BYTES_MAX: usize = 1024;
pub const KEY_NAMESPACE_BYTES_MAX: usize = 256;
pub const KEY_TAG_BYTES_MAX: usize = 256;
pub const ACCESS_TOKEN_NAME_BYTES_MAX: usize = 128;
/// Maximum length of a cluster name (`HOST:PORT`).
pub const CLUSTER_BYTES_MAX: usize = 255;
pub const LABELS_MAX: usize = 64;
/// Maximum length of a label's name or value.
pub const LABEL_BYTES_MAX: usize = 256;
/// The longest time between SIGTERM and SIGKILL that a backend can request.
pub const GRACE_SECONDS_MAX: u32 = 60 * 60;
pub const READY_TIMEOUT_SECONDS_MAX: u32 = 24 * 60 * 60;
/// Maximum length of the path of a readiness or liveness check.
pub const READY_PATH_BYTES_MAX: usize = 1024;
pub const LIVE_EVERY_SECONDS_MAX: u32 = 60 * 60;
/// The highest number of consecutive failed liveness probes that can be configured.
pub const LIVE_FAILURES_MAX: u32 = 1000;
