pub(crate) mod args;
mod backup;
mod backup_target;
mod checkpoints;
mod copying;
mod export;
mod from_backup;
mod generations;
pub(crate) mod import;
mod list;
mod moving;
mod source;
mod status;
pub(crate) mod store;
pub(crate) mod take_over;
pub(crate) mod text;
mod verify;

use crate::common::format::{clean, duration, key, word};
use crate::common::{
    CliError, Clock, KeyArgs, Out, confirm, failed, if_found, if_readable, interrupt, listing, progress,
};
use crate::common::{known_key, saves};
use args::{ChangeArgs, FilesCommand, RestoreArgs, SaveArg};
use from_backup::BackupRestore;
use futures::TryFutureExt;
use holdfast_api::files::{FilesInfo, FilesRequest, FilesState, Save};
use holdfast_api::files_record::is_cluster_store;
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_client::{Client, ClientError, KeyFilter};
use std::time::{Duration, Instant};
use store::Access;

const POLL: Duration = Duration::from_millis(250);
/// How long a command waits for a backend that is terminating: twice the default grace period.
const END_WAIT: Duration = Duration::from_secs(60);
const RESTORE_INTERRUPTED: &str = "\
interrupted; the controller finishes a restore that it has begun. If `holdfast files history` does not show \
it, running the same command again completes it";

pub(crate) async fn run(
    client: impl Fn() -> Result<Client, CliError>,
    access: Access<'_>,
    command: FilesCommand,
    out: &Out,
) -> Result<(), CliError> {
    match command {
        FilesCommand::List { namespace, prefix, sort, limit } => {
            list::run(&client()?, KeyFilter { namespace, prefix, page_rows: None }, sort, limit.rows, out)
                .await
        }
        FilesCommand::Show(of) => {
            let client = client()?;
            let info = client.files(&of.name, &of.namespace).await?;
            out.result(&info, &text::shown(&info, &Clock::read(&client, out).await.unwrap_or_default()))
        }
        FilesCommand::Status { forget_backup } => {
            status::run(&client()?, forget_backup.as_deref(), out).await
        }
        FilesCommand::Save { key, wait_timeout_ms, checkpoint, give_to } => match (checkpoint, give_to) {
            (Some(name), _) => checkpoints::save(&client()?, &key, &name, wait_timeout_ms, out).await,
            (_, Some(template)) => checkpoints::give(&client()?, &key, &template, wait_timeout_ms, out).await,
            (None, None) => save(&client()?, &key, wait_timeout_ms, out).await,
        },
        FilesCommand::Forget { key, checkpoint } => {
            checkpoints::forget(&client()?, &key, &checkpoint, out).await
        }
        FilesCommand::Copy(args) => checkpoints::copy(&client()?, args, out).await,
        FilesCommand::History { key: of, files_store } => {
            let (saves, info) = match files_store {
                // Pass no `FilesInfo`: checkpoint names and versions are in the cluster, not in the store.
                Some(url) => (store::history(&store::open(&url, access)?, &of, out).await?, None),
                None => history(&client()?, &of).await?,
            };
            listing::print(&saves, out, "no saves", |save| text::save_row(save, info.as_ref()))
        }
        FilesCommand::Restore(args) => restore(&client()?, access, args, out).await,
        FilesCommand::Delete { change, yes } => delete(&client()?, &change, yes, out).await,
        FilesCommand::Export(args) => {
            let id = match &args.save {
                Some(SaveArg::Id(id)) => Some(*id),
                Some(SaveArg::Name(name)) => Some(checkpoints::id_of(&client()?, &args.key, name).await?),
                None => None,
            };
            if id.is_none() && is_cluster_store(&args.files_store) {
                export::refuse_moved(&client()?, &args.key).await?;
            }
            export::run(access, args, id, out).await
        }
        FilesCommand::Import(args) => {
            let client = client()?;
            let unsaved = unsaved_changes(&client, &args.key).await?;
            import::run(&client, access, args, out).await?;
            unsaved.iter().for_each(|unsaved| out.note(unsaved));
            Ok(())
        }
        FilesCommand::TakeOver(args) => take_over::run(&client()?, access, args, out).await,
        FilesCommand::Backup(args) => backup::run(&client()?, access, args, out).await,
        FilesCommand::Generations(args) => generations::list(args, out).await,
        FilesCommand::Verify { url: Some(url) } => verify::backup(&url, out).await,
        FilesCommand::Verify { url: None } => verify::copies(&client()?, out).await,
        FilesCommand::Erase(args) => generations::erase(&client()?, args, out).await,
        FilesCommand::Move(args) => moving::run(&client()?, access, args, out).await,
    }
}

async fn history(client: &Client, of: &KeyArgs) -> Result<(Vec<Save>, Option<FilesInfo>), CliError> {
    let saves = progress::until("reading", client.files_history(&of.name, &of.namespace)).await?;
    // Allow for a key without a record: the store may have saves by a cluster that owned it before.
    Ok((saves, if_found(client.files(&of.name, &of.namespace).await)?))
}

/// Strips the advice from a `NoDroneAvailable` error, since that advice suits only `holdfast connect`. File
/// commands get this error kind too, because the client maps the API's `FilesUnavailable` to it.
pub(crate) fn plain(error: CliError) -> CliError {
    match error {
        CliError::Client(ClientError::Refused(refusal, _))
            if refusal.kind == ApiErrorKind::NoDroneAvailable =>
        {
            CliError::Failed(clean(&refusal.message))
        }
        other => other,
    }
}

/// Requests a save, and repeats the request while the backend is terminating and may still write. A
/// controller responds sooner than the backend's grace period for exiting ends, so one request is not enough.
async fn ask_to_save(client: &Client, of: &KeyArgs) -> Result<FilesInfo, ClientError> {
    let began = Instant::now();
    let request = FilesRequest::new(&of.name, &of.namespace);
    loop {
        let asked = client.save_files(&request).await;
        let is_running = asked.as_ref().is_ok_and(|info| info.state == FilesState::Running);
        let has_failed = asked.as_ref().is_err_and(|it| it.kind() == Some(ApiErrorKind::NoDroneAvailable));
        if !(is_running || has_failed) || began.elapsed() >= END_WAIT {
            return asked;
        }
        match client.get_key(&of.name, &of.namespace).await {
            Ok(held) => {
                let backend = client.get_backend(&held.backend).await?;
                if backend.is_none_or(|backend| backend.status < BackendStatus::Terminating) {
                    return asked;
                }
            }
            Err(_) if has_failed => return asked,
            Err(error) if error.kind() == Some(ApiErrorKind::NotFound) => {}
            Err(error) => return Err(error),
        }
        tokio::time::sleep(POLL).await;
    }
}

async fn save(client: &Client, of: &KeyArgs, wait_ms: u64, out: &Out) -> Result<(), CliError> {
    let began = Instant::now();
    let spinner = progress::spinner("saving");
    let has_time = || began.elapsed() < Duration::from_millis(wait_ms);
    let ask = async || loop {
        match ask_to_save(client, of).await {
            // The request timed out while a running backend was still being saved, so ask again.
            Err(ClientError::OutcomeUnknown { .. }) if has_time() => tokio::time::sleep(POLL).await,
            asked => break asked,
        }
    };
    let mut info = ask().await?;
    while info.state == FilesState::Saving && has_time() {
        tokio::time::sleep(POLL).await;
        info = client.files(&of.name, &of.namespace).await?;
        if info.state == FilesState::Running {
            // The key restarted, which cancelled the save. Request another: polling cannot tell when a
            // running backend's files have been saved.
            info = ask().await?;
        }
    }
    drop(spinner);
    let why = match info.state {
        FilesState::Saved | FilesState::Deleted => return report(&info, &word(&info.state), out),
        FilesState::Running => return report(&info, "saved, and its backend keeps running", out),
        FilesState::Saving => format!("the save is not done after {}, and continues", duration(wait_ms)),
        _ => clean(info.problem.as_deref().unwrap_or("`holdfast files show` shows their state")),
    };
    Err(failed!("the files of {of} are not saved: {why}"))
}

async fn restore(client: &Client, access: Access<'_>, args: RestoreArgs, out: &Out) -> Result<(), CliError> {
    let backup = match &args.from {
        Some(url) => Some(BackupRestore::find(client, access, url, &args).await?),
        None => None,
    };
    let RestoreArgs { change, save, at, restart, .. } = args;
    let request = request(&change)?.with_restart(restart);
    let (from, request) = match (&backup, save, at) {
        (Some(backup), ..) => (format!("the backup's save {}", saves::described(&backup.save)), request),
        (_, Some(SaveArg::Id(id)), _) => (format!("the save {id}"), request.with_save(id)),
        (_, Some(SaveArg::Name(name)), _) => (format!("the save {name}"), request.with_checkpoint(name)),
        (.., Some(at)) => (format!("the last save that is kept from {at} or earlier"), request.with_at(at)),
        (None, None, None) => ("their last save, without any unsaved changes".to_owned(), request),
    };
    import::wait_for_abandoned_lock(client, &change.key).await;
    let unsaved = if restart { None } else { unsaved_changes(client, &change.key).await? };
    let info = if let Some(backup) = backup {
        Box::pin(backup.run(client, request, out)).await?
    } else {
        let restore = progress::until("restoring", client.restore_files(&request)).map_err(explained);
        interrupt::abort_on(interrupt::signals()?, restore, RESTORE_INTERRUPTED).await?
    };
    unsaved.iter().for_each(|unsaved| out.note(unsaved));
    report(&info, &format!("restored from {from}"), out)
}

async fn delete(client: &Client, args: &ChangeArgs, yes: bool, out: &Out) -> Result<(), CliError> {
    let request = request(args)?;
    if !yes {
        let risk = format!(
            "The next backend of {} starts with an empty directory, and all its saves are removed from the store. \
             `holdfast files export` makes a copy first.",
            args.key
        );
        confirm(&risk, "Delete the files?", "to delete the files", out)?;
    }
    import::wait_for_abandoned_lock(client, &args.key).await;
    let info = progress::until("deleting", client.delete_files(&request)).await.map_err(explained)?;
    // Check whether the key has an alarm. Ignore errors: a token limited to templates may not read this.
    let known = known_key(client, &args.key.name, &args.key.namespace).await.ok().flatten();
    if known.is_some_and(|known| known.alarm.is_some()) {
        out.note(
            "The key's alarm remains, and will start it on an empty directory. `holdfast keys delete` removes that too.",
        );
    }
    report(&info, "deleted", out)
}

fn request(args: &ChangeArgs) -> Result<FilesRequest, CliError> {
    let mut request = FilesRequest::new(&args.key.name, &args.key.namespace);
    request.store = store::normal_url(args.files_store.as_deref())?;
    Ok(request)
}

/// Returns a note about the unsaved changes, if any, that a restore or import would set aside.
async fn unsaved_changes(client: &Client, of: &KeyArgs) -> Result<Option<String>, CliError> {
    let mut info = client.files(&of.name, &of.namespace).await;
    if info.as_ref().is_ok_and(|info| info.state == FilesState::Running) && is_ending(client, of).await? {
        // Wait for the backend's exit and final save. Ignore an error, which the next request will show.
        let _ = progress::until("saving", ask_to_save(client, of)).await;
        info = client.files(&of.name, &of.namespace).await;
    }
    // Tolerate `Forbidden`: a token limited to templates may restore files, but not read their state.
    Ok(if_readable(info)?.and_then(|info| text::unsaved_changes(&info)))
}

/// Returns true if the key's backend was asked to terminate, or is gone.
async fn is_ending(client: &Client, of: &KeyArgs) -> Result<bool, ClientError> {
    let Some(held) = if_found(client.get_key(&of.name, &of.namespace).await)? else { return Ok(true) };
    let backend = client.get_backend(&held.backend).await?;
    Ok(backend.is_none_or(|it| it.termination_kind.is_some() || it.status >= BackendStatus::Terminating))
}

/// Adds to an `OutcomeUnknown` error the advice to check the history before retrying.
fn explained(error: ClientError) -> CliError {
    match error {
        ClientError::OutcomeUnknown { .. } => {
            failed!("{error}. Check with `holdfast files history` before you try again")
        }
        other => other.into(),
    }
}

fn report(info: &FilesInfo, what: &str, out: &Out) -> Result<(), CliError> {
    let head = if info.state == FilesState::Deleted { None } else { info.head };
    let head = head.map_or_default(|head| format!("; the last save is {}", saves::described(&head)));
    out.result(info, &format!("the files of {} are {what}{head}", key(&info.namespace, &info.name)))
}
