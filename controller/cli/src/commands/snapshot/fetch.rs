//! `holdfast snapshot fetch`: downloads a backup of the controllers that `holdfast files backup` has stored.

use super::{branches, check, is_standard_stream};
use crate::common::format::{clean, time};
use crate::common::local_files::{parent_dir, partial_file, persist};
use crate::common::stores::{open_external, or_damage};
use crate::common::{CliError, Out, failed, interrupt, progress, usage};
use holdfast_api::lineage::{self, StoreClaim};
use holdfast_backup::{Reader, Summary};
use holdfast_files::{FilesError, Store};
use serde_json::json;
use std::collections::BTreeSet;
use std::path::Path;
use tempfile::NamedTempFile;

pub(super) async fn run(url: &str, at_ms: Option<u64>, target: &Path, out: &Out) -> Result<(), CliError> {
    // Refuse a device or symlink, which the final rename would replace instead of writing to it.
    if is_standard_stream(target) || target.symlink_metadata().is_ok_and(|about| !about.is_file()) {
        return Err(usage!("{} is not a regular file", target.display()));
    }
    let store = open_external(url)?;
    let dir = parent_dir(target);
    let failed = |error| CliError::io(format!("writing {}", target.display()), error);
    let fetch = newest_of_each(&store, at_ms.unwrap_or(u64::MAX), dir, failed, out);
    let mut fetched = interrupt::abort_on(interrupt::signals()?, fetch, "interrupted: no backup was fetched")
        .await?
        .into_iter();
    let partial = fetched.next().ok_or_else(|| {
        failed!(
            "{} has no usable backup of the controllers{}; `holdfast files backup --with-controllers` puts them there",
            store.url(),
            at_ms.map_or_default(|ms| format!(" made by {}", time(ms)))
        )
    })?;
    let summary = check(partial.path())?;
    let earlier = fetched.filter_map(|file| check(file.path()).ok());
    let summaries = Vec::from_iter(std::iter::once(summary.clone()).chain(earlier));
    // Ignore a failure to read the store's ownership claims, which at worst causes a needless warning.
    warn_of_branches(&summaries, &store.claims().await.unwrap_or_default(), out);
    persist(partial, target).map_err(failed)?;
    let text = format!("{}, made at {}", super::saved(target.display(), &summary), time(summary.made_at));
    out.result(&json!({ "file": target.to_string_lossy(), "backup": summary }), &text)
}

fn warn_of_branches(summaries: &[Summary], claims: &[StoreClaim], out: &Out) {
    let tips = lineage::branches(&branches::linked(summaries.iter(), claims));
    if tips.len() > 1 {
        let tips = tips.into_iter().map(|number| &summaries[number]);
        out.note(&branches::text(tips.map(|tip| (tip, format!("the backup of {}", time(tip.made_at))))));
        out.note("warning: this is the backup that was stored last. For another, pass its time as --at");
    }
}

/// Downloads each cluster's newest undamaged backup made by `at_ms` to a temporary file (mode 0600) in `dir`.
/// Returns the files with the most recently stored first.
pub(crate) async fn newest_of_each(
    store: &Store,
    at_ms: u64,
    dir: &Path,
    failed: impl Fn(std::io::Error) -> CliError,
    out: &Out,
) -> Result<Vec<NamedTempFile>, CliError> {
    let mut files = Vec::new();
    let mut clusters = BTreeSet::new();
    let numbers = progress::until("reading the store", store.controller_backups()).await?;
    // Compare whole seconds, because `--at` is usually copied from a printed time.
    for number in numbers.into_iter().filter(|made_at_ms| made_at_ms / 1000 <= at_ms / 1000) {
        let cluster = progress::until("reading the store", cluster_of(store, number)).await?;
        if clusters.contains(&cluster) {
            continue;
        }
        let mut partial = partial_file(dir).map_err(&failed)?;
        let fetched = progress::until("fetching", store.get_controller_backup(number, &mut partial)).await;
        if let Err(why) = or_damage(fetched)? {
            out.note(&format!("the backup of {} is damaged, and is skipped: {}", time(number), clean(&why)));
            continue;
        }
        clusters.insert(cluster);
        files.push(partial);
    }
    Ok(files)
}

/// Returns the cluster id in a stored backup's header, or `None` if the header is unreadable.
async fn cluster_of(store: &Store, number: u64) -> Result<Option<String>, FilesError> {
    let Ok(start) = or_damage(store.controller_backup_start(number).await)? else { return Ok(None) };
    Ok(Reader::open(&start[..]).ok().map(|reader| reader.header().cluster_id.clone()))
}
