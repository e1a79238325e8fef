//! The bound of kept keys.

/// Most keys that operators keep or suspend.
pub const KEY_RULES_MAX: u64 = 100_000;
