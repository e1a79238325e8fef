//! The drone's clock.
//!
//! Drone time is the wall clock, read *once* at process start, plus the `CLOCK_BOOTTIME` elapsed since. NTP
//! steps do not affect it, and leases keep running out while the machine is suspended. Guards outlive the
//! drone, so they get plain `CLOCK_BOOTTIME` instead.
//!
//! Only the drone calls [`DroneClock::start`] and [`DroneClock::now_ms`]. The agent gets the time as input.

use std::time::{SystemTime, UNIX_EPOCH};

/// Reads drone time, and converts between it and `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Copy)]
pub struct DroneClock {
    /// Drone time minus `CLOCK_BOOTTIME`, in milliseconds; fixed for the life of the process.
    offset_ms: i64,
}

impl DroneClock {
    /// Starts the clock from the wall clock, which it never reads again.
    pub fn start() -> Self {
        let wall_ms = match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => i64::try_from(since.as_millis()).unwrap_or(i64::MAX / 2),
            Err(before) => -i64::try_from(before.duration().as_millis()).unwrap_or(0),
        };
        Self { offset_ms: wall_ms - boot_ms() }
    }

    /// Creates a clock at `CLOCK_BOOTTIME` plus `offset_ms`, for tests and the simulation.
    pub fn with_offset(offset_ms: i64) -> Self {
        Self { offset_ms }
    }

    pub fn now_ms(&self) -> i64 {
        self.of_boot_ms(boot_ms())
    }

    pub fn of_boot_ms(&self, boot_ms: i64) -> i64 {
        boot_ms.saturating_add(self.offset_ms)
    }

    pub fn to_boot_ms(&self, drone_ms: i64) -> i64 {
        drone_ms.saturating_sub(self.offset_ms)
    }
}

fn boot_ms() -> i64 {
    holdfast_types::boot_clock::boot_ms().cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drone_time_and_boot_time_run_in_step() {
        let clock = DroneClock::start();
        let (drone_ms, boot) = (clock.now_ms(), boot_ms());
        assert!((clock.to_boot_ms(drone_ms) - boot).abs() <= 50);
        assert_eq!(clock.to_boot_ms(drone_ms + 1_000) - clock.to_boot_ms(drone_ms), 1_000);
    }
}
