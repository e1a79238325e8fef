//! The small bounds. They are tests of the library so that `make test-planted` can run them with planted bugs.

use std::collections::HashMap;

use super::*;
use crate::check;
use crate::leases::tests::Random;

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

/// The digest loses nothing: times, log indexes and serials may differ between equal states.
#[test]
fn equal_states_have_equal_successors() {
    let mut random = Random(88_172_645_463_325_252);
    let mut compared = 0;
    for scenario in scenarios::protocol(true) {
        let (model, mut first_seen) = (scenario.model, HashMap::new());
        for _ in 0..100 {
            let mut state = model.init_states().remove(0);
            for _ in 0..20 {
                let mut steps = Vec::new();
                model.actions(&state, &mut steps);
                let step = steps[random.below(steps.len() as u64) as usize];
                let other = first_seen.entry(state.digest).or_insert_with(|| state.clone());
                compared += usize::from(other.store.now_ms != state.store.now_ms);
                let next = model.step(&state, step);
                assert_eq!(next, model.step(other, step), "{step:?} after {state:?} and {other:?}");
                state = next.unwrap_or(state);
            }
        }
    }
    assert!(compared > 500, "{compared}");
}
