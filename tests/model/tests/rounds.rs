//! Rounds renew the keys that they grant and no others, within small bounds.

use holdfast_model::check;
use holdfast_model::leases::rounds::scenarios;

fn holds(name: &str) {
    let scenario = scenarios::protocol(false).into_iter().find(|scenario| scenario.name == name).unwrap();
    let outcome = check(scenario.model, 1, 1_000_000);
    println!("{name}: {outcome}");
    assert!(outcome.counterexamples.is_empty());
    assert!(outcome.complete);
    assert!(outcome.unreached.is_empty());
}

#[test]
fn a_round_renews_exactly_the_keys_that_are_granted() {
    holds("rounds: two keys");
}

#[test]
fn a_round_goes_on_without_a_key_whose_renewal_is_prevented() {
    holds("rounds: prevented");
}

#[test]
fn a_round_goes_on_without_a_backend_that_leaves_or_ends() {
    holds("rounds: leaving, ended, lost");
}

#[test]
fn a_round_goes_on_without_a_lock_whose_renewal_is_prevented() {
    holds("lock rounds: prevented");
}

#[test]
fn a_late_round_does_not_renew_the_next_holder_of_a_lock() {
    holds("lock rounds: acquired again");
}

#[test]
fn a_lock_of_a_round_can_be_renewed_alone_or_under_another_id() {
    holds("lock rounds: alone, other id");
}
