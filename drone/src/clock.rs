//! Reads the system's clocks for a [`DroneClock`], which itself only converts between them.

use holdfast_agent::DroneClock;
use holdfast_guard::boot_ms;
use std::time::{SystemTime, UNIX_EPOCH};

pub trait ReadClock {
    /// Reads the wall clock, for the only time.
    fn start() -> Self;

    /// Now, in milliseconds of drone time.
    fn now_ms(&self) -> i64;
}

impl ReadClock for DroneClock {
    fn start() -> Self {
        let wall_ms = match SystemTime::now().duration_since(UNIX_EPOCH) {
            Ok(since) => i64::try_from(since.as_millis()).unwrap_or(i64::MAX / 2),
            Err(before) => -i64::try_from(before.duration().as_millis()).unwrap_or(0),
        };
        Self::with_offset(wall_ms - boot_ms())
    }

    fn now_ms(&self) -> i64 {
        self.of_boot_ms(boot_ms())
    }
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
