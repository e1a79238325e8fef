//! Bounds of backends and drones. Times are cluster time.

use holdfast_tables::{DAY_MS, HOUR_MS};

/// How long a terminated backend is kept, unless configured otherwise.
pub const TERMINATED_KEEP_MS_DEFAULT: u64 = HOUR_MS;
/// A backend that ends with an error this soon after being scheduled has failed to start, even if ready.
pub const START_FAILS_MS: u64 = 10_000;
/// A backend that ends unasked within this time after it was scheduled counts towards a crash loop.
pub const CRASH_MS: u64 = 10 * 60 * 1000;
/// Most workloads that one drone is demoted for. Past it, the namespace that has most loses its oldest.
pub const DEMOTIONS_MAX: usize = 32;
/// How long a demoted drone waits for its next start of that workload. Doubles after each failure.
pub const PROBE_MS_MIN: u64 = 30_000;
/// Longest such wait.
pub const PROBE_MS_MAX: u64 = 300_000;
/// Longest name of a program in a workload, in bytes.
pub const PROGRAM_BYTES_MAX: usize = 128;
/// How long a key backs off after its second failed start in a row; twice as long after each further one. After the first one a
/// backend can be started at once.
pub const BACK_OFF_MS_MIN: u64 = 1_000;
/// Longest time for which a key backs off.
pub const BACK_OFF_MS_MAX: u64 = 60_000;
/// Most backend ids and subdomains supplied by callers that are remembered as used. Past it, each new one displaces the one
/// that has been out of use the longest: tokens carry safety, not ids.
pub const SUPPLIED_IDS_MAX: u64 = 10_000_000;
/// How long a supplied backend id is refused after its backend ended, and a subdomain is kept from other namespaces after
/// the record of its last backend was deleted.
pub const SUPPLIED_ID_KEEP_MS: u64 = 30 * DAY_MS;
/// How far the time under which `drones_heard` has a drone may lag behind its last heartbeat. Most heartbeats then write one
/// record only.
pub const HEARD_REINDEX_MS: u64 = 10_000;
/// How long a connection token is valid by default, and at most at format level 1.
pub const CONNECTION_TOKEN_VALID_MS: u64 = HOUR_MS;
/// How long the revocation of a user's tokens is remembered at format level 1. Later levels may merge it with others after this
/// time. Longer than tokens are valid by default: their expiry is counted on a leader's live clock, which may be ahead of the
/// log, and thus of the next leader's.
pub const REVOCATION_KEEP_MS: u64 = 2 * CONNECTION_TOKEN_VALID_MS;
/// Most users whose tokens are revoked for one backend.
pub const REVOKED_USERS_MAX: usize = 1000;
/// A proxy says every 7 s that a backend is in use. A shorter idle limit of a backend on one of Plane's drones, which see no
/// connections, counts only after two of these notices are missing.
pub const KEEP_ALIVE_COVERS_MS: u64 = 15_000;
/// Delay of the soft end of a backend behind key URLs, so that proxies stop sending it requests first.
pub const DRAIN_REQUESTS_MS: u64 = 200;
/// Most actions that one read for a drone session returns.
pub const ACTIONS_PER_READ_MAX: usize = 256;
