//! Short runs of `make torture`, with a few faults of a random schedule.

use crate::cli::said;
use holdfast_tests::harness::{binary, command, skip, target_tmp};

/// Exit code of the program where it cannot make hosts.
const SKIPPED: i32 = 77;

/// The run itself fails if a key had two holders, an answer cannot be explained, a kept key stayed down, an acknowledged write
/// was lost, or something did not recover. It needs no container engine.
#[test]
fn a_minute_of_faults_leaves_every_answer_explained() {
    run_a_minute(&["--without", "engine_restart"]);
}

#[test]
fn a_minute_of_faults_leaves_every_answer_explained_with_isolated_backends() {
    run_a_minute(&["--without", "engine_restart", "--isolate-backends"]);
}

/// Each kind of fault of the controllers' copies is made at least once.
#[test]
fn the_built_in_store_keeps_every_write_through_a_minute_of_faults() {
    run_a_minute(&["--focus", "files", "--built-in-store"]);
}

/// All disks fill up, and then the peer certificates go bad.
#[test]
fn the_verdict_follows_the_clients_through_a_minute_of_faults() {
    run_a_minute(&["--focus", "health"]);
}

#[test]
fn the_verdict_of_a_key_store_follows_its_locks_through_a_minute_of_faults() {
    run_a_minute(&["--focus", "locks"]);
}

fn run_a_minute(flags: &[&str]) {
    let dir = tempfile::Builder::new().prefix("torture-").tempdir_in(target_tmp()).unwrap();
    let mut torture = command(&binary("torture"), None);
    let output = torture.args(flags).args(["--minutes", "1", "--dir"]).arg(dir.path()).output().unwrap();
    let said = said(&output);
    if output.status.code() == Some(SKIPPED) {
        return skip(said.trim_start_matches("SKIPPED: "));
    }
    if !output.status.success() {
        panic!("{said}\nkept: {}", dir.keep().display());
    }
    println!("{said}");
}
