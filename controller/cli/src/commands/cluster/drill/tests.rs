//! From observations to the verdict.

use super::evidence::{Evidence, Violation};
use super::held_keys::{HeldKeys, KeyTenure, TRACKED_KEYS_MAX};
use super::verdict::Grade::{self, Failed, Inconclusive, Passed};
use super::verdict::{Criteria, judge};
use holdfast_api::http::{ClusterInfo, KeyInfo};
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
    Criteria { baseline: view(1, 3, 3), pause_ms_max: 1_000, has_chosen_pause: false, is_watch: true }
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

fn held(name: &str, token: u64, ttl_ms: u64) -> KeyInfo {
    let key = json!({"name": name, "namespace": "", "tag": "", "token": token, "allow_renew": true,
        "acquired_at": 0, "expires_at": ttl_ms, "expires_in_ms": ttl_ms, "ttl_ms": ttl_ms});
    from_value(key).unwrap()
}

fn tenure(name: &str, token: u64) -> KeyTenure {
    KeyTenure { token, namespace: String::new(), name: name.to_owned() }
}

/// The limit of `writes` is out of the way.
fn lenient() -> Criteria {
    Criteria { pause_ms_max: u64::MAX, ..watching() }
}

/// A drill that passes, followed by `more` and by the end of a pause that began at 50.
fn paused(pause_ms: u64, more: impl FnOnce(&mut Evidence)) -> Evidence {
    let mut seen = after(more);
    seen.wrote(50 + pause_ms);
    seen
}

fn grade_of_pause(pause_ms: u64, more: impl FnOnce(&mut Evidence)) -> Grade {
    judge(&paused(pause_ms, more), &lenient()).verdict
}

#[test]
fn a_pause_fails_if_a_held_key_may_not_survive_it() {
    for (ttl_ms, safe_ms) in [(200, 100), (6_000, 2_000), (60_000, 28_000)] {
        let list = |seen: &mut Evidence| seen.held_keys.listed(held("k", 1, ttl_ms));
        assert_eq!(grade_of_pause(safe_ms, list), Passed, "{ttl_ms}");
        assert_eq!(grade_of_pause(safe_ms + 1, list), Failed, "{ttl_ms}");
    }
}

#[test]
fn a_key_without_its_own_ttl_has_the_timeline_of_the_cluster() {
    let list = |seen: &mut Evidence| {
        seen.held_keys = HeldKeys::new("renew=34s,soft=40s,hard=50s,expiry=60s".parse().unwrap());
        seen.held_keys.listed(held("k", 1, 60_000));
    };
    assert_eq!([grade_of_pause(4_000, list), grade_of_pause(4_001, list)], [Passed, Failed]);
}

#[test]
fn the_key_with_the_shortest_ttl_is_named_although_its_holder_has_released_it() {
    let seen = paused(6_100, |seen| {
        seen.held_keys.listed(held("cron", 1, 9_000));
        seen.held_keys.listed(held("leader", 2, 6_000));
        seen.freed(6_050, &tenure("leader", 2));
    });
    for is_watch in [true, false] {
        let report = judge(&seen, &Criteria { is_watch, has_chosen_pause: true, ..lenient() });
        assert_eq!((report.verdict, report.worst_checks().as_str()), (Failed, "leases"));
        let json = serde_json::to_string(&report).unwrap();
        assert!(json.contains("key leader with a ttl of 6s was held through a pause of 6000ms"), "{json}");
        assert!(json.contains("raise its ttl to at least 18s"), "{json}");
    }
}

#[test]
fn a_key_counts_only_while_it_is_held_and_may_be_renewed() {
    let released_before = |seen: &mut Evidence| {
        seen.held_keys.listed(held("k", 1, 6_000));
        seen.freed(60, &tenure("k", 1));
    };
    assert_eq!(grade_of_pause(5_000, released_before), Passed);
    let prevented = KeyInfo { allow_renew: false, ..held("k", 1, 6_000) };
    assert_eq!(grade_of_pause(5_000, |seen| seen.held_keys.listed(prevented)), Passed);
    for (acquired_ms, grade) in [(50, Failed), (5_000, Passed)] {
        let acquire = |seen: &mut Evidence| {
            seen.held_keys.acquired(acquired_ms, tenure("k", 1));
            seen.held_keys.read(held("k", 1, 6_000));
        };
        assert_eq!(grade_of_pause(5_000, acquire), grade);
    }
}

#[test]
fn a_key_of_unknown_ttl_makes_a_long_pause_inconclusive_unless_the_operator_allows_it() {
    let changed_hands = |seen: &mut Evidence| {
        seen.held_keys.acquired(50, tenure("k", 1));
        seen.held_keys.read(held("k", 2, 60_000));
    };
    assert_eq!(grade_of_pause(2_000, changed_hands), Passed);
    let seen = paused(2_001, changed_hands);
    assert_eq!(judge(&seen, &lenient()).verdict, Inconclusive);
    assert_eq!(judge(&seen, &Criteria { has_chosen_pause: true, ..lenient() }).verdict, Passed);

    let released_unread = |seen: &mut Evidence| {
        seen.held_keys.acquired(50, tenure("k", 1));
        seen.freed(3_000, &tenure("k", 1));
    };
    assert_eq!(grade_of_pause(3_000, released_unread), Inconclusive);
}

#[test]
fn keys_beyond_the_bound_count_as_of_unknown_ttl() {
    let overflow = |seen: &mut Evidence| {
        let key = held("k", 0, 60_000);
        for token in 1..=TRACKED_KEYS_MAX as u64 {
            seen.held_keys.listed(KeyInfo { token, ..key.clone() });
        }
        seen.held_keys.acquired(50, tenure("more", 1));
        assert_eq!(seen.held_keys.unread_after(0), None);
    };
    assert_eq!([grade_of_pause(2_000, overflow), grade_of_pause(2_001, overflow)], [Passed, Inconclusive]);
}
