//! Rate-limits the log lines for requests that have an `x-request-id`.
//!
//! journald drops all lines of a unit that writes more than 10,000 within 30 s, those of the audit log too.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

const LINES_MAX: u32 = 50;
const PERIOD: Duration = Duration::from_secs(1);

static BUDGET: Mutex<Budget> = Mutex::new(Budget { began: None, lines: 0 });

struct Budget {
    began: Option<Instant>,
    lines: u32,
}

impl Budget {
    /// Counts a line, and returns its number within the current period, starting at 1.
    fn count(&mut self, now: Instant) -> u32 {
        if self.began.is_none_or(|began| now.saturating_duration_since(began) >= PERIOD) {
            *self = Self { began: Some(now), lines: 0 };
        }
        self.lines = self.lines.saturating_add(1);
        self.lines
    }
}

pub fn may_log_line() -> bool {
    let number = BUDGET.lock().count(Instant::now());
    if number == LINES_MAX + 1 {
        tracing::info!(target: "holdfast::request", "too many requests have ids: the others of this second are not logged");
    }
    number <= LINES_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_a_fixed_number_of_lines_in_each_period() {
        let (mut budget, start) = (Budget { began: None, lines: 0 }, Instant::now());
        let logged =
            (0..3_000).filter(|ms| budget.count(start + Duration::from_millis(*ms)) <= LINES_MAX).count();
        assert_eq!(logged, 3 * LINES_MAX as usize);
    }
}
