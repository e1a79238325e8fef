//! Moments on the clock of a process.

use super::executor::{clock_ns, real_ns};
use openraft::async_runtime::instant::Instant;
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

/// A moment on the clock of the process that asked. It means nothing to others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SimInstant(pub(super) u64);

impl SimInstant {
    /// When the clock of the current process shows this, in real time.
    pub fn real_ns(self) -> u64 {
        real_ns(self.0)
    }
}

fn nanoseconds(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

impl Add<Duration> for SimInstant {
    type Output = Self;
    fn add(self, after: Duration) -> Self {
        Self(self.0.saturating_add(nanoseconds(after)))
    }
}

impl AddAssign<Duration> for SimInstant {
    fn add_assign(&mut self, after: Duration) {
        *self = *self + after;
    }
}

impl Sub<Duration> for SimInstant {
    type Output = Self;
    fn sub(self, before: Duration) -> Self {
        Self(self.0.saturating_sub(nanoseconds(before)))
    }
}

impl SubAssign<Duration> for SimInstant {
    fn sub_assign(&mut self, before: Duration) {
        *self = *self - before;
    }
}

impl Sub<Self> for SimInstant {
    type Output = Duration;
    fn sub(self, earlier: Self) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Instant for SimInstant {
    fn now() -> Self {
        Self(clock_ns())
    }

    fn checked_add(&self, after: Duration) -> Option<Self> {
        self.0.checked_add(nanoseconds(after)).map(Self)
    }

    fn checked_sub(&self, before: Duration) -> Option<Self> {
        self.0.checked_sub(nanoseconds(before)).map(Self)
    }
}
