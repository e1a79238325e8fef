//! Measures disk writes, including the one in flight, so that threads that must not block can monitor them.

use crate::system::boot_clock::boot_ms;
use prometheus_client::metrics::histogram::Histogram;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

/// Upper bounds of the buckets of [`histogram`], in seconds.
const BUCKETS_S: [f64; 16] =
    [0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0];

/// Returns a histogram for durations from 0.1 ms to 10 s.
pub fn histogram() -> Histogram {
    Histogram::new(BUCKETS_S)
}

/// Measures the writes of one thread.
#[derive(Debug)]
pub struct IoTimer {
    /// The [`boot_ms`] at which the write in flight began, or 0 if there is none.
    since_boot_ms: AtomicU64,
    times: Histogram,
}

impl Default for IoTimer {
    fn default() -> Self {
        Self { since_boot_ms: AtomicU64::new(0), times: histogram() }
    }
}

pub struct TimedWrite<'a> {
    timer: &'a IoTimer,
    began: Instant,
}

impl IoTimer {
    pub fn begin(&self) -> TimedWrite<'_> {
        self.since_boot_ms.store(boot_ms().max(1), Ordering::Release);
        TimedWrite { timer: self, began: Instant::now() }
    }

    pub fn in_flight_ms(&self) -> Option<u64> {
        let since = self.since_boot_ms.load(Ordering::Acquire);
        (since != 0).then(|| boot_ms().saturating_sub(since))
    }

    pub fn times(&self) -> &Histogram {
        &self.times
    }
}

impl Drop for TimedWrite<'_> {
    fn drop(&mut self) {
        self.timer.since_boot_ms.store(0, Ordering::Release);
        self.timer.times.observe(self.began.elapsed().as_secs_f64());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_is_seen_while_it_is_under_way_and_counted_after() {
        let timer = IoTimer::default();
        assert_eq!((timer.times().count(), timer.in_flight_ms()), (0, None));
        {
            let _under_way = timer.begin();
            assert!(timer.in_flight_ms().is_some());
            assert_eq!(timer.times().count(), 0);
        }
        assert_eq!((timer.times().count(), timer.in_flight_ms()), (1, None));
    }
}
