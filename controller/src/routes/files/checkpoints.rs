//! Routes that save a key's files on request, name checkpoints, and fork files.

use super::jobs::{BY_TEMPLATE, HELD, UNAVAILABLE, find_store, owned_epoch, run_detached, save_now};
use crate::app::App;
use crate::error::Failure;
use crate::files::checkpoints::{check_access, check_template, propose, record_of};
use crate::files::choice::{SaveChoice, no_such_name};
use crate::files::fork::{Fork, empty_target};
use crate::files::jobs::StoreDrones;
use crate::http::args::Write;
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::routes::files::{NO_FILES, info};
use crate::routes::keys::key_of;
use axum::Json;
use axum::extract::State;
use holdfast_api::files::{CopyFiles, FilesInfo, FilesRequest, SaveKind};
use holdfast_api::files_record::{SaveFormat, check_checkpoint_name};
use holdfast_api::files_socket::FilesJob;
use holdfast_api::names::check_name;
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_state::files::{CheckpointAction, FileReads};
use holdfast_types::KeyName;

pub fn routes() -> Vec<Route> {
    let post =
        |path, id, summary| Operation::post(path, id, summary).checks_templates().refuses(503, UNAVAILABLE);
    vec![
        post("/ctrl/key/files/save", "saveFiles", "Have a drone save a key's files now")
            .about(&format!("A save that takes longer than 15 s continues after the response, whose `state` shows that. If a backend is running or `checkpoint` is given, the response is then `OutcomeUnknown`, and no name was given. {BY_TEMPLATE}"))
            .body::<FilesRequest>()
            .answers::<FilesInfo>("The state afterwards.")
            .refuses(404, NO_FILES)
            .refuses(409, HELD)
            .serve(Users::AuditedConnectors, save),
        post("/ctrl/key/files/forget", "forgetFilesSave", "Remove the name of a save")
            .about(&format!("The save then stays only as long as the history keeps it. {BY_TEMPLATE}"))
            .body::<FilesRequest>()
            .answers::<FilesInfo>("The state afterwards.")
            .refuses(404, "`NotFound`: the key has no files, or no save of that name.")
            .refuses(409, "`KeyHeld`: the files are being replaced.")
            .serve(Users::AuditedConnectors, forget),
        post("/ctrl/key/files/copy", "copyFiles", "Copy a key's files to another key")
            .about(&format!("Outside the built-in store, a drone copies the objects, which may take 5 minutes. {BY_TEMPLATE}"))
            .body::<CopyFiles>()
            .answers::<FilesInfo>("The state of the target.")
            .refuses(404, "`NotFound`: the source has no files, or no such save.")
            .refuses(409, "`KeyHeld`: the target is held or kept. `ChangeUnsafe`: it has files.")
            .serve(Users::AuditedConnectors, copy),
    ]
}

async fn save(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<FilesInfo>, Failure> {
    let (key, FilesRequest { checkpoint, give_to, .. }) =
        super::read_request(&write, &["checkpoint", "give_to"])?;
    check_access(&app, &caller, &key).await?;
    match (checkpoint, give_to) {
        (Some(_), Some(_)) => Err(Failure::invalid("give_to", "cannot be given together with checkpoint")),
        (Some(checkpoint), None) => save_as(&app, key, checkpoint).await.map(Json),
        (None, Some(template)) => give(&app, &caller, key, template).await.map(Json),
        (None, None) => {
            let (info, _) = save_now(&app, key.clone()).await?;
            let _ = keep_head(&app, &key).await;
            Ok(Json(info))
        }
    }
}

/// Saves the key's files. Fails unless all writes before the call are committed in time.
async fn save_completely(app: &App, key: &KeyConfig) -> Result<(), Failure> {
    let (_, is_complete) = save_now(app, key.clone()).await?;
    if is_complete {
        return Ok(());
    }
    Err(Failure::new(
        ApiErrorKind::OutcomeUnknown,
        "the key's files are still being saved, and nothing else was done; try again",
    ))
}

async fn save_as(app: &App, key: KeyConfig, name: String) -> Result<FilesInfo, Failure> {
    check_checkpoint_name(&name)?;
    save_completely(app, &key).await?;
    let (store, drones) = find_store(app, Some(&key), None).await?;
    if record_of(app, &key).await?.format < SaveFormat::V2 {
        // A checkpoint upgrades the key's files to save format 2, so check that a drone can read that.
        StoreDrones::of(app, &store.url, drones)?.reading_format(SaveFormat::V2)?;
    }
    let epoch = owned_epoch(&store)?;
    propose(app, &key, (store.url.as_str(), epoch), CheckpointAction::Name(name)).await?;
    info(&app.read_back().await?, key)
}

/// Saves the key's files, and transfers them to `template`, or to no template if that is empty.
async fn give(app: &App, caller: &Caller, key: KeyConfig, template: String) -> Result<FilesInfo, Failure> {
    if !caller.is_admin() {
        return Err(Failure::forbidden("give_to needs an admin token"));
    }
    let template = Some(template).filter(|name| !name.is_empty());
    template.iter().try_for_each(|name| check_name("give_to", name))?;
    save_completely(app, &key).await?;
    let (store, _) = find_store(app, Some(&key), None).await?;
    propose(app, &key, (store.url.as_str(), owned_epoch(&store)?), CheckpointAction::GiveTo(template))
        .await?;
    info(&app.read_back().await?, key)
}

/// Pins the key's latest save, so that later saves do not push it out of the history.
async fn keep_head(app: &App, key: &KeyConfig) -> Result<(), Failure> {
    let record = record_of(app, key).await?;
    let view = app.store.local().view;
    if let Some(store) = view.owned_files_store(&record.store)?
        && record.format >= SaveFormat::V2
    {
        propose(app, key, (record.store.as_str(), store.epoch), CheckpointAction::KeepHead).await?;
    }
    Ok(())
}

async fn forget(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<FilesInfo>, Failure> {
    let (key, FilesRequest { checkpoint, .. }) = super::read_request(&write, &["checkpoint"])?;
    check_access(&app, &caller, &key).await?;
    let checkpoint = checkpoint.ok_or_else(|| Failure::invalid("checkpoint", "is missing"))?;
    // Also accept a save id, since a save that was requested without a name is kept under its id.
    if checkpoint.parse::<holdfast_api::files::SaveId>().is_err() {
        check_checkpoint_name(&checkpoint)?;
    }
    if !record_of(&app, &key).await?.checkpoints.saves.contains_key(&checkpoint) {
        return Err(no_such_name(&checkpoint));
    }
    let (store, _) = find_store(&app, Some(&key), None).await?;
    let epoch = owned_epoch(&store)?;
    propose(&app, &key, (store.url.as_str(), epoch), CheckpointAction::Forget(checkpoint)).await?;
    Ok(Json(info(&app.read_back().await?, key)?))
}

async fn copy(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<FilesInfo>, Failure> {
    let CopyFiles { name, namespace, to, save, checkpoint, .. } = write.json()?;
    let from = key_of(KeyName { namespace: &namespace, name: &name })?;
    check_access(&app, &caller, &from).await?;
    let to = key_of(KeyName { namespace: &namespace, name: &to }).map_err(|failure| {
        Failure::invalid("to", format!("must be the name of a key: {}", failure.message))
    })?;
    let choice = SaveChoice::of(save, checkpoint, None)?;
    if let Some(template) = empty_target(&app, &to).await?.and_then(|record| record.checkpoints.template) {
        check_template(&app.store.local().view, &caller, &to, Some(template.as_str()))?;
    }
    if choice == SaveChoice::Last {
        save_completely(&app, &from).await?;
    }
    let (store, drones) = find_store(&app, Some(&from), None).await?;
    let epoch = owned_epoch(&store)?;
    let drones = StoreDrones::of(&app, &store.url, drones)?.reading_format(SaveFormat::V2)?;
    let chosen = choice.find(&app, &from, &drones).await?;
    let record = record_of(&app, &from).await?;
    // Recheck access to the source key: another template may have started it while its files were saved.
    check_template(&app.store.local().view, &caller, &from, record.checkpoints.template.as_deref())?;
    // Ask the store for the last save if the key's record is from before the store's current ownership epoch,
    // as after a restore. The record may then be outdated.
    let last = match chosen {
        None if !record.is_current(epoch) => {
            drones.run(&app, &FilesJob::History { key: from.clone() }).await?.first().copied()
        }
        _ => record.head,
    };
    let last = last.filter(|save| save.kind != SaveKind::Delete).map(|save| save.id);
    let save = chosen.or(last).ok_or_else(|| Failure::not_found("the key has no save to copy"))?;
    let fork =
        Fork { from, save, template: record.checkpoints.template, to, store: store.url, epoch, drones };
    let copied = run_detached(&app.clone(), async move {
        fork.run(&app).await?;
        info(&app.read_back().await?, fork.to)
    })
    .await?;
    Ok(Json(copied))
}
