//! Describes the saves that a take-over of the built-in store would lose.

use crate::common::format::{clean, count, duration, key, time};
use crate::common::{Cell, table};
use holdfast_api::files::{FilesInfo, FilesState, SaveKind};
use holdfast_api::files_copies::{KeyRollback, TakeOverPlan};
use std::collections::HashMap;

pub(crate) fn is_possible(plan: &TakeOverPlan) -> bool {
    plan.too_few_copies || plan.rollback_count > 0
}

/// Formats the possible losses, or returns `None` if there are none. `records` adds details about the keys.
pub(crate) fn text(plan: &TakeOverPlan, records: &[FilesInfo]) -> Option<String> {
    if !is_possible(plan) {
        return None;
    }
    let records: HashMap<_, _> = records.iter().map(|it| ((&it.namespace, &it.name), it)).collect();
    let mut lines = Vec::new();
    if plan.rollback_count == 0 {
        lines.push(format!("Of {}, none is known to go back.", count(plan.keys, "key")));
    } else {
        lines.push(format!("Of {}, {} will go back:", count(plan.keys, "key"), plan.rollback_count));
        lines.push(table(
            plan.rollbacks.iter().map(|it| row(it, records.get(&(&it.namespace, &it.name)).copied())),
        ));
    }
    if let more @ 1.. = plan.rollback_count.saturating_sub(plan.rollbacks.len() as u64) {
        lines.push(format!("and {more} more"));
    }
    if plan.too_few_copies {
        let unknown = "Too few of the controllers' copies are left, so any key may lack later saves that only the lost \
                       ones knew of.";
        lines.push(unknown.to_owned());
    }
    lines.extend(plan.problems.iter().map(|problem| format!("Not read: {}", clean(problem))));
    Some(lines.join("\n"))
}

fn row(rollback: &KeyRollback, record: Option<&FilesInfo>) -> Vec<Cell> {
    let KeyRollback { namespace, name, lost, save } = rollback;
    let to = save.filter(|save| save.kind != SaveKind::Delete);
    let remark = match record {
        Some(FilesInfo { state: FilesState::Deleted, .. }) if to.is_some() => {
            "its deleted files return".to_owned()
        }
        Some(FilesInfo { state: FilesState::Saving | FilesState::Unsaved, drone: Some(drone), .. }) => {
            format!("unless {drone} still has its files")
        }
        _ => String::new(),
    };
    // The `sequence` in a save's id is its creation time, so the difference is the time span lost.
    let by = to.map(|save| duration(lost.sequence.saturating_sub(save.id.sequence)));
    vec![
        Cell::Left("KEY", key(namespace, name)),
        Cell::Left("FROM", time(lost.sequence)),
        Cell::Left("TO", to.map_or("no files".to_owned(), |save| time(save.id.sequence))),
        Cell::Right("BY", by.unwrap_or("all".to_owned())),
        Cell::Maybe("REMARKS", remark),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{from_value, json};

    #[test]
    fn each_key_that_goes_back_is_listed_with_how_far() {
        let save = json!({"id": "1-4-60000", "kind": "end", "as_of_ms": 60_000, "bytes": 1, "files": 1});
        let rollbacks = json!([
            {"name": "a", "namespace": "", "lost": "1-5-245000", "save": save},
            {"name": "b", "namespace": "n", "lost": "1-6-0"},
        ]);
        let rollbacks = from_value(rollbacks).unwrap();
        let plan = TakeOverPlan { keys: 9, rollback_count: 3, rollbacks, ..TakeOverPlan::default() };
        let deleted = from_value(json!({"name": "a", "namespace": "", "store": "s", "state": "deleted"}));
        let expected = "Of 9 keys, 3 will go back:\n\
            KEY  FROM                  TO                       BY  REMARKS\n\
            a    1970-01-01T00:04:05Z  1970-01-01T00:01:00Z  3m 5s  its deleted files return\n\
            n/b  1970-01-01T00:00:00Z  no files                all\n\
            and 1 more";
        assert_eq!(text(&plan, &[deleted.unwrap()]).unwrap(), expected);
        assert_eq!(text(&TakeOverPlan::default(), &[]), None);
    }
}
