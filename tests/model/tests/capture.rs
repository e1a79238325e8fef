//! A capture without a stop has the files of one instant.

use holdfast_model::{capture, check};

#[test]
fn a_capture_without_a_stop_is_of_one_instant_and_needs_each_rule() {
    for scenario in capture::scenarios() {
        let outcome = check(scenario.model.clone(), 1, 5_000_000);
        println!("{}: {outcome}", scenario.name);
        assert!(scenario.accepts(&outcome));
        assert!(scenario.violates.is_some() || (outcome.complete && outcome.unreached.is_empty()));
    }
}
