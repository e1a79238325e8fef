//! Limits of what the Raft log stores.

/// Longest id of a backend and longest name of a drone, proxy or DNS server, in bytes.
pub const NAME_BYTES_MAX: usize = 45;
/// Longest name of a pool, in bytes.
pub const POOL_BYTES_MAX: usize = 256;
/// Longest subdomain, in bytes: DNS allows no longer label.
pub const SUBDOMAIN_BYTES_MAX: usize = 63;
/// Longest key name, in bytes.
pub const KEY_NAME_BYTES_MAX: usize = 1024;
/// Longest key namespace, in bytes.
pub const KEY_NAMESPACE_BYTES_MAX: usize = 256;
/// Longest key tag, in bytes.
pub const KEY_TAG_BYTES_MAX: usize = 256;
/// Longest name of an access token, in bytes.
pub const ACCESS_TOKEN_NAME_BYTES_MAX: usize = 128;
/// Longest cluster name (`HOST:PORT`), in bytes.
pub const CLUSTER_BYTES_MAX: usize = 255;
/// Most labels of a drone.
pub const LABELS_MAX: usize = 64;
/// Longest name or value of a label, in bytes.
pub const LABEL_BYTES_MAX: usize = 256;
/// Longest time between SIGTERM and SIGKILL that a backend can ask for, in seconds.
pub const GRACE_SECONDS_MAX: u32 = 60 * 60;
/// Longest time to get ready that a backend can ask for, in seconds.
pub const READY_TIMEOUT_SECONDS_MAX: u32 = 24 * 60 * 60;
/// Longest path that shows whether a backend is ready, in bytes.
pub const READY_PATH_BYTES_MAX: usize = 1024;
/// Longest time between two liveness probes, in seconds.
pub const LIVE_EVERY_SECONDS_MAX: u32 = 60 * 60;
/// Most consecutive liveness probes that a backend can be allowed to fail.
pub const LIVE_FAILURES_MAX: u32 = 1000;
