//! Bounds of alarms.

/// Most alarms.
pub const ALARMS_MAX: u64 = 10_000_000;
/// Most alarms in one namespace.
pub const ALARMS_PER_NAMESPACE_MAX: u64 = 2_000_000;
/// Most alarms that one entry rings or deletes, unless more templates than that have one due.
pub const ALARMS_PER_ENTRY_MAX: usize = 256;
/// Most alarms that wait behind a key's first one; the latest are dropped. Its backend and an operator cause
/// one each, and only repeated losses of its files cause more.
pub const LATER_ALARMS_MAX: usize = 4;
