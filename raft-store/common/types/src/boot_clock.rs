//! `CLOCK_BOOTTIME`, on which all leases are measured. It counts suspension, never steps with NTP or `settimeofday`, and is
//! the same in every process of a machine.

use std::time::Duration;

/// Returns the time since boot. It is async-signal-safe, so it may be called between fork and exec.
pub fn since_boot() -> Duration {
    let mut now = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `now` is a valid timespec for the kernel to fill in.
    let code = unsafe { libc::clock_gettime(libc::CLOCK_BOOTTIME, &raw mut now) };
    assert!(code == 0, "every Linux since 2.6.39 has CLOCK_BOOTTIME");
    Duration::from_secs(now.tv_sec.cast_unsigned()) + Duration::from_nanos(now.tv_nsec.cast_unsigned())
}

pub fn boot_ms() -> u64 {
    u64::try_from(since_boot().as_millis()).unwrap_or(u64::MAX)
}
