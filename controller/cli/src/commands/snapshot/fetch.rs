//! `holdfast snapshot fetch`: gets a backup of the controllers out of the target of `holdfast files backup`.

use super::{check, is_standard_stream};
use crate::common::format::{clean, time};
use crate::common::stores::open_external;
use crate::common::{CliError, Out, interrupt, progress};
use holdfast_files::{FilesError, Store};
use serde_json::json;
use std::fs::File;
use std::path::Path;
use tempfile::NamedTempFile;

pub(super) async fn run(url: &str, at_ms: Option<u64>, target: &Path, out: &Out) -> Result<(), CliError> {
    // The rename would replace a device or a link instead of writing to it.
    if is_standard_stream(target) || target.symlink_metadata().is_ok_and(|about| !about.is_file()) {
        return Err(CliError::Usage(format!("{} is not a regular file", target.display())));
    }
    let store = open_external(url)?;
    let dir = target.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."));
    let failed = |error| CliError::io(format!("writing {}", target.display()), error);
    let interrupted = interrupt::catch()?;
    let partial = tokio::select! {
        partial = newest(&store, at_ms.unwrap_or(u64::MAX), dir, failed, out) => partial?,
        () = interrupted => return Err(CliError::Failed("interrupted: no backup was fetched".to_owned())),
    };
    let partial = partial.ok_or_else(|| {
        CliError::Failed(format!(
            "{} has no usable backup of the controllers{}; `holdfast files backup --with-controllers` puts them there",
            store.url(),
            at_ms.map(|ms| format!(" made by {}", time(ms))).unwrap_or_default()
        ))
    })?;
    let summary = check(partial.path())?;
    partial.as_file().sync_all().map_err(failed)?;
    partial.persist(target).map_err(|error| failed(error.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    let text = format!("{}, made at {}", super::saved(target.display(), &summary), time(summary.made_at));
    out.result(&json!({ "file": target.to_string_lossy(), "backup": summary }), &text)
}

/// Writes the newest undamaged backup made by `at_ms` to a temporary file in `dir`, with the mode 0600.
pub(crate) async fn newest(
    store: &Store,
    at_ms: u64,
    dir: &Path,
    failed: impl Fn(std::io::Error) -> CliError,
    out: &Out,
) -> Result<Option<NamedTempFile>, CliError> {
    let numbers = progress::until("reading the store", store.controller_backups()).await?;
    // Times are printed in whole seconds.
    for number in numbers.into_iter().filter(|made_at_ms| made_at_ms / 1000 <= at_ms / 1000) {
        let mut partial = tempfile::Builder::new()
            .prefix(".holdfast-")
            .suffix(".part")
            .tempfile_in(dir)
            .map_err(&failed)?;
        let fetched = progress::until("fetching", store.get_controller_backup(number, &mut partial)).await;
        match fetched {
            Ok(()) => return Ok(Some(partial)),
            Err(FilesError::Damaged(why)) => {
                out.note(&format!(
                    "the backup of {} is damaged, and is skipped: {}",
                    time(number),
                    clean(&why)
                ));
            }
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}
