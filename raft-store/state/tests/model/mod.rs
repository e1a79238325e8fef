//! The state machine against a model: drones on skewed clocks, a network that loses, reorders and repeats, leaders that
//! come and go. After every step the numbered invariants of the design are checked.
//!
//! ```text
//!   Op ─▶ Sim ── messages ──▶ Replica (the real apply, the real cluster clock)
//!          │  ◀── actions, deadlines ──┘        │
//!          ▼                                    ▼
//!     SimDrones (what really runs)        Model (what must be held)
//!          └──────────▶ invariants ◀────────────┘
//! ```

mod alarms;
mod delivery;
mod drone;
mod invariants;
mod ops;
mod sim;
mod templates;
mod tenant_templates;
mod tenants;
mod versions;

use ops::{Faults, Op, Stats};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use sim::{CEILING_MS, LEASE, Sim};

/// The shortest ttl, the formed expiry, and others below and above the ceiling.
fn ttl_ms() -> impl Strategy<Value = u64> {
    prop_oneof![2 => Just(6_000), 1 => Just(LEASE.expiry_ms), 5 => 6_000..CEILING_MS + 30_000]
}

fn op() -> impl Strategy<Value = Op> {
    prop_oneof![
        6 => (0..KEYS, 0..2u8, 0..DRONES, 0..DRONES, prop::option::weighted(0.4, ttl_ms()))
            .prop_map(|(key, tag, first, second, ttl_ms)| Op::Connect { key, tag, first, second, ttl_ms }),
        4 => (0..DRONES).prop_map(Op::Heartbeat),
        4 => (0..DRONES).prop_map(Op::Renew),
        3 => (0..DRONES).prop_map(Op::ReadActions),
        6 => any::<prop::sample::Index>().prop_map(Op::Deliver),
        2 => any::<prop::sample::Index>().prop_map(Op::Repeat),
        2 => any::<prop::sample::Index>().prop_map(Op::Lose),
        6 => Just(Op::Settle),
        3 => (1..25_000u64).prop_map(Op::Advance),
        5 => (0..KEYS, -2..4i64).prop_map(|(key, offset_ms)| Op::AdvanceToExpiry { key, offset_ms }),
        3 => (0..DRONES, -40_000_000..40_000_000i64)
            .prop_map(|(drone, wall_ms)| Op::Restart { drone, wall_ms }),
        1 => (0..DRONES, -40_000_000..40_000_000i64)
            .prop_map(|(drone, wall_ms)| Op::OtherMachine { drone, wall_ms }),
        1 => (0..DRONES, -40_000_000..40_000_000i64)
            .prop_map(|(drone, wall_ms)| Op::MoveDisk { drone, wall_ms }),
        2 => (0..DRONES).prop_map(Op::OldMachineSpeaks),
        1 => (0..KEYS).prop_map(|key| Op::SecondSending { key }),
        1 => (0..DRONES).prop_map(Op::Crash),
        1 => (0..DRONES).prop_map(Op::MachineDies),
        2 => (0..DRONES, any::<bool>()).prop_map(|(drone, moved)| Op::Reconnect { drone, moved }),
        1 => (0..DRONES).prop_map(Op::ReportAgain),
        1 => (0..DRONES).prop_map(Op::BackendExits),
        3 => (0..KEYS, any::<bool>()).prop_map(|(key, hard)| Op::Terminate { key, hard }),
        1 => (0..KEYS, any::<bool>()).prop_map(|(key, allow)| Op::AllowRenew { key, allow }),
        2 => Just(Op::ProposeSweep),
        2 => Just(Op::EnforceTimeLimits),
        1 => (0..DRONES, prop::option::of(0..30_000u64), prop::bool::weighted(0.7))
            .prop_map(|(drone, deadline_ms, undo)| Op::Drain { drone, deadline_ms, undo }),
        1 => (0..KEYS).prop_map(Op::Revoke),
        2 => (prop_oneof![0..6_000u64, 0..90_000u64], 950..=1050u64, 0..1_000_000_000u64).prop_map(
            |(outage_ms, rate_permille, boot_ms)| Op::LeaderChange { outage_ms, rate_permille, boot_ms }
        ),
    ]
}

fn op_with_templates() -> impl Strategy<Value = Op> {
    prop_oneof![2 => op(), 1 => templates::op().prop_map(Op::Template)]
}

fn op_with_versions() -> impl Strategy<Value = Op> {
    prop_oneof![4 => op_with_templates(), 1 => versions::op().prop_map(Op::Version)]
}

const KEYS: usize = 3;
/// The last one is a Plane drone.
const DRONES: usize = 3;

fn run(ops: &[Op], faults: Faults) -> Result<Stats, String> {
    let begins_at_level_1 = ops.iter().any(|op| matches!(op, Op::RaiseLevel));
    let mut sim = Sim::new(DRONES, begins_at_level_1, faults);
    for (step, op) in ops.iter().enumerate() {
        sim.step(op)
            .and_then(|()| invariants::all(&mut sim))
            .map_err(|broken| format!("step {step}, {op:?}: {broken}"))?;
    }
    Ok(sim.stats)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 1500, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn the_invariants_hold_whatever_happens(ops in prop_oneof![vec(op(), 1..120), vec(op_with_templates(), 1..120), vec(op_with_versions(), 1..120)]) {
        if let Err(broken) = run(&ops, Faults::none()) {
            return Err(TestCaseError::fail(broken));
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    /// Keys, pages and drones of level 1 are still in the state of a raised cluster.
    #[test]
    fn the_invariants_hold_across_a_raise(before in vec(op(), 1..60), after in vec(op_with_versions(), 1..60)) {
        if let Err(broken) = run(&[before, vec![Op::RaiseLevel], after].concat(), Faults::none()) {
            return Err(TestCaseError::fail(broken));
        }
    }
}

/// Runs of the same operations each time: what happened in those that kept the invariants, and what broke in the others.
fn fixed_runs(count: usize, op: impl Strategy<Value = Op>, faults: Faults) -> (Stats, Vec<String>) {
    let mut runner = TestRunner::deterministic();
    let mut total = Stats::default();
    let mut broken = Vec::new();
    for _ in 0..count {
        let ops = vec(&op, 60..120).new_tree(&mut runner).unwrap().current();
        match run(&ops, faults) {
            Ok(stats) => total.add(stats),
            Err(what) => broken.push(what),
        }
    }
    (total, broken)
}

/// The runs would prove nothing if these things did not happen.
#[test]
fn the_runs_reach_what_matters() {
    let (stats, broken) = fixed_runs(2_000, op(), Faults::none());
    assert!(broken.is_empty(), "{broken:?}");
    println!("{stats:?}");
    for (what, count) in [
        ("acquired", stats.acquired),
        ("found", stats.found),
        ("leaving", stats.leaving),
        ("tag mismatches", stats.tag_mismatch),
        ("taken over after expiry", stats.taken_over),
        ("released by report", stats.released),
        ("swept", stats.swept),
        ("renewed", stats.renewed),
        ("renewals refused", stats.renewals_refused),
        ("started", stats.started),
        ("spawns refused as late", stats.late_spawns),
        ("ended at the hard deadline", stats.killed_at_deadline),
        ("started under a key that had another backend", stats.successors),
        ("adopted", stats.adopted),
        ("lists that took effect", stats.listed),
        ("spawns handed to another session", stats.sent_again),
        ("backends left by a list", stats.leaving_by_list),
        ("ended because they were listed and not held", stats.ended_as_listed),
        ("ends that were asked for again", stats.asked_again),
        ("reports of living backends answered by an end", stats.ended_as_reported),
        ("reports of older sessions that changed nothing", stats.old_reports),
        ("terminated reports of another disk that freed nothing", stats.foreign_ends),
        ("terminated reports of Plane drones that freed nothing", stats.kept_for_second),
        ("second processes of Plane drones", stats.started_again),
        ("asked to end by a limit or a drain", stats.ended_by_time),
        ("keys of lost drones that were freed", stats.freed_as_lost),
        ("registrations of lost incarnations that were refused", stats.refused_as_lost),
        ("sessions that were resumed", stats.resumed),
        ("renewed with a shorter ttl", stats.renewed_shorter),
        ("renewed with a longer ttl", stats.renewed_longer),
    ] {
        assert!(count >= 20, "only {count} times: {what} ({stats:?})");
    }
    // It needs two renewed keys of different ttls on one drone, which is rare here. `own_leases.rs` tests it directly.
    assert!(stats.pages_filed_earlier > 0, "no page was indexed again for an earlier expiry ({stats:?})");
}

#[test]
fn the_runs_with_templates_reach_what_matters() {
    let (stats, broken) = fixed_runs(650, op_with_templates(), Faults::none());
    assert!(broken.is_empty(), "{broken:?}");
    for (what, count) in [
        ("started by the leader", stats.started_by_leader),
        ("started by a key URL", stats.started_by_url),
        ("kept keys taken over before a sweep", stats.kept_taken_over),
        ("connects without a template refused for a kept key", stats.refused_as_kept),
        ("refused for a backend of another template", stats.other_template),
        ("spawns with egress that were due", stats.due_with_egress),
        ("refused as suspended", stats.suspended),
        ("refused for a void key URL", stats.void_urls),
    ] {
        assert!(count >= 20, "only {count} times: {what} ({stats:?})");
    }
}

#[test]
fn the_runs_with_versions_reach_what_matters() {
    let (stats, broken) = fixed_runs(400, op_with_versions(), Faults::none());
    assert!(broken.is_empty(), "{broken:?}");
    for (what, count) in [
        ("started on trial", stats.started_on_trial),
        ("trials withdrawn", stats.withdrawn),
        ("rolled back", stats.rolled_back),
    ] {
        assert!(count >= 20, "only {count} times: {what} ({stats:?})");
    }
}

#[test]
fn drones_that_do_not_kill_at_the_deadline_are_caught() {
    let (_, broken) = fixed_runs(400, op(), Faults { ignore_deadlines: true, ..Faults::none() });
    assert!(broken.iter().any(|what| what.contains("invariant 1")), "{broken:?}");
}

#[test]
fn clocks_outside_the_tolerance_are_caught() {
    let (_, broken) = fixed_runs(400, op(), Faults { drone_rate_permille: Some(850), ..Faults::none() });
    assert!(broken.iter().any(|what| what.contains("invariant 1")), "{broken:?}");
}

#[test]
fn a_cluster_clock_that_runs_ahead_is_caught() {
    let (_, broken) = fixed_runs(100, op(), Faults { leader_rate_permille: Some(1300), ..Faults::none() });
    assert!(broken.iter().any(|what| what.contains("invariant 3")), "{broken:?}");
}
