//! Measures the rate of drones' clocks against this controller's clock.
//!
//! Mutual exclusion requires clock *rates* within the tolerance ρ. Each heartbeat carries the drone's clock,
//! and the offset between the two clocks grows by the difference of their rates. Network delay lowers the
//! offset, so only the largest offset in each bucket counts.
//!
//! ```text
//!   offset │            ·        x  largest of its bucket
//!          │   x   ·       x
//!          │ ·   x·  ·   x           slope = error of the drone's rate
//!          │x  ·   ·                 (or of this controller's: leases are counted by the leader's clock)
//!          └──────────────────▶ this controller's CLOCK_MONOTONIC
//! ```
//!
//! The error is shown in `/metrics`, logged beyond ρ, and recorded with each heartbeat. [`super::clock_census`] decides
//! from those records which drones get no new key.

use holdfast_api::lease::CLOCK_RATE_TOLERANCE_PERCENT;
use parking_lot::Mutex;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Instant;

/// Width of a time bucket. Only the least delayed heartbeat in each bucket is used to measure the clock.
const BUCKET_MS: i64 = 2_000;
/// Number of buckets kept, so that the rate is measured over half a minute.
const BUCKETS_MAX: usize = 16;
const SPAN_MS_MIN: i64 = 8_000;
/// The tolerance ρ for clock rates, in parts per million.
pub const TOLERANCE_PPM: i64 = CLOCK_RATE_TOLERANCE_PERCENT.cast_signed() * 10_000;
/// Uncertainty of the measured clock rate, in ppm.
const MEASURED_PPM_MARGIN: i64 = 10_000;
/// The error, in ppm, beyond which a clock's rate is certainly unsafe for leases.
pub const FAULT_PPM: i64 = TOLERANCE_PPM + MEASURED_PPM_MARGIN;
/// Upper bound on the reported error. A larger one means that the clock was set.
const SHOWN_PPM_MAX: i64 = 10_000_000;
/// Maximum number of drones whose clock error is exported. The largest errors are chosen.
pub const SHOWN_MAX: usize = 50;

#[derive(Debug, Clone, Copy)]
struct Bucket {
    begin_ms: i64,
    offset_ms: i64,
    /// When the bucket's largest offset between the two clocks was seen, on this controller's clock.
    at_ms: i64,
}

#[derive(Debug, Default)]
pub struct Drift {
    buckets: VecDeque<Bucket>,
    ppm: Option<i64>,
}

impl Drift {
    /// Records that the drone's clock read `local_ms` at `mine_ms` of this controller's clock. When a bucket
    /// completes, returns the drone's rate error in ppm, positive if it is fast.
    pub fn heartbeat(&mut self, local_ms: i64, mine_ms: i64) -> Option<i64> {
        let offset_ms = local_ms.saturating_sub(mine_ms);
        if let Some(bucket) = self.buckets.back_mut()
            && mine_ms < bucket.begin_ms + BUCKET_MS
        {
            if offset_ms > bucket.offset_ms {
                (bucket.offset_ms, bucket.at_ms) = (offset_ms, mine_ms);
            }
            return None;
        }
        let measured = self.slope();
        self.buckets.push_back(Bucket { begin_ms: mine_ms, offset_ms, at_ms: mine_ms });
        if self.buckets.len() > BUCKETS_MAX {
            self.buckets.pop_front();
        }
        self.ppm = measured.or(self.ppm);
        measured
    }

    /// Returns the clock drift as the flattest of three slopes: over all samples, the first half and the
    /// second. A wrong rate shows in all three, whereas a slower link or a clock step tilts only one half.
    fn slope(&self) -> Option<i64> {
        let first = self.buckets.front()?;
        let middle = self.buckets.get(self.buckets.len() / 2)?;
        let last = self.buckets.back()?;
        if last.at_ms - first.at_ms < SPAN_MS_MIN {
            return None;
        }
        let slopes = [(first, last), (first, middle), (middle, last)].into_iter().filter_map(|(from, to)| {
            let grown_ms = to.offset_ms.saturating_sub(from.offset_ms);
            grown_ms.saturating_mul(1_000_000).checked_div(to.at_ms - from.at_ms)
        });
        slopes.map(|ppm| ppm.clamp(-SHOWN_PPM_MAX, SHOWN_PPM_MAX)).min_by_key(|ppm| ppm.abs())
    }
}

#[derive(Debug)]
struct Row {
    drone: String,
    ppm: i64,
}

#[derive(Debug, Default)]
struct Rows {
    sessions: BTreeMap<String, Row>,
    faults: u64,
}

#[derive(Debug, Clone, Default)]
pub struct DroneClocks(Arc<Mutex<Rows>>);

impl DroneClocks {
    /// Starts measuring the clock of a session's drone. Dropping the result stops it.
    pub fn enter(&self, session: &str, drone: &str) -> DroneClock {
        DroneClock {
            all: self.clone(),
            session: session.to_owned(),
            drone: drone.to_owned(),
            began: Instant::now(),
            drift: Drift::default(),
        }
    }

    /// Returns the drones with the largest clock errors in ppm, and how many exceed the tolerance.
    pub fn worst(&self) -> (Vec<(String, i64)>, u64) {
        let rows = self.0.lock();
        let mut all: Vec<_> = rows.sessions.values().map(|row| (row.drone.clone(), row.ppm)).collect();
        all.sort_by_key(|(_, ppm)| std::cmp::Reverse(ppm.abs()));
        // Deduplicate by drone, since its previous session may still be open.
        let mut seen = BTreeSet::new();
        all.retain(|(drone, _)| seen.insert(drone.clone()));
        all.truncate(SHOWN_MAX);
        (all, rows.faults)
    }
}

#[derive(Debug)]
pub struct DroneClock {
    all: DroneClocks,
    session: String,
    drone: String,
    began: Instant,
    drift: Drift,
}

impl DroneClock {
    pub fn error_ppm(&self) -> Option<i32> {
        self.drift.ppm.and_then(|ppm| i32::try_from(ppm).ok())
    }

    /// Records the drone's clock reading `local_ms`, from a heartbeat received at `heard`.
    pub fn heartbeat(&mut self, local_ms: i64, heard: Instant) {
        let mine_ms = heard.saturating_duration_since(self.began).as_millis();
        let mine_ms = i64::try_from(mine_ms).unwrap_or(i64::MAX);
        let Some(ppm) = self.drift.heartbeat(local_ms, mine_ms) else { return };
        let mut rows = self.all.0.lock();
        let before = rows.sessions.insert(self.session.clone(), Row { drone: self.drone.clone(), ppm });
        let was_off = before.is_some_and(|row| row.ppm.abs() > FAULT_PPM);
        if ppm.abs() > FAULT_PPM && !was_off {
            rows.faults += 1;
            tracing::error!(
                drone = self.drone,
                ppm,
                tolerance_ppm = TOLERANCE_PPM,
                "the drone's clock runs at another rate than this controller's, beyond what leases allow for"
            );
        } else if was_off && ppm.abs() <= FAULT_PPM {
            tracing::info!(drone = self.drone, ppm, "the drone's clock runs at a tolerable rate again");
        }
    }
}

impl Drop for DroneClock {
    fn drop(&mut self) {
        self.all.0.lock().sessions.remove(&self.session);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// Heartbeats each 100 ms for `ms`, with a clock of this rate, each `delay` late.
    fn measured(rate: f64, ms: i64, delay: impl Fn(i64) -> i64) -> Drift {
        let mut drift = Drift::default();
        for sent_ms in (0..ms).step_by(100) {
            #[expect(clippy::cast_precision_loss, clippy::cast_possible_truncation, reason = "small numbers")]
            let local_ms = 7_000_000 + (sent_ms as f64 * rate) as i64;
            drift.heartbeat(local_ms, 50_000 + sent_ms + delay(sent_ms));
        }
        drift
    }

    #[test]
    fn a_rate_is_measured_through_delays_of_most_heartbeats() {
        // Nine of ten come up to 400 ms late.
        let delay = |at: i64| if at % 1_000 == 0 { 0 } else { at * 7 % 400 };
        for (rate, ppm) in [(1.0, 0), (1.05, 50_000), (0.95, -50_000), (1.3, 300_000), (0.7, -300_000)] {
            let is = measured(rate, 30_000, delay).ppm.unwrap();
            assert!((is - ppm).abs() < 15_000, "{rate} is measured as {is}");
        }
    }

    #[test]
    fn no_rate_is_given_before_enough_time_was_measured() {
        assert_eq!(measured(1.3, 8_000, |_| 0).ppm, None);
        assert!(measured(1.3, 13_000, |_| 0).ppm.is_some());
    }

    #[test]
    fn a_link_that_becomes_slower_is_not_taken_for_a_slow_clock() {
        for ms in (12_000..50_000).step_by(1_000) {
            assert_eq!(
                measured(1.0, ms, |at| if at < 9_000 { 0 } else { 3_000 }).ppm,
                Some(0),
                "after {ms} ms"
            );
        }
    }

    #[test]
    fn a_clock_that_jumps_to_its_extremes_overflows_nothing() {
        let mut drift = measured(1.0, 20_000, |_| 0);
        drift.heartbeat(i64::MAX, 70_000);
        drift.heartbeat(i64::MIN, 73_000);
        drift.heartbeat(i64::MIN, 76_000);
        assert!(drift.ppm.unwrap().abs() <= SHOWN_PPM_MAX);
    }

    #[test]
    fn the_metrics_show_the_worst_and_forget_ended_sessions() {
        let clocks = DroneClocks::default();
        let mut all: Vec<_> =
            (0..SHOWN_MAX + 10).map(|i| clocks.enter(&format!("s-{i}"), &format!("dr-{i}"))).collect();
        for (i, clock) in all.iter_mut().enumerate() {
            for at_ms in (0..20_000).step_by(500) {
                let off = if i == 3 { at_ms / 10 } else { 0 };
                let heard = clock.began + Duration::from_millis(at_ms);
                clock.heartbeat(i64::try_from(at_ms + off).unwrap(), heard);
            }
        }
        let (worst, faults) = clocks.worst();
        assert_eq!((worst.len(), faults), (SHOWN_MAX, 1));
        assert!(worst[0].0 == "dr-3" && worst[0].1 > TOLERANCE_PPM, "{:?}", worst[0]);
        drop(all);
        assert_eq!(clocks.worst().0, []);
    }
}
