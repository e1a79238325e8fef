//! No key has two running backends, within small bounds, and each rule of the leases is needed. `make
//! test-model` explores larger bounds.

use std::fmt::Debug;

use holdfast_model::leases::{Leases, Limits, Violation, scenarios};
use holdfast_model::scenarios::Scenario;
use holdfast_model::{Explored, check, levels};

/// No run of these tests may need more states.
const STATES: usize = 20_000_000;

/// Runs a scenario by name, prints what it explored, and compares the property that it violates.
fn run<M: Explored + Clone>(mut all: Vec<Scenario<M>>, name: &str, violated: Option<&str>)
where
    M::Action: Debug,
{
    all.retain(|scenario| scenario.name == name);
    let scenario = all.pop().unwrap();
    let outcome = check(scenario.model.clone(), 1, STATES);
    println!("{name}: {outcome}");
    assert!(scenario.accepts(&outcome));
    assert_eq!(outcome.counterexamples.first().map(|(property, _)| *property), violated);
    if violated.is_none() {
        assert!(outcome.complete, "more than {STATES} states");
        assert!(outcome.unreached.is_empty());
    }
}

fn holds(name: &str) {
    run(scenarios::protocol(false), name, None);
}

fn finds(name: &str, violation: Violation) {
    run(scenarios::variants(), name, Some(violation.property()));
}

#[test]
fn no_key_has_two_backends_over_a_leader_change_and_a_lost_disk() {
    holds("leases: leader change");
}

#[test]
fn no_key_has_two_backends_over_a_restart() {
    holds("leases: restart");
}

#[test]
fn no_key_has_two_backends_over_a_new_session() {
    holds("leases: reconnect");
}

#[test]
fn a_drone_resumes_only_if_its_list_would_miss_nothing() {
    holds("leases: resume");
    finds("leases: resumes with any digest", Violation::ListSkipped);
}

#[test]
fn no_key_has_two_backends_if_a_drone_name_moves_to_another_machine() {
    holds("leases: another machine");
}

#[test]
fn no_key_has_two_backends_with_a_ttl_below_the_formed_expiry() {
    holds("leases: shorter ttl");
}

#[test]
fn no_key_has_two_backends_with_a_longer_ttl_over_a_restart() {
    holds("leases: longer ttl, restart");
}

#[test]
fn no_key_has_two_backends_with_a_longer_ttl_over_two_restores() {
    holds("leases: longer ttl, 2 restores");
}

#[test]
fn a_renewal_with_the_sessions_lease_gives_two_backends() {
    finds("leases: renewal with the formed lease", Violation::TwoRunning);
}

#[test]
fn a_quarantine_of_the_formed_expiry_gives_two_backends() {
    finds("leases: quarantine of the formed expiry", Violation::TwoRunning);
}

/// The first restore lowers the ceiling, and the second follows during its quarantine.
#[test]
fn a_restore_that_forgets_the_wait_in_its_backup_gives_two_backends() {
    finds("leases: wait in the backup forgotten", Violation::TwoRunning);
}

#[test]
fn expiry_by_the_new_leaders_wall_clock_gives_two_backends() {
    finds("leases: expiry by wall clock", Violation::TwoRunning);
    finds("leases: early expiry", Violation::EarlyExpiry);
}

#[test]
fn a_clock_that_jumps_at_a_leader_change_gives_two_backends() {
    finds("leases: clock jumps", Violation::TwoRunning);
}

#[test]
fn a_renewal_without_a_token_check_extends_the_key_of_another() {
    finds("leases: renewal without token", Violation::Resurrected);
}

#[test]
fn a_lease_that_counts_from_the_answer_gives_two_backends() {
    finds("leases: counts from the answer", Violation::TwoRunning);
}

#[test]
fn a_spawn_that_is_sent_again_with_old_deadlines_gives_two_backends() {
    finds("leases: spawn with old deadlines", Violation::TwoRunning);
}

#[test]
fn a_spawn_that_is_sent_again_to_another_disk_gives_two_backends() {
    finds("leases: spawn to another disk", Violation::TwoRunning);
}

#[test]
fn a_list_that_frees_keys_gives_two_backends() {
    finds("leases: list frees keys", Violation::TwoRunning);
}

#[test]
fn a_report_of_an_old_session_gives_two_backends() {
    finds("leases: report of an old session", Violation::TwoRunning);
}

/// A drone refuses a spawn, is restarted, and starts it. Then its first registration arrives again, and the refusal after it.
#[test]
fn a_registration_that_is_proposed_twice_gives_two_backends() {
    finds("leases: registers twice", Violation::TwoRunning);
}

#[test]
fn an_answer_before_the_commit_is_lost_and_gives_two_backends() {
    finds("leases: answers uncommitted", Violation::AcknowledgedLost);
    finds("leases: answers uncommitted, two running", Violation::TwoRunning);
}

#[test]
fn the_level_is_never_raised_above_what_a_voter_knows() {
    run(levels::scenarios(), "levels: raise", None);
    run(levels::scenarios(), "levels: raise without a look at the members", Some(levels::KNOWN));
}

/// The lease of the runs has no margin: a drone's clock that is a thousandth slower than allowed is enough.
#[test]
fn a_clock_outside_the_tolerance_gives_two_backends() {
    let limits = Limits { drone_rates_permille: [949; 2], ..Limits::calm() };
    let outcome = check(Leases::new(limits, &[]).watching(Violation::TwoRunning), 1, STATES);
    assert_eq!(outcome.counterexamples[0].0, Violation::TwoRunning.property());
}
