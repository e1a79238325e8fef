//! How long a drone waits for the response to a renewal before it tries another controller. No IO in here.
//!
//! A controller can answer pings and still get no renewal through. But if the whole cluster is slow, a move only discards
//! the request in flight. So the timeout is twice as long as the previous wait.

use std::time::Duration;
use tokio::time::Instant;

/// Bounds of the first timeout.
const FIRST_TIMEOUT_MIN: Duration = Duration::from_millis(500);
const FIRST_TIMEOUT_MAX: Duration = Duration::from_secs(3);
/// Longest timeout.
const TIMEOUT_MAX: Duration = Duration::from_secs(12);

/// The first timeout, if the shortest lease leaves `room_ms` for a renewal. The rest is for finding another controller.
pub fn first_timeout(room_ms: Option<u64>) -> Duration {
    Duration::from_millis(room_ms.unwrap_or(u64::MAX) / 4).clamp(FIRST_TIMEOUT_MIN, FIRST_TIMEOUT_MAX)
}

/// The wait for the response to a renewal.
#[derive(Debug, Default)]
pub struct RenewalWait {
    /// When this session sent its first request after the last response.
    since: Option<Instant>,
    /// How long the previous wait lasted, in any session.
    previous: Duration,
}

impl RenewalWait {
    /// Requests of an earlier session get no response.
    pub fn new_session(&mut self) {
        self.since = None;
    }

    /// A request was sent. Repetitions do not restart the wait.
    pub fn requested(&mut self, now: Instant) {
        self.since.get_or_insert(now);
    }

    /// A response has arrived, or the drone has given up on this controller.
    pub fn finished(&mut self, now: Instant) {
        if let Some(since) = self.since.take() {
            self.previous = now - since;
        }
    }

    /// Whether the wait has timed out. See [`first_timeout`].
    pub fn is_overdue(&self, now: Instant, room_ms: Option<u64>) -> bool {
        self.since.is_some_and(|since| {
            now - since >= (2 * self.previous).clamp(first_timeout(room_ms), TIMEOUT_MAX)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repeats a request every second until it is overdue. Returns the seconds that this took.
    fn time_out(wait: &mut RenewalWait, now: &mut Instant) -> u64 {
        let began = *now;
        while !wait.is_overdue(*now, None) {
            wait.requested(*now);
            *now += Duration::from_secs(1);
        }
        wait.finished(*now);
        (*now - began).as_secs()
    }

    #[test]
    fn the_timeout_follows_the_shortest_lease() {
        let (mut wait, now) = (RenewalWait::default(), Instant::now());
        wait.requested(now);
        let later = now + Duration::from_millis(750);
        assert!(wait.is_overdue(later, Some(3_000)) && !wait.is_overdue(later, Some(30_000)));
    }

    #[test]
    fn the_timeout_grows_in_a_slow_cluster_and_shrinks_in_a_fast_one() {
        let (mut wait, mut now) = (RenewalWait::default(), Instant::now());
        assert_eq!([(); 4].map(|()| time_out(&mut wait, &mut now)), [3, 6, 12, 12]);
        wait.requested(now);
        wait.finished(now + Duration::from_millis(10));
        assert!(!wait.is_overdue(now + TIMEOUT_MAX, None));
        assert_eq!(time_out(&mut wait, &mut now), 3);
    }
}
