//! `holdfast files export`, which needs a cluster only for the built-in store.

use super::args::ExportArgs;
use super::store::{self, Access};
use crate::common::format::{clean, time};
use crate::common::local_files::{parent_dir, partial_file, persist};
use crate::common::saves::described;
use crate::common::{CliError, KeyArgs, Out, failed, interrupt, usage};
use holdfast_api::files::{Save, SaveId, SaveKind};
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_client::Client;
use holdfast_files::{KeyStore, Progress};
use serde_json::json;
use std::fs::File;
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::{Arc, OnceLock};

/// Exports a save as a tar archive. `save` is the resolved id of `--save`, or `None` for the newest.
pub(super) async fn run(
    access: Access<'_>,
    args: ExportArgs,
    save: Option<SaveId>,
    out: &Out,
) -> Result<(), CliError> {
    let ExportArgs { key: of, files_store, output, .. } = args;
    let to_stdout = output == Path::new("-");
    if to_stdout && (out.json || io::stdout().is_terminal()) {
        let problem =
            "the archive cannot be written to a terminal, or next to JSON; name a file with -o FILE";
        return Err(CliError::Usage(problem.to_owned()));
    }
    // Refuse a device or symlink, which the final rename would replace instead of writing to it.
    if !to_stdout && output.symlink_metadata().is_ok_and(|about| !about.is_file()) {
        let output = output.display();
        return Err(usage!("{output} is not a regular file; omit -o and redirect the output"));
    }
    let store = store::open(&files_store, access)?;
    let save = store::find(&store, &of, save).await?;
    if save.kind == SaveKind::Delete {
        let earlier = if store.url() == CLUSTER_STORE {
            "The built-in store removes the earlier saves at once; `holdfast files generations URL KEY` shows what a backup still has"
        } else {
            "An earlier save can be exported with --save ID until the store has removed it, which takes at least an hour, except in a controller's directory or a backup with --keep 0"
        };
        return Err(failed!("the files of {of} were deleted at {}. {earlier}", time(save.as_of_ms)));
    }
    let files = store.key(&of.namespace, &of.name);
    if to_stdout {
        let stdout =
            io::stdout().as_fd().try_clone_to_owned().map_err(|error| CliError::io("writing", error))?;
        write(&files, &save, stdout.into(), "writing").await?;
    } else {
        replace(&files, &save, &output).await?;
    }
    out.note(&format!("exported the save {} of {of}", described(&save)));
    if out.json { out.json(&json!({ "file": output.to_string_lossy(), "save": save })) } else { Ok(()) }
}

/// Fails if the key has moved out of the built-in store, which keeps its stale saves for a while.
pub(super) async fn refuse_moved(client: &Client, of: &KeyArgs) -> Result<(), CliError> {
    match client.files(&of.name, &of.namespace).await {
        Ok(info) if info.store != CLUSTER_STORE => Err(failed!(
            "the files of {of} are not in the built-in store; add --files-store {}",
            clean(&info.store)
        )),
        // Allow the export if the cluster's record of the key is missing or unreadable, as after a restore.
        _ => Ok(()),
    }
}

/// Replaces `target` atomically with the archive, through a temporary file that is removed on failure.
async fn replace(files: &KeyStore, save: &Save, target: &Path) -> Result<(), CliError> {
    let doing = format!("writing {}", target.display());
    let failed = |error| CliError::io(&doing, error);
    let signals = interrupt::signals()?;
    let partial = partial_file(parent_dir(target)).map_err(failed)?;
    let file = partial.as_file().try_clone().map_err(failed)?;
    interrupt::abort_on(signals, write(files, save, file, &doing), "interrupted: nothing was exported")
        .await?;
    persist(partial, target).map_err(failed)
}

async fn write(files: &KeyStore, save: &Save, file: File, doing: &str) -> Result<(), CliError> {
    let progress = Progress::default();
    let failure = Arc::new(OnceLock::new());
    let sink = Sink { file, failure: Arc::clone(&failure) };
    let export = files.export(save.id, sink, &progress);
    let exported = store::with_bar("exporting", Some(save.bytes), || progress.done(), export).await;
    match failure.get() {
        Some(&code) => Err(CliError::io(doing, io::Error::from_raw_os_error(code))),
        None => Ok(exported?),
    }
}

/// A writer that records the first errno, which `FilesError` drops, so that a closed pipe is recognized.
struct Sink {
    file: File,
    failure: Arc<OnceLock<i32>>,
}

impl Write for Sink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).inspect_err(|error| {
            if let Some(code) = error.raw_os_error()
                && error.kind() != io::ErrorKind::Interrupted
            {
                self.failure.get_or_init(|| code);
            }
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
