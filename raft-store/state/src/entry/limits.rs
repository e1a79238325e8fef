/// Maximum number of records of each kind that one sweep entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// The soft limit on idempotency records. Beyond it, only connects with a generated key get one, since they
/// cannot be retried without it, and each starts a backend. Format level 1 refuses those and locks instead.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
