//! The clock by which leases are measured.

use nix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Milliseconds since the machine was started, suspensions included.
pub(crate) fn boot_ms() -> u64 {
    // The clock exists on every Linux; without it the lease would count as lost at once.
    let Ok(now) = clock_gettime(ClockId::CLOCK_BOOTTIME) else { return u64::MAX };
    u64::try_from(Duration::from(now).as_millis()).unwrap_or(u64::MAX)
}
