//! A committed save survives in the built-in store, within small bounds, and each rule is needed. `make
//! test-model` explores larger bounds.

use holdfast_model::copies::{restore, scenarios};
use holdfast_model::scenarios::Scenario;
use holdfast_model::{Explored, check};

/// No run of these tests may need more states.
const STATES: usize = 1_000_000;

/// Runs the scenarios whose names contain `part`, and prints what each explored.
fn run<M: Explored + Clone>(mut all: Vec<Scenario<M>>, part: &str) {
    all.retain(|scenario| scenario.name.contains(part));
    assert!(!all.is_empty());
    for scenario in all {
        let outcome = check(scenario.model.clone(), 1, STATES);
        println!("{}: {outcome}", scenario.name);
        assert!(scenario.accepts(&outcome));
        assert!(scenario.violates.is_some() || (outcome.complete && outcome.unreached.is_empty()));
    }
}

#[test]
fn a_committed_save_survives_the_loss_of_a_minority() {
    run(scenarios::quick(), "packs");
    run(scenarios::quick(), "disks");
}

#[test]
fn a_collection_keeps_what_the_head_needs() {
    run(scenarios::quick(), "collection");
}

#[test]
fn a_published_index_is_true() {
    run(scenarios::quick(), "cursor");
    run(scenarios::quick(), "copies: lost saves");
}

#[test]
fn saves_survive_changes_of_the_voters() {
    run(scenarios::quick(), "voters");
}

#[test]
fn a_take_over_finds_every_committed_save() {
    run(scenarios::quick(), "take-over");
}

#[test]
fn a_restore_takes_the_newest_save_and_needs_each_of_its_rules() {
    run(restore::scenarios(), "");
}

#[test]
fn every_broken_rule_violates_its_property() {
    run(scenarios::variants(), "");
}
