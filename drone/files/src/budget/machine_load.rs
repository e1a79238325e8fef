//! Detects whether this machine's CPUs or disks are busy.

use std::time::{Duration, Instant};

/// The shortest sampling interval. The kernel counts CPU time in hundredths of a second.
const SAMPLE_MIN: Duration = Duration::from_millis(200);
const BUSY_FOR: Duration = Duration::from_secs(3);

/// The time of all CPUs since boot. I/O wait does not count as idle.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Ticks {
    idle: u64,
    all: u64,
}

impl Ticks {
    fn parse(stat: &str) -> Option<Self> {
        // Skip the guest columns, which are already included in the first eight.
        let columns = stat.lines().next()?.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = columns.map(|column| column.parse().ok()).collect::<Option<_>>()?;
        Some(Self { idle: *ticks.get(3)?, all: ticks.iter().sum() })
    }

    fn is_busy_since(self, before: Self) -> bool {
        2 * self.idle.saturating_sub(before.idle) < self.all.saturating_sub(before.all)
    }
}

#[derive(Default)]
pub(crate) struct MachineLoad {
    sample: Option<(Instant, Ticks)>,
    busy_at: Option<Instant>,
}

impl MachineLoad {
    /// Returns true if a sample within the last `BUSY_FOR` was less than half idle.
    pub fn is_busy(&mut self) -> bool {
        let now = Instant::now();
        if self.sample.is_none_or(|(at, _)| now - at >= SAMPLE_MIN) {
            let stat = std::fs::read_to_string("/proc/stat").unwrap_or_default();
            let ticks = Ticks::parse(&stat).unwrap_or_default();
            if self.sample.replace((now, ticks)).is_some_and(|(_, before)| ticks.is_busy_since(before)) {
                self.busy_at = Some(now);
            }
        }
        self.busy_at.is_some_and(|at| now - at < BUSY_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_for_a_disk_counts_as_busy() {
        let before = Ticks::parse("cpu  10 0 10 100 0 0 0 0 5 0\ncpu0 1 2 3").unwrap();
        assert_eq!(before, Ticks { idle: 100, all: 120 });
        let is_busy = |stat| Ticks::parse(stat).unwrap().is_busy_since(before);
        assert!(!is_busy("cpu  20 0 20 120 0 0 0 0 5 0"));
        assert!(is_busy("cpu  20 0 20 120 1 0 0 0 5 0"));
        assert_eq!(Ticks::parse(""), None);
    }
}
