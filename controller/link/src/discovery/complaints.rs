//! Rate-limits log lines per controller, so that a lasting problem is logged only once a minute.

use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

const REPEAT_AFTER: Duration = Duration::from_secs(60);

/// The last problem that was logged for each controller's URL, and when.
#[derive(Debug, Default)]
pub(super) struct LoggedProblems(BTreeMap<String, (String, Instant)>);

impl LoggedProblems {
    /// Returns whether `problem` should be logged now, and if so records it as logged.
    pub(super) fn is_due(&mut self, url: &str, problem: &str, now: Instant) -> bool {
        self.0.retain(|_, (_, logged_at)| now.duration_since(*logged_at) < REPEAT_AFTER);
        let is_due = !self.covers(url, problem);
        if is_due {
            self.0.insert(url.to_owned(), (problem.to_owned(), now));
        }
        is_due
    }

    /// Returns whether `failure` ends with the problem that was last logged for `url`.
    pub(super) fn covers(&self, url: &str, failure: &str) -> bool {
        self.0.get(url).is_some_and(|(problem, _)| failure.ends_with(problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_problem_is_due_once_a_minute_for_each_controller() {
        let mut complaints = LoggedProblems::default();
        let start = Instant::now();
        assert!(complaints.is_due("a", "refused", start) && complaints.is_due("b", "refused", start));
        assert!(!complaints.is_due("a", "refused", start + REPEAT_AFTER / 2));
        assert!(complaints.is_due("b", "expired", start + REPEAT_AFTER / 2));
        assert!(complaints.covers("a", "cannot connect: refused") && !complaints.covers("a", "timed out"));
        assert!(complaints.is_due("a", "refused", start + REPEAT_AFTER));
    }
}
