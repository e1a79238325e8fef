/// Maximum number of expired records of each kind that one log entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// The soft limit on idempotency records. Beyond it, only locks and connects with a generated key name get a
/// record, since they are unsafe to retry without one. At format level 1, they are refused instead.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
