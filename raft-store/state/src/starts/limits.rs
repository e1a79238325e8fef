use crate::files::TRIAL_SAVE_WAIT_MS;

/// Maximum number of drones that a key remembers as having failed to start it, in one run of failures.
pub const FAILED_ON_MAX: usize = 8;
/// How long a key's starts wait for the rollback of a failed start's writes before it counts as overdue.
/// Below format level 7, a key without a recorded template version then starts anyway.
pub const UNDO_WAIT_MS: u64 = 2 * TRIAL_SAVE_WAIT_MS;
pub const CANDIDATES_MAX: usize = 2;
