//! Progress during faults: each lasting fault is held on a cluster of its own, and judged before anything is healed.

use super::report::alarming_lines;
use crate::hosts::{LastingFault, Trial};
use futures::FutureExt;
use std::panic::AssertUnwindSafe;
use std::path::Path;
use std::time::Duration;
use std::{fs, io};
use tokio::time::sleep_until;

/// Longest time without an acknowledged write, from the beginning of a fault on.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// Most changes of leader that one fault may cost.
const LEADER_CHANGES_MAX: usize = 2;
/// A shorter fault would be over before a backend without renewals has ended.
const LASTS_MIN: Duration = Duration::from_secs(15);
/// A run is given another round of all faults as soon as each can still last this long.
const LASTS_IN_ROUNDS: Duration = Duration::from_secs(60);

/// The lasting faults of a run.
#[derive(Debug, Clone, Default)]
pub struct LastingPlan {
    /// Each with its number of voters.
    trials: Vec<(LastingFault, usize)>,
    lasts: Duration,
}

impl LastingPlan {
    /// Fills half of a run with rounds of all faults, or nothing if the run is too short for one round. The number of voters
    /// rotates with fault, round and seed.
    pub fn within(minutes: f64, seed: u64) -> Self {
        let kinds = LastingFault::ALL.len();
        let for_each_kind = Duration::try_from_secs_f64(minutes * 30.0 / kinds as f64).unwrap_or_default();
        if for_each_kind < LASTS_MIN {
            return Self::default();
        }
        let rounds = (for_each_kind.div_duration_f64(LASTS_IN_ROUNDS) as u32).max(1);
        let round = |round: u32| {
            LastingFault::ALL.into_iter().enumerate().map(move |(at, fault)| {
                let turn = at + round as usize + (seed % 6) as usize;
                (fault, fault.voters()[turn % fault.voters().len()])
            })
        };
        Self { trials: (0..rounds).flat_map(round).collect(), lasts: for_each_kind / rounds }
    }

    /// Each of these faults with each of these numbers of voters that suits it.
    pub fn chosen(faults: &[LastingFault], voters: &[usize], lasts: Duration) -> Result<Self, String> {
        let pairs = faults.iter().flat_map(|fault| voters.iter().map(|voters| (*fault, *voters)));
        let trials: Vec<_> = pairs.filter(|(fault, voters)| fault.voters().contains(voters)).collect();
        if trials.is_empty() {
            return Err(format!("none of these faults is made with {voters:?} voters"));
        }
        if lasts < LASTS_MIN {
            return Err(format!(
                "a fault must last at least {LASTS_MIN:?} to outlast a lease, got {lasts:?}"
            ));
        }
        Ok(Self { trials, lasts })
    }

    /// How long all faults last together.
    pub(super) fn minutes(&self) -> f64 {
        self.lasts.as_secs_f64() * self.trials.len() as f64 / 60.0
    }
}

/// What was seen while one fault lasted. Times count from its beginning.
#[derive(Debug)]
struct Progress {
    lasted: Duration,
    /// When writes were acknowledged, in order.
    acknowledged: Vec<Duration>,
    leader_changes: usize,
    backend_runs: bool,
}

impl Progress {
    fn longest_pause(&self) -> Duration {
        let moments = || self.acknowledged.iter().copied();
        let pauses = [Duration::ZERO].into_iter().chain(moments()).zip(moments().chain([self.lasted]));
        pauses.map(|(from, to)| to.saturating_sub(from)).max().unwrap_or_default()
    }

    fn problems(&self) -> Vec<String> {
        let pause = self.longest_pause();
        let checks = [
            (pause > PAUSE_MAX, format!("no write for {pause:.1?}")),
            (self.leader_changes > LEADER_CHANGES_MAX, format!("{} changes of leader", self.leader_changes)),
            (!self.backend_runs, "the backend has ended".to_owned()),
        ];
        checks.into_iter().filter_map(|(is_wrong, problem)| is_wrong.then_some(problem)).collect()
    }

    /// Its cells in the report.
    fn cells(&self) -> String {
        let first =
            self.acknowledged.first().map_or("never".to_owned(), |at| format!("{:.2}", at.as_secs_f64()));
        format!("{first:>13} {:>16.2} {:>14}", self.longest_pause().as_secs_f64(), self.leader_changes)
    }
}

/// Holds one fault, and keeps the logs in `logs`.
async fn hold(
    fault: LastingFault,
    voters: usize,
    lasts: Duration,
    logs: &Path,
) -> io::Result<(Progress, Vec<String>)> {
    let trial = Trial::begin(fault, voters).await;
    sleep_until(trial.began + lasts).await;
    let progress = Progress {
        lasted: trial.began.elapsed(),
        acknowledged: trial.acknowledged_since(trial.began),
        backend_runs: trial.backend_runs(),
        leader_changes: trial.leader_changes().await.len(),
    };
    let mut problems = progress.problems();
    problems.extend(trial.hosts.checker.problems());
    if fault == LastingFault::Joint && !trial.has_inherited_joint() {
        problems.push("no new leader has completed the joint membership".to_owned());
    }
    fs::create_dir_all(logs)?;
    for host in trial.hosts.members.iter().chain(&trial.hosts.drones) {
        fs::write(logs.join(format!("{}.log", host.process.label)), host.process.log())?;
    }
    problems.extend(alarming_lines(logs)?);
    Ok((progress, problems))
}

/// Holds the faults one after the other. Returns the report and whether all is well.
pub(super) async fn run(plan: &LastingPlan, dir: &Path) -> io::Result<(String, bool)> {
    if plan.trials.is_empty() {
        return Ok((String::new(), true));
    }
    let title = format!("lasting fault ({} s)", plan.lasts.as_secs());
    let mut report = format!("{title:22} voters next write, s longest pause, s leader changes  problems\n");
    print!("{report}");
    let mut is_well = true;
    for (number, (fault, voters)) in (1..).zip(&plan.trials) {
        let logs = dir.join(format!("lasting-{number}-{fault}"));
        // The harness panics if a cluster does not form, and prints the logs. The other faults are still worth making.
        let (cells, problems) =
            match AssertUnwindSafe(hold(*fault, *voters, plan.lasts, &logs)).catch_unwind().await {
                Ok(held) => held.map(|(progress, problems)| (progress.cells(), problems))?,
                Err(_) => (String::new(), vec!["the trial has panicked".to_owned()]),
            };
        is_well &= problems.is_empty();
        let row = format!("{fault:22} {voters:>6} {cells:45}  {}", problems.join("; "));
        println!("{}", row.trim_end());
        report += &format!("{}\n", row.trim_end());
    }
    Ok((report + "\n", is_well))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pause_counts_at_the_beginning_in_the_middle_and_at_the_end() {
        let problems = |seconds: &[u64], leader_changes, backend_runs| {
            let acknowledged = seconds.iter().copied().map(Duration::from_secs).collect();
            Progress { lasted: Duration::from_secs(9), acknowledged, leader_changes, backend_runs }.problems()
        };
        assert_eq!(problems(&[3, 6], 2, true), Vec::<String>::new());
        for seconds in [[4, 6], [2, 6], [3, 5]] {
            assert_eq!(problems(&seconds, 0, true), ["no write for 4.0s"]);
        }
        assert_eq!(
            problems(&[], 3, false),
            ["no write for 9.0s", "3 changes of leader", "the backend has ended"]
        );
    }

    #[test]
    fn twenty_minutes_hold_each_fault_once_and_two_hours_twice() {
        let kinds = LastingFault::ALL.len();
        for (minutes, trials, seconds) in
            [(1.0, 0, 0), (20.0, kinds, 600 / kinds), (120.0, 2 * kinds, 1_800 / kinds)]
        {
            let plan = LastingPlan::within(minutes, 7);
            assert_eq!((plan.trials.len(), plan.lasts.as_secs()), (trials, seconds as u64));
        }
    }
}
