//! Judges the controllers' replicas of the built-in store.

use super::join_first_few;
use holdfast_api::files_copies::FilesStatus;
use holdfast_api::health::{Finding, FindingKind as Kind, Health};
use holdfast_copies::shortfall;
use std::collections::BTreeSet;

/// Reports incomplete replicas and lost saves. Names the affected keys only if `may_see_keys`.
pub fn judge(status: &FilesStatus, may_see_keys: bool) -> Health {
    let voters = status.controllers.iter().filter(|copy| copy.voter).count();
    let copies = format!("{} {}", status.copies, if status.copies == 1 { "copy" } else { "copies" });
    let mut problems = Vec::new();
    // Check only voters. A learner that lacks saves cannot be promoted, which `MemberProblem` reports.
    for copy in status.controllers.iter().filter(|copy| copy.voter && !copy.complete) {
        let is_failing = copy.problem.is_some() || copy.damaged_objects > 0;
        let kind = if is_failing { Kind::FilesCopyFailing } else { Kind::FilesCopyBehind };
        let message = format!(
            "saved files may have only {copies} of {voters}, because of controller {}: {}",
            copy.member,
            shortfall(copy)
        );
        let mut finding = Finding::of(kind, message)
            .with_advice("see `holdfast files status`, and stop no other controller");
        finding.member = Some(copy.member);
        problems.push(finding);
    }
    if let Some(count) = status.controllers.iter().map(|copy| copy.lost_keys).max().filter(|count| *count > 0)
    {
        let names: BTreeSet<&String> = status.controllers.iter().flat_map(|copy| &copy.lost).collect();
        let names = if may_see_keys {
            format!(" ({})", join_first_few(names.into_iter().cloned(), ", "))
        } else {
            String::new()
        };
        let keys = if count == 1 { "key" } else { "keys" };
        let message = format!("no controller has all of the last save of {count} {keys}{names}");
        let advice = "a drone that still has a key's files saves them again; otherwise see `holdfast files history` for an earlier save";
        problems.push(Finding::of(Kind::FilesSavesLost, message).with_advice(advice));
    }
    let note = problems.is_empty().then(|| Finding::of(Kind::FilesCopies, format!("each save has {copies}")));
    Health::new(problems, Vec::from_iter(note))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::files_copies::CopyStatus;

    #[test]
    fn a_voter_that_lacks_saves_is_a_problem_and_a_learner_is_not() {
        let copy = |member, voter, complete| CopyStatus { member, voter, complete, ..CopyStatus::default() };
        let mut status = FilesStatus {
            in_use: true,
            copies: 1,
            controllers: vec![copy(1, true, true), copy(2, false, false)],
        };
        assert_eq!(
            judge(&status, true),
            Health::new(vec![], vec![Finding::of(Kind::FilesCopies, "each save has 1 copy")])
        );
        status.controllers[1].voter = true;
        let kinds = |status: &FilesStatus| {
            judge(status, true).problems.iter().map(|it| it.kind.clone()).collect::<Vec<_>>()
        };
        assert_eq!(kinds(&status), ["files_copy_behind"]);
        status.controllers[1].problem = Some("it has no --files-dir".into());
        status.controllers[0].lost_keys = 1;
        status.controllers[0].lost = vec!["secret".into()];
        assert_eq!(kinds(&status), ["files_copy_failing", "files_saves_lost"]);
        assert!(judge(&status, true).problems[1].message.contains("secret"));
        assert!(!judge(&status, false).problems[1].message.contains("secret"));
    }
}
