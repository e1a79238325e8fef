//! The one verdict on the cluster's health, which `holdfast cluster status`, the console and the metrics show.
//!
//! ```text
//!   each controller's view ─────────────▶ Members::judge ─┐
//!   replicated state ──▶ Fleet::read ──▶ fleet::judge ────┴─▶ verdict
//! ```
//!
//! All judging is pure. `routes/cluster/health.rs` gathers the views, and caches the verdict on the fleet.

pub mod drone_state;
pub mod facts;
pub mod fleet;
pub mod members;

use holdfast_api::health::{Finding, Health};

/// Most findings of one kind that are listed, and most names in one finding.
const NAMED_MAX: usize = 5;

/// All kinds of problems, the worst first.
pub const PROBLEM_KINDS: [&str; 18] = [
    "no_leader",
    "states_differ",
    "member_problem",
    "member_unreachable",
    "member_lags",
    "state_unreadable",
    "restore_wait",
    "no_drone_ready",
    "drone_silent",
    "drone_failing",
    "files_store_not_owned",
    "files_store_failing",
    "files_home_late",
    "files_unsaved",
    "kept_keys_down",
    "crash_loop",
    "separate_mount_bases",
    "dropped_mount",
];

/// Joins the verdicts on parts of the cluster.
pub fn verdict(parts: impl IntoIterator<Item = Health>) -> Health {
    let (mut problems, mut notes) = (Vec::new(), Vec::new());
    for part in parts {
        problems.extend(part.problems);
        notes.extend(part.notes);
    }
    problems.sort_by_key(|problem| PROBLEM_KINDS.iter().position(|kind| *kind == problem.kind));
    Health::new(problems, notes)
}

/// The verdict on a fleet that could not be judged.
pub fn unreadable(why: impl std::fmt::Display) -> Health {
    let message = format!(
        "drones and kept keys are not checked, because this controller cannot read its state ({why})"
    );
    Health::new(
        vec![Finding::new("state_unreadable", message).with_advice("check its disk and its load")],
        Vec::new(),
    )
}

/// The first few of `all`, and how many are left out.
fn some_of(all: impl IntoIterator<Item = String>, separator: &str) -> String {
    let mut all = all.into_iter();
    let mut named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
    let more = all.count();
    named.extend((more > 0).then(|| format!("and {more} more")));
    named.join(separator)
}
