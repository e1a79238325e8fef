//! Limits on access tokens and revocations. Durations are in cluster time.

use holdfast_tables::DAY_MS;

/// Maximum number of access tokens. Each of a cluster's drones, possibly thousands, needs one.
pub const ACCESS_TOKENS_MAX: usize = 10_000;
/// Maximum number of stored revocations of key URLs and connection tokens, by all administrators together.
pub const KEY_REVOCATIONS_MAX: u64 = 100_000;
/// Maximum number of stored revocations per access token, which can revoke only tokens that it issued.
pub const REVOCATIONS_PER_ISSUER_MAX: u64 = 10_000;
/// Maximum number of stored revocations of all non-administrator access tokens together.
pub const ISSUER_REVOCATIONS_MAX: u64 = 10_000_000;
/// How long a revocation is remembered: a day longer than a key URL can be valid.
pub const KEY_REVOCATION_KEEP_MS: u64 = 31 * DAY_MS;
