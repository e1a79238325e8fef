//! Limits on backends and drones. Durations are in cluster time.

use holdfast_tables::{DAY_MS, HOUR_MS};

pub const TERMINATED_KEEP_MS_DEFAULT: u64 = HOUR_MS;
/// A backend that ends with an error this soon after being scheduled has failed to start, even if ready.
pub const START_FAILS_MS: u64 = 10_000;
/// A backend that exits or fails by itself this soon after it was scheduled counts towards a crash loop.
pub const CRASH_MS: u64 = 10 * 60 * 1000;
/// Maximum number of templates and programs that are recorded as failing on one drone. Beyond it, the oldest
/// record of the namespace with the most records is evicted.
pub const DEMOTIONS_MAX: usize = 32;
/// The initial delay before a workload is retried on a drone where it failed. Doubles with each retry.
pub const PROBE_MS_MIN: u64 = 30_000;
/// The maximum delay between two retries of a workload on a drone where it failed.
pub const PROBE_MS_MAX: u64 = 300_000;
pub const PROGRAM_BYTES_MAX: usize = 128;
/// A key's back-off after its second consecutive failed start. Each further failure doubles it.
pub const BACK_OFF_MS_MIN: u64 = 1_000;
pub const BACK_OFF_MS_MAX: u64 = 60_000;
/// Maximum number of caller-supplied backend ids and subdomains that stay reserved. Beyond it, the longest
/// unused is evicted. That is safe, since mutual exclusion depends on fencing tokens and not on ids.
pub const SUPPLIED_IDS_MAX: u64 = 10_000_000;
/// How long a caller-supplied backend id stays reserved after the backend ends, and a subdomain after its
/// last backend's record is deleted.
pub const SUPPLIED_ID_KEEP_MS: u64 = 30 * DAY_MS;
/// How far a drone's time in `drones_heard` may lag, so that most heartbeats need not update that index.
pub const HEARD_REINDEX_MS: u64 = 10_000;
/// The default lifetime of a connection token, and its maximum at format level 1.
pub const CONNECTION_TOKEN_VALID_MS: u64 = HOUR_MS;
/// How long a revocation of one user's tokens is kept before it may be merged with others (at format level 1,
/// deleted). It is twice the default token lifetime, to allow for clock skew between successive leaders.
pub const REVOCATION_KEEP_MS: u64 = 2 * CONNECTION_TOKEN_VALID_MS;
/// Maximum number of users with revoked tokens per backend.
pub const REVOKED_USERS_MAX: usize = 1000;
/// The minimum idle timeout of a backend on a Plane drone. Such a drone sees no connections, so proxies
/// report every 7 s that the backend is in use. With this minimum, it ends only after two missed reports.
pub const KEEP_ALIVE_COVERS_MS: u64 = 15_000;
/// How long a soft termination is delayed, so that proxies first stop routing key URLs to the backend.
pub const DRAIN_REQUESTS_MS: u64 = 200;
pub const ACTIONS_PER_READ_MAX: usize = 256;
