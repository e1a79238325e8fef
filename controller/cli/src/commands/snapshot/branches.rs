//! Works out which backups of the controllers descend from which, and shows those that have diverged.

use crate::common::format::time;
use crate::common::{Cell, table};
use holdfast_api::lineage::{KnownState, StoreClaim, link_by_claims};
use holdfast_backup::Summary;

/// Returns `states` in order, linked to their ancestors by `claims`: the clusters that have owned a store.
pub(crate) fn linked<'a>(
    states: impl Iterator<Item = &'a Summary>,
    claims: &[StoreClaim],
) -> Vec<KnownState> {
    let (known, as_of_ms): (Vec<_>, Vec<_>) = states.map(|it| (it.known_state(), it.as_of)).unzip();
    link_by_claims(&known, &as_of_ms, claims)
}

/// Formats a table of diverged states, numbered from 1. Each comes with a description of its source.
pub(crate) fn text<'a>(states: impl Iterator<Item = (&'a Summary, String)>) -> String {
    let rows = states.enumerate().map(|(number, (summary, origin))| {
        let fork =
            summary.restored_from.as_ref().map(|from| format!("{} at {}", from.cluster_id, from.index));
        vec![
            Cell::Right("", (number + 1).to_string()),
            Cell::Left("AS OF", time(summary.as_of)),
            Cell::Left("SOURCE", origin),
            Cell::Left("CLUSTER", summary.cluster_id.clone()),
            Cell::Maybe("RESTORED FROM", fork.unwrap_or_default()),
        ]
    });
    format!(
        "These states have diverged, as after a rehearsal or a rollback. Each may have changes that the \
         others lack:\n{}",
        table(rows)
    )
}
