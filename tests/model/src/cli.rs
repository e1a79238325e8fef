//! Explores the model and prints a table: `make test-model`.
//!
//! This is in the library so that the program and the tests share one compiled checker for each model.

#![allow(
    clippy::print_stdout,
    reason = "a table for people; a full or closed output ends it, which does no harm"
)]

use std::fmt::Debug;
use std::process::ExitCode;

use crate::scenarios::{self, Scenario};
use crate::{Explored, Holdfast, Limits, Outcome, capture, check, copies, files, leases, levels, successors};
use clap::Parser;
use comfy_table::Table;

/// Explores the models of the membership, the leases, keys' files and the built-in store. Without bounds of
/// its own: all scenarios.
#[derive(Parser)]
struct Options {
    /// Only scenarios whose name contains this.
    #[arg(long, default_value = "")]
    only: String,
    /// Stops a scenario after so many states in total [default: 10 million, and 40 million for the leases].
    #[arg(long)]
    states: Option<usize>,
    /// Threads per scenario of the protocol. Broken rules are explored by one, which finds a shortest
    /// counterexample.
    #[arg(long, default_value_t = 2)]
    threads: usize,
    /// Prints the steps of each counterexample.
    #[arg(long)]
    steps: bool,
    /// Explores one cluster of so many members instead of the scenarios, with the bounds that follow.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=5))]
    members: Option<u8>,
    /// Waiting processes that can be added.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=2))]
    spare: u8,
    /// Disks that are lost.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=4))]
    lost_disks: u8,
    /// The highest term.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=9))]
    terms: u8,
    /// The longest log.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..=20))]
    log: u8,
    /// Acquisitions.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(0..=6))]
    acquires: u8,
    /// Membership changes.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u8).range(0..=9))]
    changes: u8,
    /// Checks in each state that a majority of good disks serves in the end.
    #[arg(long)]
    recovery: bool,
    /// Explores the leases with so many changes of the leader instead of the scenarios. Also takes --lost-disks.
    #[arg(long, conflicts_with = "members")]
    leader_changes: Option<u8>,
    /// Restarts of drones.
    #[arg(long, default_value_t = 0, requires = "leader_changes")]
    restarts: u8,
    /// Messages that stay in flight at a time.
    #[arg(long, default_value_t = 0, requires = "leader_changes")]
    in_flight: usize,
}

/// Runs the scenarios that the command line selects.
pub fn run() -> ExitCode {
    let options = Options::parse();
    let mut table = Table::new();
    table.set_header(["scenario", "unique states", "in total", "depth", "seconds", "result", "steps"]);
    let (name, violates) = ("given bounds", None);
    let as_expected = if let Some(members) = options.members {
        let model = Holdfast::new(given(&options, members));
        explore(vec![Scenario { name, model, violates }], &options, &mut table)
    } else if let Some(leader_changes) = options.leader_changes {
        let Options { restarts, in_flight, .. } = options;
        let lost_disks = options.lost_disks.min(leader_changes);
        let limits =
            leases::Limits { leader_changes, lost_disks, restarts, in_flight, ..leases::Limits::calm() };
        let model = leases::Leases::new(limits, &[]);
        explore(vec![Scenario { name, model, violates }], &options, &mut table)
    } else {
        explore(scenarios::all(), &options, &mut table)
            & explore(leases::scenarios::all(), &options, &mut table)
            & explore(leases::rounds::scenarios::protocol(true), &options, &mut table)
            & explore(files::scenarios::all(), &options, &mut table)
            & explore(capture::scenarios(), &options, &mut table)
            & explore(copies::scenarios::all(), &options, &mut table)
            & explore(copies::restore::scenarios(), &options, &mut table)
            & explore(copies::lineage::scenarios(), &options, &mut table)
            & explore(levels::scenarios(), &options, &mut table)
            & explore(successors::scenarios(), &options, &mut table)
    };
    println!("{table}");
    if as_expected { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Runs the selected scenarios, and returns whether each found what it must.
fn explore<M: Explored + Clone>(scenarios: Vec<Scenario<M>>, options: &Options, table: &mut Table) -> bool
where
    M::Action: Debug,
{
    let mut as_expected = true;
    for scenario in scenarios.into_iter().filter(|scenario| scenario.name.contains(&options.only)) {
        let threads = if scenario.violates.is_some() { 1 } else { options.threads };
        let outcome = check(scenario.model.clone(), threads, options.states.unwrap_or(M::STATES_MAX));
        as_expected &= scenario.accepts(&outcome);
        println!("{}: {}", scenario.name, outcome.summary());
        if options.steps || !scenario.accepts(&outcome) {
            println!("{outcome}");
        }
        table.add_row(row(&scenario, &outcome));
    }
    as_expected
}

/// The bounds that the command line gives.
fn given(options: &Options, members: u8) -> Limits {
    Limits {
        slots: members + options.spare,
        terms: options.terms,
        log: options.log,
        acquires: options.acquires,
        lost: options.lost_disks,
        changes: options.changes,
        adds: options.spare > 0 && options.changes > 0,
        removes: options.changes > 0,
        recovery: options.recovery,
        symmetry: true,
        ..Limits::formed(members)
    }
}

fn row<M, S>(scenario: &Scenario<M>, outcome: &Outcome<S>) -> [String; 7] {
    let length = outcome.counterexamples.iter().map(|(_, steps)| steps.len()).min();
    [
        scenario.name.to_string(),
        outcome.unique.to_string(),
        outcome.total.to_string(),
        outcome.depth.to_string(),
        format!("{:.1}", outcome.took.as_secs_f64()),
        outcome.result().to_string(),
        length.map_or_else(String::new, |length| length.to_string()),
    ]
}
