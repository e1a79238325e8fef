//! `holdfast files import`: locks the key, uploads a save, and asks the cluster to commit it.

use super::POLL;
use super::args::ImportArgs;
use super::store::{self, Access};
use crate::common::format::key;
use crate::common::saves::described;
use crate::common::stores::refuse_copy;
use crate::common::{CliError, KeyArgs, Out, failed, interrupt, progress, usage};
use holdfast_api::files::{FilesCommit, FilesImport, FilesInfo, FilesRequest, Save, SaveId, SaveKind};
use holdfast_api::files_record::{Generation, SaveFormat};
use holdfast_api::lock::HeldLock;
use holdfast_api::time::WallTime;
use holdfast_client::{Client, Lease};
use holdfast_files::{NewSave, Progress, Store};
use std::fs::File;
use std::io::{IsTerminal, Seek};
use std::os::fd::AsFd;
use std::path::Path;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Timeout for releasing the lock after a failure. If the release fails too, the lock expires.
const RELEASE_MAX: Duration = Duration::from_secs(10);
const LOCK_HOLDER: &str = "holdfast files";
const INTERRUPTED: &str = "\
interrupted; running the same command again completes it. `holdfast files show` shows the key's last save";

/// The kind and time to record in an imported save; a restore passes the time of the original save.
#[derive(Clone, Copy)]
pub(super) struct SaveOrigin {
    pub(super) kind: SaveKind,
    pub(super) as_of_ms: u64,
}

pub(super) async fn run(
    client: &Client,
    access: Access<'_>,
    args: ImportArgs,
    out: &Out,
) -> Result<(), CliError> {
    let ImportArgs { key: of, file, files_store } = args;
    let store = store::open(&files_store, access)?;
    refuse_copy(&store)?;
    let archive = open(&file)?;
    wait_for_abandoned_lock(client, &of).await;
    let request = FilesRequest::new(&of.name, &of.namespace).with_store(store.url());
    let (info, FilesCommit { parent, save, .. }) =
        replace_files(client, &store, &request, archive, None, out).await?;
    if let Some(parent) = parent
        && save.files == 0
    {
        out.note(&format!(
            "the archive is of an empty directory, so {of} has no files now; `holdfast files restore` with \
             `--save {parent}` undoes the import"
        ));
    }
    out.result(&info, &format!("imported the save {} of {of}", described(&save)))
}

/// Waits for the lock of a killed `files` command to expire. Returns early if the lock is renewed or cannot
/// be read, since the caller's own lock request then reports the error.
pub(crate) async fn wait_for_abandoned_lock(client: &Client, of: &KeyArgs) {
    let lease_end = async || {
        let held = client.get_key(&of.name, &of.namespace).await.ok()?;
        (held.holder.as_deref() == Some(LOCK_HOLDER) && held.expires_in_ms > 0).then_some(held.expires_at)
    };
    let Some(first) = lease_end().await else { return };
    let _spinner = progress::spinner("waiting for the lock of an earlier command to expire");
    while lease_end().await == Some(first) {
        sleep(POLL).await;
    }
}

/// Replaces the key's files with the content of `archive`, while holding the key's lock.
pub(super) async fn replace_files(
    client: &Client,
    store: &Store,
    request: &FilesRequest,
    archive: File,
    origin: Option<SaveOrigin>,
    out: &Out,
) -> Result<(FilesInfo, FilesCommit), CliError> {
    let named = key(&request.namespace, &request.name);
    let mut lock = None;
    let import = async {
        let doing = if request.restart { "terminating the backend" } else { "locking" };
        let begun = progress::until(doing, client.begin_files_import(request)).await?;
        let held =
            HeldLock { name: request.name.clone(), namespace: request.namespace.clone(), token: begun.token };
        let lease = Lease::adopt(client, lock.insert(held).clone()).await?;
        let (parent, save) = tokio::select! {
            uploaded = upload(store, request, &begun, archive, origin) => uploaded?,
            _ = lease.lost() => return Err(failed!(
                "the lock of {named} could not be renewed, so nothing was imported; see `holdfast cluster status`, and try again"
            )),
        };
        let name = request.name.clone();
        let namespace = request.namespace.clone();
        let commit = FilesCommit { name, namespace, store: store.url().to_owned(), parent, save };
        let info = progress::until("committing", client.commit_files_import(&commit)).await?;
        Ok((info, commit))
    };
    let imported = interrupt::abort_on(interrupt::signals()?, import, INTERRUPTED).await;
    if let (Err(_), Some(held)) = (&imported, &lock)
        && !matches!(timeout(RELEASE_MAX, client.release_lock(held)).await, Ok(Ok(_)))
    {
        out.note(&format!("{named} stays locked until its lease expires"));
    }
    imported
}

fn open(path: &Path) -> Result<File, CliError> {
    let stdin = std::io::stdin();
    let opened = match path == Path::new("-") {
        true if stdin.is_terminal() => {
            return Err(usage!("name a tar archive, or pipe one into this command"));
        }
        true => stdin.as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    };
    let path = path.display();
    let file = opened.map_err(|error| CliError::io(format!("reading {path}"), error))?;
    if file.metadata().is_ok_and(|about| about.is_dir()) {
        return Err(usage!(
            "{path} is a directory, not a tar archive; pipe `tar -C {path} -c .` into this command"
        ));
    }
    Ok(file)
}

/// Uploads `archive` as a new save. Returns the parent's id and the new save.
async fn upload(
    store: &Store,
    request: &FilesRequest,
    begun: &FilesImport,
    archive: File,
    origin: Option<SaveOrigin>,
) -> Result<(Option<SaveId>, Save), CliError> {
    progress::until("reading the store", store.check_owner(&begun.cluster_id, begun.epoch)).await?;
    let files = store.key(&request.namespace, &request.name);
    let largest = if begun.is_checked { None } else { files.largest_id().await? };
    let parent = begun.head.map(|head| head.id).max(largest);
    let now_ms = WallTime::now().wall_ms();
    let id = SaveId::next(Generation { epoch: begun.epoch, token: begun.token }, parent, now_ms);
    let origin = origin.unwrap_or(SaveOrigin { kind: SaveKind::Import, as_of_ms: id.sequence });
    // Reuse no blocks of the parent, since an import is also the remedy for a damaged save. Expire no saves,
    // since only the drones know `--files-keep`.
    let new = NewSave {
        id,
        kind: origin.kind,
        parent,
        donor: None,
        logged_head: begun.head,
        reuses: false,
        now_ms: origin.as_of_ms,
        keep_ms: u64::MAX,
        format: SaveFormat::V1,
    };
    let total = archive.metadata().ok().filter(|about| about.is_file()).map(|about| about.len());
    let progress = Progress::default();
    // Show progress from a cloned handle's read offset: the unpacked bytes can exceed the archive's size.
    let twin = if total.is_some() { archive.try_clone().ok() } else { None };
    let done_bytes = || twin.as_ref().and_then(|mut it| it.stream_position().ok()).unwrap_or(progress.done());
    let import = files.import(archive, new, &progress);
    Ok((parent, store::with_bar("importing", total, done_bytes, import).await?))
}
