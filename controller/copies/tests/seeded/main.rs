//! The real store under seeded faults: several controllers on one thread and a paused clock, with real
//! directories and the real state machine. The seed decides when each message and disk operation happens.
//!
//! ```text
//!   scenario ─┬─▶ clients ──▶ controller: the store ──▶ network, log, its directory
//!             ├─▶ faults, take_over                                        ▲
//!             └─▶ oracle: compares the reference's bytes with ─────────────┘
//! ```
//!
//! `HOLDFAST_SEED=7` replays one seed and prints its trace. `HOLDFAST_SEED=0..500` runs a range.

#![allow(
    clippy::expect_used,
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a test may panic, and what it prints is read by people"
)]

mod busy;
mod cases;
mod clients;
mod controller;
mod directories;
mod faults;
mod log;
mod network;
mod oracle;
mod reference;
mod regressions;
mod sabotage;
mod scenario;
mod small_saves;
mod take_over;
mod world;

use oracle::{Check, Sabotage};
use std::cell::Cell;
use std::ops::Range;
use std::sync::{Arc, Once};
use world::World;
use xxhash_rust::xxh3::xxh3_64;

thread_local! {
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

/// The store turns the panic of a task into an error, which would pass for the effect of a fault.
fn record_panics() {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            HAS_PANICKED.set(true);
            print(panic);
        }));
    });
}

/// Returns the first violation, and the trace up to it.
fn run(
    seed: u64,
    sabotage: Option<Sabotage>,
    scenario: impl AsyncFnOnce(&Arc<World>),
) -> (Option<(Check, String)>, String) {
    record_panics();
    let root = directories::scratch();
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    tokio::task::LocalSet::new().block_on(&runtime, async {
        let world = World::new(seed, sabotage, root.path());
        world.failed.run_until_cancelled(Box::pin(scenario(&world))).await;
        world.note("end");
        // The controllers refer to the world.
        world.running.lock().clear();
        assert!(!HAS_PANICKED.get(), "a task has panicked with HOLDFAST_SEED={seed}");
        (
            world.violation.get().cloned(),
            world.trace.lock().join("\n").replace(root.path().to_str().unwrap(), ""),
        )
    })
}

/// Runs a scenario that chooses its own faults.
fn directed(scenario: impl AsyncFnOnce(&Arc<World>)) {
    let (violation, trace) = run(0, None, scenario);
    assert_eq!(violation, None, "after:\n{trace}");
}

fn chosen_seeds() -> Option<Range<u64>> {
    let text = std::env::var("HOLDFAST_SEED").ok()?;
    let number = |text: &str| text.parse::<u64>().expect("HOLDFAST_SEED must be like 7 or 0..500");
    Some(match text.split_once("..") {
        Some((first, end)) => number(first)..number(end),
        None => number(&text)..number(&text) + 1,
    })
}

fn check_seeds(default: Range<u64>) {
    let seeds = chosen_seeds().unwrap_or(default);
    let mut failed = Vec::new();
    for seed in seeds.clone() {
        print!("HOLDFAST_SEED={seed}: ");
        let (violation, trace) = run(seed, None, scenario::run);
        // Two runs of a seed must print the same hash.
        println!("trace {:016x}, violation: {violation:?}", xxh3_64(trace.as_bytes()));
        if violation.is_some() || seeds.end - seeds.start == 1 {
            println!("{trace}");
        }
        failed.extend(violation.map(|_| seed));
    }
    assert!(failed.is_empty(), "the seeds {failed:?} have failed; HOLDFAST_SEED replays one");
}

#[test]
fn a_few_seeds_keep_the_invariants() {
    check_seeds(0..5);
}

#[test]
#[ignore = "takes about 20 minutes"]
fn many_seeds_keep_the_invariants() {
    check_seeds(0..500);
}
