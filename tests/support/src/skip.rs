//! Tests that cannot run on this machine.
//!
//! Rust's test runners cannot skip a test once it has started, so a test that returns early counts as passed. Such a test calls
//! [`skip`], and `tests/report-skips.sh` takes it out of that count.

use crate::target_dir;
use std::fmt::Display;
use std::io::Write;

/// Records that the current test did not run, or not all of it.
///
/// # Panics
///
/// If `CI` is set, where every test must run.
pub fn skip(why: impl Display) {
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let is_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
    assert!(!is_ci, "{test} cannot run here, and CI is set: {why}");
    let line = format!("{test}\t{}\n", why.to_string().replace('\n', " "));
    // Not through a macro, whose output the runner captures.
    let _ = write!(std::io::stderr(), "SKIPPED {line}");
    let list = target_dir().join("skipped-tests");
    let list = std::fs::File::options().create(true).append(true).open(list);
    list.and_then(|mut list| list.write_all(line.as_bytes())).expect("the list of skipped tests");
}

/// True, after a call of [`skip`], unless this process is root.
pub fn lacks_root() -> bool {
    let lacks = !nix::unistd::geteuid().is_root();
    if lacks {
        skip("it needs root");
    }
    lacks
}
