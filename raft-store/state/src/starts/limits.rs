//! Bounds of a start.

use crate::files::TRIAL_SAVE_WAIT_MS;

/// Most drones that a key remembers as those on which its last backends failed.
pub const FAILED_ON_MAX: usize = 8;
/// How long after a failed start its undo counts as overdue. Below format level 7 a key without a recorded version
/// then starts all the same.
pub const UNDO_WAIT_MS: u64 = 2 * TRIAL_SAVE_WAIT_MS;
/// Most drone candidates that an acquisition names.
pub const CANDIDATES_MAX: usize = 2;
