pub const ALARMS_MAX: u64 = 10_000_000;
pub const ALARMS_PER_NAMESPACE_MAX: u64 = 2_000_000;
/// How many alarms one log entry rings or deletes. The templates share them, but each gets at least one.
pub const ALARMS_PER_ENTRY_MAX: usize = 256;
/// Maximum number of alarms queued behind a key's first; those due last are dropped. The backend and an
/// operator add one each, and only repeated losses of the key's files add more.
pub const LATER_ALARMS_MAX: usize = 4;
