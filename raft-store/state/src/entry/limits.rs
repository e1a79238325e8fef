/// Maximum number of expired records of each kind that one log entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// The soft limit on idempotency records. Beyond it, only connects with a generated key name get one, since a
/// retry would start a second backend. At format level 1, such connects and locks are refused instead.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
