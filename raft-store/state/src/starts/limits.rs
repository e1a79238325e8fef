//! Bounds of a start.

use crate::files::TRIAL_SAVE_WAIT_MS;

/// Most drones that a key remembers as those on which its last backends failed.
pub const FAILED_ON_MAX: usize = 8;
/// A key starts again so long after the end of a trial's backend, even if its files could not be restored.
pub const UNDO_WAIT_MS: u64 = 2 * TRIAL_SAVE_WAIT_MS;
/// Most drone candidates that an acquisition names.
pub const CANDIDATES_MAX: usize = 2;
