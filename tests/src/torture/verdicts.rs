//! Judges the cluster's verdicts on its own health by what its clients saw. It does no IO.
//!
//! | state of the cluster | definition | the verdict must be |
//! | --- | --- | --- |
//! | outage | no client has had a write acknowledged for ten seconds | not healthy |
//! | recovered | for ten seconds no fault has been in force, and writes have not paused | healthy |
//!
//! At any other time both verdicts are right: a dead member is a problem although the clients are served.

use holdfast_api::health::Finding;
use serde::Serialize;
use std::ops::Range;

/// How long the verdict may lag behind an outage or a recovery.
const LAG_US_MAX: u64 = 10_000_000;
/// A longer time between two acknowledged writes delays the recovery. The cluster may also know this much
/// earlier than its clients that an outage is over.
const PAUSE_US_MAX: u64 = 2_000_000;

/// One response to GET `/ctrl/health`. Times are those of the history.
#[derive(Debug, Clone, Serialize)]
pub(super) struct VerdictSample {
    pub(super) controller: String,
    pub(super) asked_us: u64,
    pub(super) responded_us: u64,
    /// Empty if the verdict is healthy. A request without a response has one problem, which says why.
    pub(super) problems: Vec<Finding>,
    pub(super) notes: Vec<Finding>,
}

/// The period in which the verdict was sampled.
#[derive(Debug, Default, Serialize)]
pub(super) struct VerdictPeriod {
    pub(super) watched_us: Range<u64>,
    /// Sorted by the time of the request.
    pub(super) samples: Vec<VerdictSample>,
    /// When clients' writes were acknowledged, sorted.
    pub(super) writes_us: Vec<u64>,
    /// For each fault, from its beginning until the hosts that it hit worked again.
    pub(super) faults_us: Vec<Range<u64>>,
}

/// The samples that were taken in one state of the cluster.
#[derive(Debug, Default)]
pub(super) struct VerdictTally<'a> {
    pub(super) judged: usize,
    pub(super) wrong: Vec<&'a VerdictSample>,
}

/// The result of [`VerdictPeriod::judge`].
#[derive(Debug, Default)]
pub(super) struct VerdictJudgement<'a> {
    /// Wrong if healthy.
    pub(super) in_outage: VerdictTally<'a>,
    /// Wrong if not healthy.
    pub(super) after_recovery: VerdictTally<'a>,
}

impl VerdictPeriod {
    /// Judges each sample. The controller may have decided at any moment between request and response, so
    /// a state counts only if it lasted through both.
    pub(super) fn judge(&self) -> VerdictJudgement<'_> {
        let mut judgement = VerdictJudgement::default();
        for sample in &self.samples {
            let window_us = sample.asked_us.saturating_sub(LAG_US_MAX)..sample.responded_us + PAUSE_US_MAX;
            if window_us.start < self.watched_us.start || window_us.end > self.watched_us.end {
                continue;
            }
            let writes_us = self.writes_within(&window_us);
            let is_healthy = sample.problems.is_empty();
            let (tally, is_wrong) = if writes_us.is_empty() {
                (&mut judgement.in_outage, is_healthy)
            } else if self.is_undisturbed(&window_us, writes_us) {
                (&mut judgement.after_recovery, !is_healthy)
            } else {
                continue;
            };
            tally.judged += 1;
            tally.wrong.extend(is_wrong.then_some(sample));
        }
        judgement
    }

    fn writes_within(&self, window_us: &Range<u64>) -> &[u64] {
        let index = |at_us: u64| self.writes_us.partition_point(|write_us| *write_us < at_us);
        &self.writes_us[index(window_us.start)..index(window_us.end)]
    }

    /// Returns true if the window has no fault, and no pause between its `writes_us`.
    fn is_undisturbed(&self, window_us: &Range<u64>, writes_us: &[u64]) -> bool {
        let overlaps = |fault: &Range<u64>| fault.start < window_us.end && window_us.start < fault.end;
        let moments_us = [&[window_us.start], writes_us, &[window_us.end]].concat();
        !self.faults_us.iter().any(overlaps)
            && moments_us.array_windows().all(|[earlier, later]| later - earlier <= PAUSE_US_MAX)
    }

    /// Adds a problem for each kind of wrong verdict, and returns the lines for the report.
    pub(super) fn report(&self, judgement: &VerdictJudgement<'_>, problems: &mut Vec<String>) -> String {
        let mut lines = vec![format!("{} verdicts on the cluster's health were sampled", self.samples.len())];
        for (kind, tally) in [
            ("healthy after 10 s of outage", &judgement.in_outage),
            ("not healthy 10 s after recovery", &judgement.after_recovery),
        ] {
            let count = format!("wrong verdicts, {kind}: {} of {}", tally.wrong.len(), tally.judged);
            problems.extend((!tally.wrong.is_empty()).then(|| count.clone()));
            lines.push(count);
            lines
                .extend(tally.wrong.chunk_by(|one, next| one.is_repeated_by(next)).map(|run| self.line(run)));
        }
        lines.join("\n")
    }

    /// Describes a run of like samples, which must not be empty, with the findings of the first.
    fn line(&self, run: &[&VerdictSample]) -> String {
        let second = |sample: &VerdictSample| (sample.asked_us - self.watched_us.start) / 1_000_000;
        let first = run[0];
        let listed = |label: &str, findings: &[Finding]| -> String {
            findings.iter().map(|it| format!("\n      {label} {}: {}", it.kind, it.message)).collect()
        };
        format!(
            "  {} from {} s to {} s, first at {}{}{}",
            run.len(),
            second(first),
            second(run[run.len() - 1]),
            first.controller,
            listed("problem", &first.problems),
            listed("note", &first.notes),
        )
    }
}

impl VerdictJudgement<'_> {
    /// Returns a problem for each state in which too few verdicts were judged, in a run with so many `outages`.
    pub(super) fn missing(&self, outages: usize) -> Vec<String> {
        let bars = [
            ("in an outage", self.in_outage.judged, outages),
            ("after a recovery", self.after_recovery.judged, outages.max(1)),
        ];
        let too_few = bars.into_iter().filter(|(_, seen, least)| seen < least);
        too_few
            .map(|(when, seen, least)| format!("too few to count: verdicts {when}: {seen} of {least}"))
            .collect()
    }
}

impl VerdictSample {
    /// Returns true if `next` follows soon, and has the same kinds of problems.
    fn is_repeated_by(&self, next: &Self) -> bool {
        next.asked_us - self.asked_us < LAG_US_MAX
            && self.problems.iter().map(|it| &it.kind).eq(next.problems.iter().map(|it| &it.kind))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;
    const NEVER: Range<u64> = 0..0;

    /// Seconds 100 to 200, each with a sample and, outside `outage`, a write.
    fn period(outage: Range<u64>, fault: Range<u64>, unhealthy: Range<u64>) -> VerdictPeriod {
        let sample = |second: u64| VerdictSample {
            controller: "c-1".to_owned(),
            asked_us: second * SECOND_US,
            responded_us: second * SECOND_US + 1,
            problems: Vec::from_iter(unhealthy.contains(&second).then(|| Finding::new("no_leader", "why"))),
            notes: Vec::new(),
        };
        VerdictPeriod {
            watched_us: 100 * SECOND_US..200 * SECOND_US,
            samples: (100..200).map(sample).collect(),
            writes_us: (100..200).filter(|at| !outage.contains(at)).map(|at| at * SECOND_US).collect(),
            faults_us: Vec::from([fault].map(|it| it.start * SECOND_US..it.end * SECOND_US)),
        }
    }

    /// The seconds of the wrong verdicts: in an outage, and after a recovery.
    fn wrong(period: &VerdictPeriod) -> [Vec<u64>; 2] {
        let VerdictJudgement { in_outage, after_recovery } = period.judge();
        [in_outage, after_recovery]
            .map(|tally| tally.wrong.iter().map(|sample| sample.asked_us / SECOND_US).collect())
    }

    #[test]
    fn a_verdict_may_lag_by_ten_seconds_in_both_directions() {
        let period = period(120..140, 120..140, 130..150);
        assert_eq!(wrong(&period), [[0_u64; 0]; 2]);
        assert_eq!(period.judge().in_outage.judged, 8);
        assert_eq!(period.judge().after_recovery.judged, 8 + 48);
    }

    #[test]
    fn healthy_is_wrong_after_ten_seconds_without_a_write_whatever_the_cause() {
        for fault in [120..140, NEVER] {
            assert_eq!(wrong(&period(120..140, fault, 132..140)), [vec![130, 131], vec![]]);
        }
    }

    #[test]
    fn the_cluster_may_know_of_its_recovery_just_before_its_clients() {
        assert_eq!(wrong(&period(120..140, NEVER, 120..137)), [vec![137], vec![]]);
    }

    #[test]
    fn a_complaint_is_wrong_ten_seconds_after_the_recovery() {
        assert_eq!(wrong(&period(120..140, 120..140, 120..152)), [vec![], vec![150, 151]]);
        assert_eq!(wrong(&period(NEVER, NEVER, 160..161)), [vec![], vec![160]], "a false alarm");
    }

    #[test]
    fn a_fault_in_force_or_a_pause_of_writes_delays_the_recovery() {
        assert_eq!(wrong(&period(120..125, 120..170, 120..181)), [vec![], vec![180]]);
        assert_eq!(wrong(&period(120..145, 120..125, 120..154)), [vec![], vec![153]]);
    }

    #[test]
    fn a_slow_response_is_judged_only_if_the_state_lasted_until_it_came() {
        let mut period = period(120..140, NEVER, 131..140);
        assert_eq!(wrong(&period), [vec![130], vec![]]);
        period.samples[30].responded_us = 139 * SECOND_US;
        assert_eq!(wrong(&period), [[0_u64; 0]; 2]);
    }

    #[test]
    fn the_time_before_the_first_sample_is_no_outage() {
        assert_eq!(wrong(&period(100..114, NEVER, NEVER)), [vec![110, 111], vec![]]);
    }

    #[test]
    fn a_run_whose_outage_was_too_short_to_judge_does_not_count() {
        assert_eq!(period(120..140, 120..140, NEVER).judge().missing(1), [""; 0]);
        assert_eq!(
            period(120..130, 100..200, NEVER).judge().missing(1),
            [
                "too few to count: verdicts in an outage: 0 of 1",
                "too few to count: verdicts after a recovery: 0 of 1"
            ]
        );
    }

    #[test]
    fn the_report_counts_each_kind_and_gives_times_and_findings() {
        let period = period(120..140, 120..140, 133..152);
        let mut problems = Vec::new();
        let report = period.report(&period.judge(), &mut problems);
        let counts = [
            "wrong verdicts, healthy after 10 s of outage: 3 of 8",
            "wrong verdicts, not healthy 10 s after recovery: 2 of 56",
        ];
        assert_eq!(problems, counts);
        assert_eq!(
            Vec::from_iter(report.lines().skip(1).map(str::trim)),
            [
                counts[0],
                "3 from 30 s to 32 s, first at c-1",
                counts[1],
                "2 from 50 s to 51 s, first at c-1",
                "problem no_leader: why"
            ]
        );
    }
}
