//! Chooses which cluster's saves to take from a backup that a diverged cluster has also written to.

use crate::commands::snapshot::{check, fetch};
use crate::common::format::{or_dash, time};
use crate::common::{Cell, CliError, Out, ask_number, table};
use holdfast_api::files::FilesInfo;
use holdfast_api::lineage::{FilesSources, KnownState, StoreClaim};
use holdfast_files::{Backup, Store};

/// Downloads the controller snapshots in `backup`, if they are needed to tell which cluster's saves to copy.
pub(super) async fn states(
    sources: FilesSources<'_>,
    backup: &Store,
    out: &Out,
) -> Result<Vec<KnownState>, CliError> {
    if !sources.copies.is_empty() || sources.shared_claims() == sources.backup {
        return Ok(Vec::new());
    }
    let dir = std::env::temp_dir();
    let failed = |error| CliError::io(format!("writing into {}", dir.display()), error);
    let files = fetch::newest_of_each(backup, u64::MAX, &dir, failed, out).await?;
    Ok(files.iter().filter_map(|file| Some(check(file.path()).ok()?.known_state())).collect())
}

/// Returns the store owners (cluster id, epoch) whose saves to copy: this cluster's ancestors. If a diverged
/// cluster also wrote to the backup, the operator may pick all owners instead, unless `yes` skips the prompt.
pub(super) fn choose<'a>(
    sources: FilesSources<'a>,
    records: &[FilesInfo],
    backup: &Backup,
    yes: bool,
    out: &Out,
) -> Result<&'a [StoreClaim], CliError> {
    let shared = sources.shared_claims();
    if shared == sources.backup {
        return Ok(shared);
    }
    let owner = |claims: &[StoreClaim]| claims.last().map(|(id, _)| id.clone());
    let own = sources.restored_from.map(|from| from.cluster_id.clone()).or(owner(sources.copies));
    let saved_ms = records.iter().filter_map(|record| Some(record.head?.id.sequence)).max();
    let backed_up_ms = backup.generations().last().map(|generation| generation.made_at_ms);
    let row = |number: &str, at_ms: Option<u64>, source: &str, cluster: Option<String>| {
        vec![
            Cell::Right("", number.to_owned()),
            Cell::Left("AS OF", or_dash(at_ms.map(time))),
            Cell::Left("SOURCE", source.to_owned()),
            Cell::Left("CLUSTER", or_dash(cluster)),
        ]
    };
    let rows = [
        row("1", saved_ms, "this cluster's last known save", own),
        row("2", backed_up_ms, "the backup's last run", owner(sources.backup)),
    ];
    out.note(&format!(
        "Another branch, such as a rehearsal, has written to the backup of the files:\n{}",
        table(rows)
    ));
    if !yes && ask_number("Whose files do the keys get?", 2, out)? == 1 {
        return Ok(sources.backup);
    }
    out.note(
        "taking 1. The saves of 2 stay in the backup, where `holdfast files generations URL KEY` lists them. \
         Backups to it fail until you take it back, and `holdfast files backup URL` says how",
    );
    Ok(shared)
}
