//! Bounds of access tokens and revocations. Times are cluster time.

use holdfast_tables::DAY_MS;

/// Most access tokens. A cluster of thousands of drones needs one for each.
pub const ACCESS_TOKENS_MAX: usize = 10_000;
/// Most revocations of keys' tokens by administrators that are remembered.
pub const KEY_REVOCATIONS_MAX: u64 = 100_000;
/// Most revocations that are remembered for one access token, which revokes only what it has issued.
pub const REVOCATIONS_PER_ISSUER_MAX: u64 = 10_000;
/// Most such revocations of all access tokens together.
pub const ISSUER_REVOCATIONS_MAX: u64 = 10_000_000;
/// How long a revocation is remembered: a day longer than a key URL can be valid.
pub const KEY_REVOCATION_KEEP_MS: u64 = 31 * DAY_MS;
