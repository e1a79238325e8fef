//! The models within their small bounds.

#![allow(clippy::print_stdout, reason = "what a test prints is read by people")]
#![allow(clippy::unwrap_used, reason = "a test that panics has found something")]

mod capture;
mod copies;
mod files;
mod leases;
mod protocol;
mod reductions;
mod rounds;
mod successors;
mod variants;

use holdfast_model::scenarios::Scenario;
use holdfast_model::{Explored, check};

/// Runs the scenarios whose names contain `part`, and prints what each explored.
fn run<M: Explored + Clone>(mut all: Vec<Scenario<M>>, part: &str, states_max: usize) {
    all.retain(|scenario| scenario.name.contains(part));
    assert!(!all.is_empty());
    for scenario in all {
        let outcome = check(scenario.model.clone(), 1, states_max);
        println!("{}: {outcome}", scenario.name);
        assert!(scenario.accepts(&outcome));
        assert!(scenario.violates.is_some() || (outcome.complete && outcome.unreached.is_empty()));
    }
}
