/// Maximum number of keys that operators keep running or suspend.
pub const KEY_RULES_MAX: u64 = 100_000;
