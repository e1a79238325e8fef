pub const ALARMS_MAX: u64 = 10_000_000;
pub const ALARMS_PER_NAMESPACE_MAX: u64 = 2_000_000;
/// How many alarms one log entry rings or deletes. Templates get equal shares, of at least one alarm each.
pub const ALARMS_PER_ENTRY_MAX: usize = 256;
/// Maximum number of alarms queued behind a key's current alarm; beyond it, the latest are dropped. Normally
/// at most two are queued, a backend's and an operator's. More come only from finished alarms that are set
/// again, each time the key's unsaved files are lost.
pub const LATER_ALARMS_MAX: usize = 4;
