use crate::files::TRIAL_SAVE_WAIT_MS;

/// Maximum number of drones that are recorded as the places of a key's consecutive failures.
pub const FAILED_ON_MAX: usize = 8;
/// How long after a failed start the undo of its writes is overdue. Below format level 7, a key without a
/// recorded template version then starts anyway.
pub const UNDO_WAIT_MS: u64 = 2 * TRIAL_SAVE_WAIT_MS;
/// Maximum number of candidate drones in an acquisition.
pub const CANDIDATES_MAX: usize = 2;
