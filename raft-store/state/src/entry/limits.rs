/// Maximum number of expired records of each kind that one log entry deletes.
pub const SWEEP_RECORDS_MAX: usize = 512;
/// The soft limit on idempotency records. Beyond it, requests run without a record, except lock requests and
/// connects with a generated key name, which are unsafe to retry without one. Those two still get a record,
/// or at format level 1 are refused.
pub const IDEMPOTENCY_RECORDS_MAX: u64 = 1_000_000;
