//! The joined machines' reports about themselves. They are kept in memory, for `health::machines`.

use holdfast_api::machines::MachineReport;
use parking_lot::Mutex;
use std::collections::HashMap;
use std::sync::Arc;

const REPORT_MS_MIN: u64 = 3_000;
/// Report interval per machine in the cluster. Scaling it keeps the total near 30 reports a second at most.
const REPORT_MS_PER_MACHINE: u64 = 30;
/// Grace period after three missed reports, before a machine counts as silent.
const SILENCE_SLACK_MS: u64 = 5_000;

/// Each machine's last report to this controller. Times are cluster times.
#[derive(Debug, Clone, Default)]
pub struct MachineReports(Arc<Mutex<ReceivedReports>>);

#[derive(Debug, Default)]
struct ReceivedReports {
    /// The time and content of each report, by the digest of the machine's token.
    reports: HashMap<String, (u64, MachineReport)>,
    /// Since when this controller has been able to receive reports.
    since_ms: Option<u64>,
    /// Number of joined machines at the last health check.
    machines: usize,
}

impl ReceivedReports {
    fn interval_ms(&self) -> u64 {
        (self.machines.max(self.reports.len()) as u64 * REPORT_MS_PER_MACHINE).max(REPORT_MS_MIN)
    }

    fn silence_ms_max(&self) -> u64 {
        3 * self.interval_ms() + SILENCE_SLACK_MS
    }
}

impl MachineReports {
    /// Starts expecting machines' reports. Called after this controller catches up, and after each outage.
    pub fn begin(&self, now_ms: u64) {
        self.0.lock().since_ms = Some(now_ms);
    }

    pub fn set_machines(&self, count: usize) {
        self.0.lock().machines = count;
    }

    /// Stores a machine's report, and returns the milliseconds until its next one is due.
    pub fn receive(&self, digest: String, report: MachineReport, now_ms: u64) -> u64 {
        let mut received = self.0.lock();
        if received.reports.insert(digest, (now_ms, report)).is_none() {
            // Prune old reports, so that machines that have left do not accumulate.
            let forgotten_ms = now_ms.saturating_sub(100 * received.silence_ms_max());
            received.reports.retain(|_, (at_ms, _)| *at_ms >= forgotten_ms);
        }
        received.interval_ms()
    }

    /// Returns the machine's report if it is recent, and whether a report is overdue.
    pub fn of(&self, digest: &str, now_ms: u64) -> (Option<MachineReport>, bool) {
        let received = self.0.lock();
        let is_old = |at_ms: u64| now_ms.saturating_sub(at_ms) > received.silence_ms_max();
        match received.reports.get(digest) {
            Some((at_ms, report)) if !is_old(*at_ms) => (Some(report.clone()), false),
            _ => (None, received.since_ms.is_some_and(is_old)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_machine_is_overdue_only_once_this_controller_could_have_heard_from_it() {
        let reports = MachineReports::default();
        let late_ms = 3 * REPORT_MS_MIN + SILENCE_SLACK_MS + 1;
        assert_eq!(reports.of("m", 100_000), (None, false));
        reports.begin(100_000);
        assert_eq!([late_ms - 1, late_ms].map(|ms| reports.of("m", 100_000 + ms).1), [false, true]);
        assert_eq!(reports.receive("m".into(), MachineReport::default(), 200_000), REPORT_MS_MIN);
        assert_eq!(reports.of("m", 200_001), (Some(MachineReport::default()), false));
        assert_eq!(reports.of("m", 200_000 + late_ms), (None, true));
        reports.begin(300_000);
        assert_eq!([late_ms - 1, late_ms].map(|ms| reports.of("m", 300_000 + ms).1), [false, true]);
    }
}
