//! A committed save survives in the built-in store, within small bounds, and each rule is needed. `make
//! test-model` explores larger bounds.

use crate::run;
use holdfast_model::copies::{lineage, restore, scenarios};

/// No run of these tests may need more states.
const STATES: usize = 1_000_000;

#[test]
fn a_committed_save_survives_the_loss_of_a_minority() {
    run(scenarios::quick(), "packs", STATES);
    run(scenarios::quick(), "disks", STATES);
}

#[test]
fn a_collection_keeps_what_the_head_needs() {
    run(scenarios::quick(), "collection", STATES);
}

#[test]
fn a_published_index_is_true() {
    run(scenarios::quick(), "cursor", STATES);
    run(scenarios::quick(), "copies: lost saves", STATES);
}

#[test]
fn saves_survive_changes_of_the_voters() {
    run(scenarios::quick(), "voters", STATES);
}

#[test]
fn a_take_over_finds_every_committed_save() {
    run(scenarios::quick(), "take-over", STATES);
}

#[test]
fn a_restore_takes_the_newest_save_and_needs_each_of_its_rules() {
    run(restore::scenarios(), "", STATES);
}

#[test]
fn a_restore_stays_within_one_history_and_needs_each_of_its_rules() {
    run(lineage::scenarios(), "", STATES);
}

#[test]
fn every_broken_rule_violates_its_property() {
    run(scenarios::variants(), "", STATES);
}
