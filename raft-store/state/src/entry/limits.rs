//! The bounds that all features share.

/// Most records of each kind that one sweep entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// Past this many idempotency records, only requests that cannot be repeated without one get one: connects with a generated key,
/// whose records are no more than the backends that started. Format level 1 refuses those, and locks, instead.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
