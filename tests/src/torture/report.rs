//! What a run has seen: the judgement of its history, and a table of its faults.

use super::clients::is_held_unseen;
use super::faults::Made;
use super::schedule::{Bars, Fault};
use super::site::EXPIRY_MS;
use crate::checker::history::{Action, Operation};
use crate::checker::linearizable::{Rules, by_key, check_key};
use std::fmt::Write;
use std::path::Path;
use std::{fs, io};

/// Problems that are shown.
const SHOWN_MAX: usize = 20;
/// A panic, and a change of files that a drone's watches have missed. The drone's metric of those would not
/// outlast its restarts.
const ALARMING: [&str; 2] = ["panicked at", "was missed"];

/// The judgement of a history.
#[derive(Debug, Default)]
pub struct Judged {
    /// Keys.
    pub keys: usize,
    /// Leases that ended by their time.
    pub expiries: usize,
    /// Keys that got another holder.
    pub takeovers: usize,
    /// Histories that no correct key can have.
    pub problems: Vec<String>,
}

/// What holds for the keys of simulated drones.
pub fn sim_rules() -> Rules {
    Rules { expiry_ms: Some(EXPIRY_MS) }
}

/// Judges the history of every key.
pub fn judge(operations: &[Operation]) -> Judged {
    let mut judged = Judged::default();
    for (key, history) in by_key(operations.to_vec()) {
        judged.keys += 1;
        let is_unseen = is_held_unseen(&key);
        let rules = if is_unseen { Rules { expiry_ms: None } } else { sim_rules() };
        match check_key(&history, rules) {
            Ok(events) => {
                judged.takeovers += events.takeovers as usize;
                // Ends that no one saw may be releases.
                judged.expiries += if is_unseen { 0 } else { events.expiries as usize };
            }
            Err(error) => judged.problems.push(format!("{key}: {error}")),
        }
    }
    judged
}

/// The lines in the programs' logs that have one of [`ALARMING`].
pub(super) fn alarming_lines(dir: &Path) -> io::Result<Vec<String>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "log") {
            let log = fs::read(&path)?;
            let log = String::from_utf8_lossy(&log);
            let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
            found.extend(
                log.lines()
                    .filter(|line| ALARMING.iter().any(|words| line.contains(words)))
                    .map(|line| format!("{name}: {line}")),
            );
        }
    }
    Ok(found)
}

/// The end of a report.
pub(super) fn list_problems(problems: &[String]) -> String {
    let shown: Vec<_> = problems.iter().take(SHOWN_MAX).map(|problem| format!("- {problem}\n")).collect();
    format!("{} problems\n{}", problems.len(), shown.concat())
}

/// Everything that a report is made of.
pub(super) struct RunRecord<'a> {
    pub(super) operations: &'a [Operation],
    pub(super) made: &'a [Made],
    pub(super) began_us: u64,
    pub(super) ended_us: u64,
    /// At the process table.
    pub(super) looks: u64,
}

/// Whether it is an acknowledged write.
pub(super) fn is_write(operation: &Operation) -> bool {
    operation.ended_us.is_some()
        && match &operation.action {
            Action::Connect { offered, holder } => {
                holder.as_ref().is_some_and(|holder| holder.backend == *offered)
            }
            Action::Renew { is_renewed, .. } => *is_renewed,
            Action::Release { .. } => true,
            Action::Read { .. } | Action::Spawn { .. } => false,
        }
}

/// The longest time between two of these moments, from `from` to `to`.
fn longest_pause_us(moments: &[u64], from: u64, to: u64) -> u64 {
    let first = moments.partition_point(|moment| *moment <= from);
    let within = moments[first..].iter().copied().take_while(|moment| *moment < to);
    let mut last = from;
    let mut longest = 0;
    for moment in within.chain([to]) {
        longest = longest.max(moment - last);
        last = moment;
    }
    longest
}

/// Median and worst, in seconds.
fn spread(mut times_us: Vec<u64>) -> String {
    times_us.sort_unstable();
    let seconds = |us: u64| format!("{}.{:02}", us / 1_000_000, us / 10_000 % 100);
    match times_us.last() {
        Some(worst) => format!("{:>7} {:>7}", seconds(times_us[times_us.len() / 2]), seconds(*worst)),
        None => format!("{:>7} {:>7}", "–", "–"),
    }
}

impl RunRecord<'_> {
    fn answered(&self) -> usize {
        let is_request = |operation: &&Operation| !matches!(operation.action, Action::Spawn { .. });
        self.operations.iter().filter(is_request).filter(|operation| operation.ended_us.is_some()).count()
    }

    /// What this run has seen too little of.
    pub(super) fn missing(&self, judged: &Judged, bars: Bars, without: &[Fault]) -> Vec<String> {
        let count =
            |fault| self.made.iter().filter(|made| made.fault == fault && made.problem.is_none()).count();
        let faults = Fault::ALL.into_iter().filter(|fault| !without.contains(fault));
        let faults = faults.map(|fault| (fault.label(), count(fault), bars.faults_of(fault)));
        let others = [
            ("answered requests", self.answered(), bars.operations),
            ("expiries", judged.expiries, bars.expiries),
            ("take-overs", judged.takeovers, bars.takeovers),
        ];
        let too_few = faults.chain(others).filter(|(_, seen, least)| seen < least);
        too_few.map(|(what, seen, least)| format!("too few to count: {what}: {seen} of {least}")).collect()
    }

    /// The report for people.
    pub(super) fn report(&self, judged: &Judged, of_keys: &str, problems: &[String]) -> String {
        let mut writes: Vec<u64> = self
            .operations
            .iter()
            .filter(|operation| is_write(operation))
            .filter_map(|one| one.ended_us)
            .collect();
        writes.sort_unstable();
        let mut text = String::new();
        let mut line = |line: std::fmt::Arguments<'_>| {
            // Writing into a string cannot fail.
            let _ = writeln!(text, "{line}");
        };
        line(format_args!("{:22} {:>5}  {:^15}  {:^15}", "", "", "no write for, s", "recovered in, s"));
        line(format_args!(
            "{:22} {:>5}  {:>7} {:>7}  {:>7} {:>7}",
            "fault", "count", "median", "worst", "median", "worst"
        ));
        for fault in Fault::ALL {
            let made: Vec<&Made> = self.made.iter().filter(|made| made.fault == fault).collect();
            let pauses = made.iter().map(|made| longest_pause_us(&writes, made.began_us, made.recovered_us));
            let recoveries = made.iter().map(|made| made.recovered_us - made.healed_us);
            let pauses = spread(pauses.collect());
            let recoveries = spread(recoveries.collect());
            line(format_args!("{:22} {:>5}  {pauses}  {recoveries}", fault.label(), made.len()));
        }
        let unknown = self.operations.iter().filter(|operation| operation.ended_us.is_none()).count();
        line(format_args!(
            "\n{} answered requests ({} acknowledged writes, {unknown} unknown outcomes) for {} keys in {} s; {} expiries, \
             {} take-overs; {} looks at the process table",
            self.answered(),
            writes.len(),
            judged.keys,
            (self.ended_us - self.began_us) / 1_000_000,
            judged.expiries,
            judged.takeovers,
            self.looks,
        ));
        line(format_args!("{of_keys}"));
        text + &list_problems(problems)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_pause_includes_both_ends() {
        assert_eq!(longest_pause_us(&[], 5, 25), 20);
        assert_eq!(longest_pause_us(&[1, 8, 10, 30], 5, 25), 15);
        assert_eq!(longest_pause_us(&[20, 24], 5, 25), 15);
        assert_eq!(
            spread(vec![1_500_000, 20_000, 3_000_000]).split_whitespace().collect::<Vec<_>>(),
            ["1.50", "3.00"]
        );
    }
}
