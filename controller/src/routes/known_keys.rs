//! Keys as a whole, whether they are held or asleep: listing and deleting them.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::files::replace::{holder, is_files_lock, retry_while_locked, wait_for_end};
use crate::http::args::{QueryArgs, Write, encode_cursor};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::prefix_search::row_range;
use crate::http::responses::scan;
use crate::key_feed::KeyFilter;
use crate::routes::files::jobs::{delete_files, run_detached};
use crate::routes::keys::{filter_in_query, key_in_body};
use crate::starts::alarms::shown_alarm;
use axum::Json;
use axum::extract::State;
use holdfast_api::code::CODE_NAMESPACE;
use holdfast_api::http::{DrainResult, KeyName};
use holdfast_api::key_settings::{KnownKey, KnownKeyPage};
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::BackendReads;
use holdfast_state::entry::Changed;
use holdfast_state::files::FileReads;
use holdfast_state::kept::KeptReads;
use holdfast_state::key_settings::{KeySettingsCommand, SettingsReads};
use holdfast_state::log::Command;
use holdfast_tables::StateError;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/keys/all", "listAllKeys", "List the keys that are held or asleep")
            .about("A sleeping key has files, an alarm, variables or host names, or is kept or suspended.")
            .of_some_keys()
            .paged()
            .answers::<KnownKeyPage>("Sorted by namespace and name.")
            .serve(Users::Readers, list),
        Operation::post("/ctrl/key/delete", "deleteKey", "Delete a key")
            .about(
                "Kills its backend, revokes its URLs and tokens, and deletes its files, alarm, variables and host names. It \
                 cannot be undone. After an error the key may be suspended: repeat the request.",
            )
            .body::<KeyName>()
            .answers::<DrainResult>("`updated` is false if nothing was stored of the key. Its URLs are revoked in any case.")
            .refuses(
                409,
                "`KeyHeld`: a program holds the key. `ChangeInProgress`: its backend has not ended yet.",
            )
            .refuses(503, "`NoLeader`, `Overloaded`. `FilesUnavailable`: no drone can use the store of its files.")
            .serve(Users::Admins, delete),
    ]
}

/// Describes a held or sleeping key. Returns `None` if nothing is stored for it except deleted files.
fn describe(point: &ReadPoint, key: &KeyConfig) -> Result<Option<KnownKey>, StateError> {
    let view = &point.view;
    let rules = view.key_rules(key.as_name())?;
    let settings = view.key_settings(key.as_name())?;
    let files = view.files(key)?.filter(|files| !files.is_deleted());
    let bare = KnownKey { name: key.name.clone(), namespace: key.namespace.clone(), ..KnownKey::default() };
    let known = KnownKey {
        holder: view.key(key.as_name())?.map(|held| match held.holder {
            KeyHolder::Backend { id, .. } => id,
            KeyHolder::Program { name, .. } => name,
        }),
        kept: rules.operators_keep().map(|keep| keep.template.clone()),
        suspended: rules.is_suspended,
        bytes: files.map(|files| files.head.map_or(0, |head| head.bytes)),
        alarm: shown_alarm(view, key.as_name())?,
        hosts: settings.hosts.into_iter().collect(),
        env: settings.env.into_keys().collect(),
        ..bare.clone()
    };
    if known == bare {
        return Ok(None);
    }
    let failed =
        if known.holder.is_none() { view.failed_start(key)?.map(|(_, failed)| failed) } else { None };
    Ok(Some(KnownKey { failure: failed.map(|backend| backend.cause_of_end()), ..known }))
}

async fn list(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
) -> Result<Json<KnownKeyPage>, Failure> {
    let KeyFilter { namespace, prefix } = filter_in_query(&caller, &query)?;
    let limit = query.limit()?;
    let (start, end) = row_range(query.cursor()?, namespace.as_deref(), &prefix);
    let point = app.read(query.consistency()?).await?;
    let page = scan(move || {
        let mut found = point.view.known_keys(&start, end.as_deref(), limit + 1)?;
        let next = if found.len() > limit { found.pop() } else { None };
        let next_cursor = next.map(|key| encode_cursor(&format!("{}\0{}", key.namespace, key.name)));
        let mut keys = Vec::new();
        for key in found.iter().filter(|key| key.name.starts_with(&prefix) && key.namespace != CODE_NAMESPACE)
        {
            keys.extend(describe(&point, key)?);
        }
        Ok(KnownKeyPage { keys, next_cursor })
    });
    page.await.map(Json)
}

async fn propose_step(app: &App, key: &KeyConfig, is_last: bool) -> Result<(), Failure> {
    let KeyConfig { namespace, name, .. } = key.clone();
    let command = KeySettingsCommand::Delete { namespace, name, is_last };
    let Changed(_) = app.propose(Command::KeySettings(Box::new(command)), None).await?.outcome.reply()?;
    Ok(())
}

async fn delete(State(app): State<App>, write: Write) -> Result<Json<DrainResult>, Failure> {
    let key = key_in_body(&write)?;
    let updated = describe(&app.read(Consistency::Linearizable).await?, &key)?.is_some();
    // Finish even if the client disconnects, since a half-done deletion leaves the key suspended.
    run_detached(&app, delete_in_steps(app.clone(), key)).await?;
    Ok(Json(DrainResult { updated, remaining: None }))
}

async fn delete_in_steps(app: App, key: KeyConfig) -> Result<(), Failure> {
    // The first step removes everything but the files.
    retry_while_locked(&app, &key, || propose_step(&app, &key, false)).await?;
    retry_while_locked(&app, &key, || finish_deletion(&app, &key)).await
}

async fn finish_deletion(app: &App, key: &KeyConfig) -> Result<(), Failure> {
    wait_for_end(app, key).await?;
    let point = app.read_back().await?;
    let is_held = holder(&point, key)?.is_some_and(|holder| !is_files_lock(&holder));
    let has_files = point.view.files(key)?.is_some_and(|files| !files.is_deleted());
    // Delete the files only if the key is still suspended by the deletion's first step. Otherwise it may have
    // been used again since, and the files may be new.
    let is_suspended = point.view.key_rules(key.as_name())?.is_suspended;
    if is_held || (has_files && !is_suspended) {
        let message = "the key's backend has not ended yet, or the key was started or resumed meanwhile; \
                       repeat the deletion to finish it";
        return Err(Failure::new(ApiErrorKind::ChangeInProgress, message));
    }
    if has_files {
        delete_files(app, key.clone()).await?;
    }
    if is_suspended { propose_step(app, key, true).await } else { Ok(()) }
}
