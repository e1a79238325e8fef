//! Controllers that have failed, and for how long others are preferred. No IO in here.

use crate::discovery::CONTROLLERS_MAX;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a controller is avoided after its first failure.
const PERIOD_MIN: Duration = Duration::from_secs(5);
/// The period grows by this factor whenever the controller fails its next chance.
const PERIOD_GROWTH: u32 = 4;
/// Longest period.
const PERIOD_MAX: Duration = Duration::from_secs(600);
/// A failure is forgotten this long after its period. By then a session there has renewed its keys at least once.
const PROBATION: Duration = Duration::from_secs(60);

/// The latest failure of each controller.
#[derive(Debug, Default)]
pub(crate) struct Avoided(BTreeMap<String, Failure>);

#[derive(Debug)]
struct Failure {
    at: Instant,
    period: Duration,
}

impl Avoided {
    pub(crate) fn failed(&mut self, url: &str, now: Instant) {
        self.0.retain(|_, failure| now < failure.at + failure.period + PROBATION);
        let period = match self.0.get(url) {
            // It was tried because nothing better answered, as during an election.
            Some(last) if now < last.at + last.period => last.period,
            Some(last) => (last.period * PERIOD_GROWTH).min(PERIOD_MAX),
            None if self.0.len() < CONTROLLERS_MAX => PERIOD_MIN,
            None => return,
        };
        self.0.insert(url.to_owned(), Failure { at: now, period });
    }

    /// When the controller last failed, if it is still avoided.
    pub(crate) fn since(&self, url: &str, now: Instant) -> Option<Instant> {
        self.0.get(url).filter(|failure| now < failure.at + failure.period).map(|failure| failure.at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Lets the controller fail at `now`, and moves `now` to the end of its period. Returns the period in seconds.
    fn fail(avoided: &mut Avoided, now: &mut Instant) -> u64 {
        let failed = *now;
        avoided.failed("a", failed);
        while avoided.since("a", *now).is_some() {
            *now += Duration::from_secs(1);
        }
        (*now - failed).as_secs()
    }

    #[test]
    fn a_controller_that_keeps_failing_is_tried_ever_more_rarely() {
        let mut avoided = Avoided::default();
        let mut now = Instant::now();
        assert_eq!([(); 6].map(|()| fail(&mut avoided, &mut now)), [5, 20, 80, 320, 600, 600]);
        now += PROBATION;
        assert_eq!(fail(&mut avoided, &mut now), 5);
    }

    #[test]
    fn failures_in_quick_succession_count_as_one() {
        let mut avoided = Avoided::default();
        let mut now = Instant::now();
        for _ in 0..100 {
            avoided.failed("a", now);
            now += Duration::from_secs(2);
        }
        assert_eq!(fail(&mut avoided, &mut now), 5);
    }
}
