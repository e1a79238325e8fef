//! The drone's clock.
//!
//! The drone's time is the wall clock read *once*, at the start of the process, plus what `CLOCK_BOOTTIME` has counted
//! since: NTP steps do not touch it, and a suspended machine's leases run out while it sleeps. Guards, which outlive the
//! drone, are given plain `CLOCK_BOOTTIME` instead.

/// The drone's clock: see the module.
#[derive(Debug, Clone, Copy)]
pub struct DroneClock {
    /// Drone time minus `CLOCK_BOOTTIME`, in milliseconds; fixed for the life of the process.
    offset_ms: i64,
}

impl DroneClock {
    /// A clock whose drone time is `CLOCK_BOOTTIME` plus this.
    pub fn with_offset(offset_ms: i64) -> Self {
        Self { offset_ms }
    }

    /// The moment of drone time that is `boot_ms` of `CLOCK_BOOTTIME`, both in milliseconds.
    pub fn of_boot_ms(&self, boot_ms: i64) -> i64 {
        boot_ms.saturating_add(self.offset_ms)
    }

    /// The moment of `CLOCK_BOOTTIME` that is `drone_ms` in drone time, both in milliseconds.
    pub fn to_boot_ms(&self, drone_ms: i64) -> i64 {
        drone_ms.saturating_sub(self.offset_ms)
    }
}
