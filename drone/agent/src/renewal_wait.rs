//! The adaptive timeout after which a drone with an unanswered renewal tries another controller.
//!
//! A controller can answer pings and still get no renewal through. But if the whole cluster is slow, another
//! controller is no faster, so the timeout is twice as long as the previous renewal had to wait.
//!
//! `room_ms` is the shortest renewal window of any key: [`crate::Agent::renewal_room_ms`].

const FIRST_TIMEOUT_MS_MIN: u64 = 500;
const FIRST_TIMEOUT_MS_MAX: u64 = 3_000;
const TIMEOUT_MS_MAX: u64 = 12_000;

/// Tracks how long renewals wait for a response. Times are in milliseconds.
#[derive(Debug, Default)]
pub struct RenewalWait {
    /// When this session sent its first renewal request after the last response.
    since: Option<i64>,
    /// How long the previous renewal waited for its response, in any session.
    previous_ms: u64,
    /// When an awaited renewal response last arrived.
    answered_at: Option<i64>,
}

impl RenewalWait {
    /// Returns the shortest timeout: a quarter of `room_ms`, clamped, leaving time to try another controller.
    pub fn first_timeout_ms(room_ms: Option<u64>) -> u64 {
        (room_ms.unwrap_or(u64::MAX) / 4).clamp(FIRST_TIMEOUT_MS_MIN, FIRST_TIMEOUT_MS_MAX)
    }

    /// Returns how long to await a renewal response: twice the previous wait, within limits that leave a
    /// quarter of `room_ms` for trying another controller.
    pub fn timeout_ms(&self, room_ms: Option<u64>) -> u64 {
        let longest_ms = (room_ms.unwrap_or(u64::MAX) / 4 * 3).min(TIMEOUT_MS_MAX);
        self.previous_ms.saturating_mul(2).min(longest_ms).max(Self::first_timeout_ms(room_ms))
    }

    pub fn since(&self) -> Option<i64> {
        self.since
    }

    /// Ends the current wait, since requests of an earlier session get no response.
    pub fn new_session(&mut self, now: i64) {
        self.previous_ms = self.previous_ms.max(self.since.take().map_or(0, |since| now.abs_diff(since)));
    }

    /// Records that a request was sent. Retries do not restart the wait.
    pub fn requested(&mut self, now: i64) {
        self.since.get_or_insert(now);
    }

    /// Records a renewal response, and stores its wait in `previous_ms`. A late reply to an older request can
    /// look fast, so `previous_ms` may shrink only by the time that has passed since the previous response.
    pub fn answered(&mut self, now: i64) {
        if let Some(since) = self.since.take() {
            let passed_ms = self.answered_at.replace(now).map_or(u64::MAX, |at| now.abs_diff(at));
            self.previous_ms = now.abs_diff(since).max(self.previous_ms.saturating_sub(passed_ms));
        }
    }

    pub fn is_overdue(&self, now: i64, room_ms: Option<u64>) -> bool {
        self.since.is_some_and(|since| now.abs_diff(since) >= self.timeout_ms(room_ms))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Repeats a request until it is overdue, and moves. Returns how long that took.
    fn time_out(wait: &mut RenewalWait, now: &mut i64, room_ms: Option<u64>) -> i64 {
        let began = *now;
        while !wait.is_overdue(*now, room_ms) {
            wait.requested(*now);
            *now += 250;
        }
        wait.new_session(*now);
        *now - began
    }

    #[test]
    fn the_timeout_follows_the_shortest_lease() {
        let (mut wait, mut now) = (RenewalWait::default(), 0);
        assert_eq!([(); 4].map(|()| time_out(&mut wait, &mut now, Some(3_000))), [750, 1_500, 2_250, 2_250]);
    }

    #[test]
    fn the_rest_of_a_slow_response_does_not_pass_for_a_prompt_one() {
        let mut wait = RenewalWait::default();
        for (requested, answered, timeout_ms) in
            [(0, 1_500, 2_250), (1_505, 1_515, 2_250), (3_000, 3_010, 750)]
        {
            wait.requested(requested);
            wait.answered(answered);
            assert_eq!(wait.timeout_ms(Some(3_000)), timeout_ms);
        }
    }

    #[test]
    fn the_timeout_grows_in_a_slow_cluster_and_shrinks_in_a_fast_one() {
        let (mut wait, mut now) = (RenewalWait::default(), 0);
        assert_eq!([(); 4].map(|()| time_out(&mut wait, &mut now, None)), [3_000, 6_000, 12_000, 12_000]);
        wait.requested(now);
        wait.answered(now + 10);
        assert!(!wait.is_overdue(now + 12_000, None));
        assert_eq!(time_out(&mut wait, &mut now, None), 3_000);
    }
}
