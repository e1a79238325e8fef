//! From observations to the verdict.

use super::evidence::{Evidence, Violation};
use super::verdict::Grade::{self, Failed, Inconclusive, Passed};
use super::verdict::{Criteria, judge};
use holdfast_api::http::ClusterInfo;
use holdfast_api::reach::Reach;
use serde_json::{from_value, json};

/// Members `1..=voters` vote, and `1..=responding` respond.
fn view(term: u64, voters: u64, responding: u64) -> ClusterInfo {
    let members = (1..=voters).map(|id| json!({"id": id, "peer_addr": "p:1", "role": "follower"}));
    let trips = (1..=responding).map(|id| json!({"member": id, "ms": 1.0}));
    let view = json!({"leader": 1, "term": term, "cluster_time": 1, "checksum": {"index": 1, "value": "0"},
        "members": Vec::from_iter(members), "round_trips": Vec::from_iter(trips)});
    from_value(view).unwrap()
}

fn reach(verdicts: &[&str], unasked: &[u64]) -> Option<Reach> {
    let programs = verdicts.iter().map(|verdict| {
        json!({"kind": "proxy", "cluster": "c", "name": verdict, "controller": 1, "verdict": verdict,
            "missing": [], "probes": []})
    });
    Some(from_value(json!({"programs": Vec::from_iter(programs), "unasked": unasked})).unwrap())
}

fn watching() -> Criteria {
    Criteria { baseline: view(1, 3, 3), pause_ms_max: 1_000, is_watch: true }
}

/// Nothing fails. After the last write, at 50, token 8 holds `k` until 500.
fn uneventful() -> Evidence {
    let mut seen = Evidence::default();
    seen.saw_cluster(0, &view(1, 3, 3));
    seen.acquired(10, "k", 7, 500);
    seen.refused(20, "k");
    seen.renewed(30);
    seen.holds_until("k", 7, 50);
    seen.acquired(50, "k", 8, 500);
    seen.reach = reach(&["all"], &[]);
    seen.is_watch_complete = true;
    seen
}

/// A drill that passes, followed by `more`.
fn after(more: impl FnOnce(&mut Evidence)) -> Evidence {
    let mut seen = uneventful();
    seen.saw_cluster(50, &view(2, 3, 3));
    more(&mut seen);
    seen
}

#[track_caller]
fn assert_verdict(seen: &Evidence, grade: Grade, checks: &str) {
    let report = judge(seen, &watching());
    assert_eq!((report.verdict, report.worst_checks().as_str()), (grade, checks), "{}", report.text());
}

#[track_caller]
fn assert_passes(seen: &Evidence) {
    assert_verdict(seen, Passed, "failover, writes, leases, tokens, exclusion, majority, reach");
}

#[test]
fn nothing_passes_without_evidence() {
    assert_verdict(&Evidence::default(), Inconclusive, "failover, writes, leases, tokens, exclusion, reach");
    assert_verdict(&after(|seen| seen.is_watch_complete = false), Inconclusive, "leases");
    assert_verdict(&after(|seen| seen.finish(60, Some("why".to_owned()))), Inconclusive, "failover");
}

#[test]
fn only_a_failure_during_the_drill_counts_as_a_failover() {
    let mut seen = uneventful();
    seen.saw_cluster(60, &view(0, 3, 2));
    assert_verdict(&seen, Inconclusive, "failover");
    seen.saw_cluster(70, &view(1, 3, 2));
    assert_passes(&seen);
    seen.violated(80, Violation::Handover, String::new());
    assert_verdict(&seen, Failed, "failover");

    let mut degraded = Evidence::default();
    degraded.saw_cluster(0, &view(1, 5, 4));
    degraded.saw_cluster(10, &view(1, 5, 4));
    assert_eq!((degraded.counts.leader_changes, degraded.counts.member_outages), (0, 0));
}

#[test]
fn holders_overlap_until_the_last_hard_deadline() {
    assert_verdict(&after(|seen| seen.acquired(499, "k", 9, 900)), Failed, "exclusion");
    assert_passes(&after(|seen| seen.acquired(500, "k", 9, 900)));
    assert_passes(&after(|seen| seen.acquired(499, "other", 9, 900)));
    let mut renewed = after(|seen| seen.holds_until("k", 8, 700));
    renewed.acquired(600, "k", 9, 900);
    assert_verdict(&renewed, Failed, "exclusion");
}

#[test]
fn a_token_must_grow_unless_its_response_came_after_its_deadline() {
    for token in [6, 8] {
        assert_verdict(&after(|seen| seen.acquired(600, "k", token, 900)), Failed, "tokens");
    }
    assert_passes(&after(|seen| seen.acquired(60, "k", 6, 5)));
}

#[test]
fn a_long_pause_fails_even_if_writes_never_resume() {
    assert_passes(&after(|seen| seen.wrote(1_050)));
    assert_verdict(&after(|seen| seen.wrote(1_051)), Failed, "writes");
    assert_verdict(&after(|seen| seen.finish(1_051, None)), Failed, "writes");
    assert_verdict(&after(|seen| seen.finish(900, Some("why".to_owned()))), Inconclusive, "failover, writes");
}

#[test]
fn an_own_lapse_always_fails_and_that_of_another_key_while_watching() {
    for (kind, with_handovers) in [(Violation::Lapse, Failed), (Violation::ForeignExpiry, Passed)] {
        let seen = after(|seen| seen.violated(60, kind, "nightly is gone".to_owned()));
        assert_verdict(&seen, Failed, "leases");
        let report = judge(&seen, &Criteria { is_watch: false, ..watching() });
        assert_eq!(report.verdict, with_handovers);
        assert!(report.text().contains("nightly is gone"));
    }
}

#[test]
fn the_cluster_must_have_a_voter_to_spare() {
    let seen = after(|_| ());
    let verdict = |baseline| judge(&seen, &Criteria { baseline, ..watching() }).verdict;
    let mut with_learner = view(1, 3, 3);
    with_learner.members[2].role = "learner".to_owned();
    let fragile = [view(1, 1, 1), view(1, 2, 2), view(1, 3, 2), view(1, 4, 3), with_learner];
    assert_eq!(fragile.map(verdict), [Failed; 5]);
    assert_eq!([view(1, 3, 3), view(1, 5, 4)].map(verdict), [Passed; 2]);
}

#[test]
fn every_program_must_be_seen_to_reach_every_voter() {
    for unproven in [None, reach(&["all", "unknown"], &[]), reach(&["indirect"], &[]), reach(&["all"], &[2])]
    {
        assert_verdict(&after(|seen| seen.reach = unproven), Inconclusive, "reach");
    }
    let seen = after(|seen| seen.reach = reach(&["unknown", "unknown", "unknown", "partial"], &[2]));
    assert_verdict(&seen, Failed, "reach");
    let text = judge(&seen, &watching()).text();
    assert!(text.contains("proxy partial") && text.contains("(and 1 more)"), "{text}");
}

#[test]
fn a_full_timeline_hides_no_violation() {
    let mut seen = after(|seen| (0..2_000).for_each(|number| seen.note(60, number.to_string())));
    seen.acquired(70, "k", 9, 900);
    assert_eq!(seen.timeline.len(), 1_000);
    assert_verdict(&seen, Failed, "exclusion");
}

#[test]
fn a_key_may_expire_only_with_its_machine() {
    assert_passes(&after(|seen| seen.expired(60, "k", Some("one".to_owned()))));
    assert_verdict(&after(|seen| seen.expired(60, "k", None)), Failed, "leases");
}
