//! The verdict on the cluster's health, for `holdfast cluster status`, the console and the metrics.
//!
//! ```text
//!   each controller's view ─────────────▶ Members::judge ─┐
//!   the last write ────────────────────▶ writes::failure ─┤
//!   the replicas of files ──────────────▶ copies::judge ──┤
//!   reports of backups ─────────────────▶ backups::judge ─┤
//!   machines' reports ──────────────────▶ Survey::judge ──┤
//!   proxies' reports ───────────────────▶ visits::judge ──┤
//!   followers' measurements ────────────▶ clocks::judge ──┤
//!   certificates ──────────────────▶ certificates::judge ─┤
//!   replicated state ──▶ Fleet::read ──▶ fleet::judge ────┴─▶ verdict
//! ```
//!
//! All judging is pure. `routes/cluster/health.rs` gathers the views, and caches the verdict on the fleet.

pub mod backups;
pub mod certificates;
pub mod clocks;
pub mod copies;
pub mod drone_state;
pub mod facts;
pub mod fleet;
pub mod key_status;
pub mod key_store;
pub mod lock_ends;
pub mod machines;
pub mod members;
pub mod visits;
pub mod writes;

use holdfast_api::health::{Finding, FindingKind as Kind, Health};

/// Maximum findings listed per kind, and maximum names per finding.
const NAMED_MAX: usize = 5;

/// All kinds of problems, the worst first.
pub const PROBLEM_KINDS: [Kind; 34] = [
    Kind::Superseded,
    Kind::OtherCluster,
    Kind::NoLeader,
    Kind::WritesFailing,
    Kind::StatesDiffer,
    Kind::MemberProblem,
    Kind::MemberUnreachable,
    Kind::MemberLags,
    Kind::ControllerClockWrong,
    Kind::StateUnreadable,
    Kind::RestoreWait,
    Kind::NoDroneReady,
    Kind::MachineProblem,
    Kind::DroneSilent,
    Kind::DroneFailing,
    Kind::DroneUnreachable,
    Kind::VisitsFailing,
    Kind::ProxyProblem,
    Kind::CertificateFailing,
    Kind::ProxiesDiffer,
    Kind::DroneShortOfDisk,
    Kind::FilesSavesLost,
    Kind::FilesCopyFailing,
    Kind::FilesCopyBehind,
    Kind::FilesStoreNotOwned,
    Kind::FilesStoreFailing,
    Kind::FilesHomeLate,
    Kind::FilesUnsaved,
    Kind::KeptKeysDown,
    Kind::CrashLoop,
    Kind::BackupFailed,
    Kind::BackupOverdue,
    Kind::SeparateMountBases,
    Kind::DroppedMount,
];

/// Merges the verdicts on parts of the cluster, with the worst problems first.
pub fn verdict(parts: impl IntoIterator<Item = Health>) -> Health {
    let mut problems = Vec::new();
    let mut notes = Vec::new();
    for part in parts {
        problems.extend(part.problems);
        notes.extend(part.notes);
    }
    // If a cluster restored from a backup has replaced this one, hide most other problems, since they would
    // advise removing machines.
    if problems.iter().any(|problem| problem.known_kind() == Some(Kind::Superseded)) {
        problems.retain(|problem| {
            matches!(problem.known_kind(), Some(Kind::Superseded | Kind::OtherCluster | Kind::NoLeader))
        });
    }
    problems.sort_by_cached_key(|problem| {
        PROBLEM_KINDS.iter().position(|kind| Some(*kind) == problem.known_kind())
    });
    Health::new(problems, notes)
}

pub fn unreadable(why: impl std::fmt::Display) -> Health {
    let message =
        format!("only the controllers are checked, because this controller cannot read its state ({why})");
    Health::new(
        vec![Finding::of(Kind::StateUnreadable, message).with_advice("check its disk and its load")],
        Vec::new(),
    )
}

/// Joins the first [`NAMED_MAX`] items of `all`, followed by "and N more".
fn join_first_few(all: impl IntoIterator<Item = String>, separator: &str) -> String {
    let mut all = all.into_iter();
    let mut named: Vec<String> = all.by_ref().take(NAMED_MAX).collect();
    let more = all.count();
    named.extend((more > 0).then(|| format!("and {more} more")));
    named.join(separator)
}

/// Groups findings by kind, and replaces all but the first few of each kind by a count.
fn first_of_each_kind(mut all: Vec<Finding>) -> Vec<Finding> {
    all.sort_by(|one, other| one.kind.cmp(&other.kind));
    let mut shown = Vec::new();
    for group in all.chunk_by(|one, other| one.kind == other.kind) {
        shown.extend(group.iter().take(NAMED_MAX).cloned());
        let more = |next: &Finding| {
            Finding::new(&next.kind, format!("and {} more of this kind", group.len() - NAMED_MAX))
        };
        shown.extend(group.get(NAMED_MAX).map(more));
    }
    shown
}
