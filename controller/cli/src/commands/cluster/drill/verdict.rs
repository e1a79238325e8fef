//! Grades a drill's observations. A check is inconclusive, not passed, if the drill never exercised it.

use super::evidence::{Counts, Evidence, TimelineEvent, Violation, responds};
use super::held_keys::KeyAtRisk;
use crate::common::format::{count, duration, key, word};
use crate::common::{Cell, table};
use Grade::{Failed, Inconclusive, Passed};
use holdfast_api::http::ClusterInfo;
use holdfast_api::reach::{ProgramKind, ProgramReach, ReachVerdict};
use serde::Serialize;

/// Limit on the drones and proxies named in the text output. The JSON lists all that did not pass.
const NAMED_PROGRAMS_MAX: usize = 3;

/// The result of a check, ordered from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Grade {
    Passed,
    Inconclusive,
    Failed,
}

pub(super) struct Criteria {
    /// The cluster before the drill.
    pub(super) baseline: ClusterInfo,
    pub(super) pause_ms_max: u64,
    /// Whether the operator gave `--max-pause`. Keys of unknown ttl are then assumed to survive that pause.
    pub(super) has_chosen_pause: bool,
    /// Whether `--watch` was given, so that the operator causes the failure instead of the drill.
    pub(super) is_watch: bool,
}

#[derive(Debug, Serialize)]
struct DrillCheck {
    name: &'static str,
    result: Grade,
    detail: String,
}

#[derive(Debug, Serialize)]
pub(super) struct DrillReport<'a> {
    pub(super) verdict: Grade,
    checks: Vec<DrillCheck>,
    longest_pause_ms: u64,
    #[serde(flatten)]
    counts: Counts,
    programs_at_risk: Vec<&'a ProgramReach>,
    timeline: &'a [TimelineEvent],
}

impl DrillReport<'_> {
    /// Formats the checks and the verdict, without the timeline, which was printed during the drill.
    pub(super) fn text(&self) -> String {
        let shown = |grade| if grade == Passed { word(&grade) } else { word(&grade).to_uppercase() };
        let rows = self.checks.iter().map(|check| {
            vec![
                Cell::Left("CHECK", check.name.to_owned()),
                Cell::Left("RESULT", shown(check.result)),
                Cell::Left("DETAIL", check.detail.clone()),
            ]
        });
        format!("\n{}\n\nverdict: {}", table(rows), shown(self.verdict))
    }

    pub(super) fn worst_checks(&self) -> String {
        let worst = self.checks.iter().filter(|check| check.result == self.verdict);
        Vec::from_iter(worst.map(|check| check.name)).join(", ")
    }
}

pub(super) fn judge<'a>(evidence: &'a Evidence, criteria: &Criteria) -> DrillReport<'a> {
    let checks = [
        ("failover", failover(evidence, criteria)),
        ("writes", writes(evidence, criteria)),
        ("leases", leases(evidence, criteria)),
        ("tokens", tokens(evidence)),
        ("exclusion", exclusion(evidence)),
        ("majority", majority(&criteria.baseline)),
        ("reach", reach(evidence)),
    ]
    .map(|(name, (result, detail))| DrillCheck { name, result, detail });
    DrillReport {
        verdict: checks.iter().map(|check| check.result).max().unwrap_or(Inconclusive),
        checks: checks.into(),
        longest_pause_ms: evidence.longest_pause_ms,
        counts: evidence.counts,
        programs_at_risk: programs_at_risk(evidence),
        timeline: &evidence.timeline,
    }
}

pub(super) fn voters(view: &ClusterInfo) -> impl Iterator<Item = u64> {
    view.members.iter().filter(|member| member.role != "learner").map(|member| member.id)
}

fn violation(evidence: &Evidence, kind: Violation) -> Option<(Grade, String)> {
    let seen = evidence.violations.get(&kind)?;
    Some((Failed, format!("{}{}", seen.first, and_more(seen.count - 1))))
}

fn and_more(more: u64) -> String {
    if more == 0 { String::new() } else { format!(" (and {more} more)") }
}

fn exact_duration(ms: u64) -> String {
    if ms.is_multiple_of(1_000) { duration(ms) } else { format!("{ms}ms") }
}

fn failover(evidence: &Evidence, criteria: &Criteria) -> (Grade, String) {
    if let Some(failed) = violation(evidence, Violation::Handover) {
        return failed;
    }
    if let Some(why) = &evidence.cut_short {
        return (Inconclusive, format!("the drill ended early: {why}"));
    }
    match (evidence.counts.leader_changes, evidence.counts.member_outages) {
        (0, 0) if criteria.is_watch => {
            (Inconclusive, "no controller failed; stop one or cut it off while the drill runs".to_owned())
        }
        (0, _) if !criteria.is_watch => (Inconclusive, "there is no other voter to hand over to".to_owned()),
        (changes, 0) => (Passed, format!("{} of leader", count(changes, "change"))),
        (changes, outages) => (
            Passed,
            format!("{} of leader, {} of a member", count(changes, "change"), count(outages, "outage")),
        ),
    }
}

fn writes(evidence: &Evidence, criteria: &Criteria) -> (Grade, String) {
    let grade = match evidence.counts.writes {
        _ if evidence.longest_pause_ms > criteria.pause_ms_max => Failed,
        _ if evidence.ended_in_pause => {
            return (Inconclusive, "writes had not resumed at the end".to_owned());
        }
        0 | 1 => Inconclusive,
        _ => Passed,
    };
    let limit = exact_duration(criteria.pause_ms_max);
    let writes = count(evidence.counts.writes, "write");
    let pause_ms = evidence.longest_pause_ms;
    (grade, format!("the longest pause in {writes} was {pause_ms}ms; the limit is {limit}"))
}

fn leases(evidence: &Evidence, criteria: &Criteria) -> (Grade, String) {
    let held_keys = &evidence.held_keys;
    if let Some(risk) = &held_keys.at_risk {
        return (Failed, describe_risk(risk));
    }
    let (grade, detail) = observed_losses(evidence, criteria);
    if grade != Passed {
        return (grade, detail);
    }
    let pause_ms = held_keys.unchecked_pause_ms;
    if pause_ms > held_keys.assumed_safe_pause_ms() && !criteria.has_chosen_pause {
        let detail = format!(
            "keys whose ttl the drill has not read were held through a pause of {pause_ms}ms; \
             run it again with --max-pause set to a third of your shortest ttl"
        );
        return (Inconclusive, detail);
    }
    let caveat = if held_keys.is_partial { "; too many keys are held to read every ttl" } else { "" };
    (Passed, detail + caveat)
}

fn describe_risk(risk: &KeyAtRisk) -> String {
    format!(
        "key {} with a ttl of {} was held through a pause of {}ms, but is only sure to survive {}; \
         check its holder, and raise its ttl to at least {}s or shorten the outage",
        key(&risk.tenure.namespace, &risk.tenure.name),
        exact_duration(risk.ttl_ms),
        risk.pause_ms,
        exact_duration(risk.safe_pause_ms),
        // Suggest a ttl of three times the pause, since a key survives a pause of a third of its ttl.
        (risk.pause_ms * 3).max(risk.ttl_ms + 1).div_ceil(1_000),
    )
}

fn observed_losses(evidence: &Evidence, criteria: &Criteria) -> (Grade, String) {
    if let Some(failed) = violation(evidence, Violation::Lapse) {
        return failed;
    }
    match violation(evidence, Violation::ForeignExpiry) {
        Some(failed) if criteria.is_watch => failed,
        _ if evidence.counts.renewals == 0 => (Inconclusive, "no lock was renewed".to_owned()),
        _ if !evidence.is_watch_complete => {
            (Inconclusive, "the drill kept its locks, but did not watch the other keys to the end".to_owned())
        }
        // Another program's key expired. Pass anyway: a leader handover is too brief to be the likely cause.
        Some((_, expired)) => (Passed, format!("the drill kept its locks; not counted: {expired}")),
        None if evidence.counts.keys_of_lost_machines > 0 => {
            let keys = count(evidence.counts.keys_of_lost_machines, "key");
            (Passed, format!("the drill kept its locks; only {keys} of a machine that was down expired"))
        }
        None => (Passed, "the drill kept its locks, and no other key expired".to_owned()),
    }
}

fn tokens(evidence: &Evidence) -> (Grade, String) {
    violation(evidence, Violation::StaleToken).unwrap_or_else(|| match evidence.compared_tokens {
        0 => (Inconclusive, "no lock was acquired twice".to_owned()),
        _ => (Passed, format!("tokens only grew in {}", count(evidence.counts.acquisitions, "acquisition"))),
    })
}

fn exclusion(evidence: &Evidence) -> (Grade, String) {
    violation(evidence, Violation::Overlap).unwrap_or_else(|| match evidence.counts.refusals {
        0 => (Inconclusive, "no request met a held lock".to_owned()),
        times => {
            (Passed, format!("no two holders overlapped; a held lock was refused {}", count(times, "time")))
        }
    })
}

fn majority(view: &ClusterInfo) -> (Grade, String) {
    let all = voters(view).count();
    let responding = voters(view).filter(|id| responds(view, *id)).count();
    let needed = all / 2 + 1;
    let found = format!("{responding} of {all} voters responded at the start, and a majority is {needed}");
    if all < 3 {
        let voters = count(all as u64, "voter");
        (Failed, format!("a cluster of {voters} stops when a controller fails; run at least three"))
    } else if responding > needed {
        (Passed, found)
    } else {
        (Failed, format!("{found}, so the next failure stops the cluster"))
    }
}

/// Returns the drones and proxies not seen to reach every voter, with the definite failures first.
fn programs_at_risk(evidence: &Evidence) -> Vec<&ProgramReach> {
    let programs = evidence.reach.iter().flat_map(|reach| &reach.programs);
    let mut at_risk = Vec::from_iter(programs.filter(|program| program.verdict != ReachVerdict::All));
    at_risk.sort_by_key(|program| program.verdict != ReachVerdict::Partial);
    at_risk
}

fn reach(evidence: &Evidence) -> (Grade, String) {
    let Some(reach) = &evidence.reach else {
        return (Inconclusive, "drones and proxies were not checked; see the timeline".to_owned());
    };
    let at_risk = programs_at_risk(evidence);
    if let Some(worst) = at_risk.first() {
        let named = Vec::from_iter(at_risk.iter().take(NAMED_PROGRAMS_MAX).map(|program| {
            let detail = program.detail.as_deref().unwrap_or("it was not seen to reach every voter");
            format!("{} {}: {detail}", program.kind, program.name)
        }));
        let grade = if worst.verdict == ReachVerdict::Partial { Failed } else { Inconclusive };
        return (grade, named.join("; ") + &and_more((at_risk.len() - named.len()) as u64));
    }
    if let Some(id) = reach.unasked.first() {
        let detail = format!("member {id} is down or too old, so its drones and proxies were not checked");
        return (Inconclusive, detail);
    }
    let drones = reach.programs.iter().filter(|program| program.kind == ProgramKind::Drone).count();
    let proxies = match reach.programs.len() - drones {
        0 if drones == 0 => return (Passed, "no drone or proxy is connected".to_owned()),
        1 => "1 proxy".to_owned(),
        proxies => format!("{proxies} proxies"),
    };
    (Passed, format!("{} and {proxies} reach every voter", count(drones as u64, "drone")))
}
