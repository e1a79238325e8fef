//! The clock of a machine.

/// An exact speed, in millionths.
pub const EXACT_PPM: u64 = 1_000_000;

/// `CLOCK_BOOTTIME` of a machine, as a function of real time.
#[derive(Debug, Clone, Copy)]
pub struct Clock {
    /// What it showed at the beginning of the simulation, in nanoseconds; negative if the machine was started later.
    pub offset_ns: i64,
    /// How fast it runs, in millionths of real time.
    pub speed_ppm: u64,
}

impl Default for Clock {
    fn default() -> Self {
        Self { offset_ns: 86_400_000_000_000, speed_ppm: EXACT_PPM }
    }
}

impl Clock {
    /// What it shows at a moment of real time.
    pub fn shows(&self, real_ns: u64) -> u64 {
        let counted_ns = (u128::from(real_ns) * u128::from(self.speed_ppm) / u128::from(EXACT_PPM)) as i64;
        u64::try_from(self.offset_ns + counted_ns).unwrap_or(0)
    }

    /// The first moment of real time at which it shows `clock_ns` or more.
    pub fn real_ns(&self, clock_ns: u64) -> u64 {
        let since_ns = u128::try_from(i128::from(clock_ns) - i128::from(self.offset_ns)).unwrap_or(0);
        u64::try_from((since_ns * u128::from(EXACT_PPM)).div_ceil(u128::from(self.speed_ppm)))
            .unwrap_or(u64::MAX)
    }

    /// The same clock, which runs at another speed from this moment of real time on.
    pub fn at_speed(self, speed_ppm: u64, real_ns: u64) -> Self {
        let from_zero = Self { offset_ns: 0, speed_ppm };
        Self { offset_ns: self.shows(real_ns) as i64 - from_zero.shows(real_ns) as i64, speed_ppm }
    }

    /// What it shows, in milliseconds.
    pub fn boot_ms(&self, real_ns: u64) -> i64 {
        (self.shows(real_ns) / 1_000_000) as i64
    }

    /// The first moment of real time at which it shows `boot_ms` or more.
    pub fn real_ns_of(&self, boot_ms: i64) -> u64 {
        self.real_ns(u64::try_from(boot_ms).unwrap_or(0).saturating_mul(1_000_000))
    }
}
