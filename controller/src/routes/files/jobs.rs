//! Requests that read or change a key's files in a store. A drone does the work, except uploading imports.

use crate::app::{App, Consistency};
use crate::drones::relayed_jobs::RelayedJob;
use crate::error::Failure;
use crate::files::checkpoints::check_access;
use crate::files::choice::SaveChoice;
use crate::files::jobs::{JOBS_DEADLINE, StoreDrones};
use crate::files::restart::{reserve_running, restore_running};
use crate::files::take_over::{self, follow_claim};
use crate::files::{replace, status};
use crate::http::args::{Clients, QueryArgs, Write};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::scan;
use crate::routes::files::{NO_FILES, info, stored_key};
use crate::routes::keys::key_of;
use axum::Json;
use axum::extract::State;
use holdfast_api::backend::message;
use holdfast_api::files::{
    FilesCommit, FilesHistory, FilesImport, FilesInfo, FilesRequest, FilesState, FilesStoreInfo,
    STORE_URL_BYTES_MAX, SaveKind, TakeOver, check_store,
};
use holdfast_api::files_copies::TakeOverPlan;
use holdfast_api::files_record::CLUSTER_STORE;
use holdfast_api::files_socket::FilesJob;
use holdfast_api::schemas::text;
use holdfast_api::{ApiErrorKind, KeyConfig, LeaseConfig};
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::DroneRows;
use holdfast_state::files::FileReads;
use holdfast_types::{FencingToken, KeyName};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

pub(super) const UNAVAILABLE: &str = "`NoLeader`, `Overloaded`. `FilesUnavailable`: no drone can use the store, or this cluster does not own it.";
pub(super) const BY_TEMPLATE: &str =
    "A `connect` token may do this if the template that last had the key's files has `checkpoints`.";
pub(super) const HELD: &str = "`KeyHeld`: the key is held or kept. `ChangeUnsafe`: a limit is reached.";

pub fn routes() -> Vec<Route> {
    let post =
        |path, id, summary| Operation::post(path, id, summary).refuses(503, UNAVAILABLE).refuses(409, HELD);
    let change = |path, id, summary| {
        post(path, id, summary)
            .body::<FilesRequest>()
            .answers::<FilesInfo>("The state afterwards.")
            .refuses(404, NO_FILES)
    };
    vec![
        Operation::get("/ctrl/key/files/history", "getFilesHistory", "List the saves of a key's files")
            .of_key()
            .query("store", text(STORE_URL_BYTES_MAX), "For a key without a record, if there are several stores.")
            .answers::<FilesHistory>("A drone has read them from the store.")
            .refuses(404, NO_FILES)
            .refuses(409, "`ChangeUnsafe`: the drone has refused.")
            .refuses(503, UNAVAILABLE)
            .serve(Users::Readers, history),
        change("/ctrl/key/files/restore", "restoreFiles", "Make an earlier save a key's files")
            .about(&format!("Unsaved changes are given up, and their drone sets them aside. With `restart` they are saved first, which may take 5 minutes. {BY_TEMPLATE}"))
            .checks_templates()
            .refuses(404, "`NotFound`: the key has no files, or no such save.")
            .refuses(409, &format!("{HELD} Also if the save is damaged; the message then names the one before it."))
            .serve(Users::AuditedConnectors, |app, caller, write| replace_by_drone(app, caller, write, SaveKind::Restore)),
        change("/ctrl/key/files/delete", "deleteFiles", "Delete a key's files")
            .about("It cannot be undone: the earlier saves go too.")
            .serve(Users::Admins, |app, caller, write| replace_by_drone(app, caller, write, SaveKind::Delete)),
        post("/ctrl/key/files/import", "beginFilesImport", "Lock a key to import its files")
            .about(
                "The caller then writes a save to the store, and commits it. With `restart` the key's \
                 backend is terminated and saved first, which may take 5 minutes.",
            )
            .body::<FilesRequest>()
            .answers::<FilesImport>("The key is locked.")
            .refuses(404, "`NotFound`: no store is known.")
            .serve(Users::Admins, import),
        post("/ctrl/key/files/import/commit", "commitFilesImport", "Make an imported save a key's files")
            .body::<FilesCommit>()
            .answers::<FilesInfo>("The lock is released.")
            .refuses(409, "`NotHolder`: the lock is not held. `ChangeUnsafe`: the parent or the epoch is not the present one.")
            .serve(Users::Admins, commit),
        post("/ctrl/files/take-over", "takeOverFilesStore", "Make this cluster the owner of a store")
            .about("The cluster that has owned it can then no longer use it. The built-in store may take many requests: repeat it while the response is `ChangeInProgress`.")
            .may_accept_loss()
            .optional_body::<TakeOver>()
            .answers::<FilesStoreInfo>("This cluster owns it.")
            .refuses(404, "`NotFound`: no store is known.")
            .refuses(409, "`ChangeInProgress`. `ChangeUnsafe`: the drone has refused, or it needs `accept_loss`.")
            .serve(Users::Admins, take_over),
        post("/ctrl/files/take-over/prepare", "prepareFilesTakeOver", "List what a take-over of the built-in store would lose")
            .about("It first gathers each key's newest save from the controllers and the connected drones. Repeat it while the response is `ChangeInProgress`.")
            .answers::<TakeOverPlan>("The plan is empty if this cluster owns the store.")
            .refuses(409, "`ChangeInProgress`.")
            .serve(Users::Admins, prepare_take_over),
    ]
}

/// Finds the file store to use: the one with `key`'s files, or else `named`, or else the only store. Also
/// returns all connected drones that use any store.
pub(super) async fn find_store(
    app: &App,
    key: Option<&KeyConfig>,
    named: Option<&str>,
) -> Result<(FilesStoreInfo, DroneRows), Failure> {
    named.iter().try_for_each(|url| check_store("store", url))?;
    let ReadPoint { view, now_ms, .. } = app.read(Consistency::Linearizable).await?;
    let record = key.map(|key| view.files(key)).transpose()?.flatten();
    let url = match (record, named) {
        (Some(record), Some(named)) if record.store != named && !record.is_deleted() => {
            return Err(Failure::invalid(
                "store",
                format!("must be {}, which has the key's files", record.store),
            ));
        }
        (record, named) => named.map(str::to_owned).or(record.map(|record| record.store)),
    };
    scan(move || {
        let drones = status::store_drones(&view, now_ms)?;
        let mut stores = status::stores(&view, &drones)?;
        let all = stores.iter().map(|store| store.url.as_str()).collect::<Vec<_>>().join(", ");
        // Unless a store is specified, ignore stores that are on record but offered by no drone.
        stores.retain(|store| {
            url.as_ref().map_or(store.drones > 0 || drones.is_empty(), |url| *url == store.url)
        });
        match stores.pop() {
            Some(store) if stores.is_empty() => Ok((store, drones)),
            _ if all.is_empty() => {
                Err(Failure::not_found("there are no files: no drone has a --files-store"))
            }
            _ => Err(Failure::invalid("store", format!("must be one of {all}"))),
        }
    })
    .await
}

pub(super) fn owned_epoch(store: &FilesStoreInfo) -> Result<u64, Failure> {
    let is_new = store.keys == 0 && store.problem.is_none();
    let why = if is_new { status::unclaimed_message } else { status::not_owned };
    store.epoch.ok_or_else(|| Failure::files_unavailable(why(&store.url)))
}

/// Runs `work` to completion even if the client disconnects, for work that locks or suspends a key.
pub async fn run_detached<T: Send + 'static>(
    app: &App,
    work: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> Result<T, Failure> {
    let slot = app.open.waiting_connects.take()?;
    let task = app.tasks.spawn(async move {
        let _slot = slot;
        work.await
    });
    task.await.map_err(|error| Failure::new(ApiErrorKind::OutcomeUnknown, error.to_string()))?
}

async fn history(
    State(app): State<App>,
    caller: Caller,
    Clients(client): Clients,
    query: QueryArgs,
) -> Result<Json<FilesHistory>, Failure> {
    let key = stored_key(&caller, &query)?;
    let _slot = app.history_readers.begin(client)?;
    let (store, drones) = find_store(&app, Some(&key), query.text("store")?).await?;
    let store_drones = StoreDrones::of(&app, &store.url, drones)?.reading(&app, &key)?;
    Ok(Json(FilesHistory { saves: store_drones.run(&app, &FilesJob::History { key }).await? }))
}

/// Saves the key's files. Returns their new state, and whether all earlier writes are saved.
pub(super) async fn save_now(app: &App, key: KeyConfig) -> Result<(FilesInfo, bool), Failure> {
    replace::wait_for_end(app, &key).await?;
    let point = app.read(Consistency::Linearizable).await?;
    let before = info(&point, key.clone())?;
    if matches!(before.state, FilesState::Saved | FilesState::Deleted) {
        return Ok((before, true));
    }
    let record = point.view.files(&key)?.unwrap_or_default();
    let job = match before.state {
        FilesState::Running => FilesJob::Save { key: key.clone(), token: record.generation.token },
        _ => FilesJob::Look { key: key.clone() },
    };
    let home = record.home.unwrap_or_default();
    let not_saved =
        |why: &str| Failure::files_unavailable(format!("drone {} cannot save them: {why}", home.drone));
    let drone =
        point.view.home_drone(&home)?.filter(|(_, drone)| drone.scheduling().condition.files.is_some());
    let (_, drone) = drone.ok_or_else(|| not_saved("it is gone, or has no --files-store"))?;
    // Give the job a longer timeout than the wait below, so that a slow save is not reported as a failed one.
    let job = RelayedJob::new(&drone, job, 2 * JOBS_DEADLINE);
    match timeout(JOBS_DEADLINE, job.run(&app.store, &app.sessions)).await {
        Ok(None) => Err(not_saved("it is not connected")),
        Ok(Some(Err(failure))) => Err(not_saved(&message(&failure.to_string()))),
        Ok(Some(Ok(_))) => {
            let after = info(&app.read_back().await?, key)?;
            // For a stopped key, only the state `Saved` proves success: a new start can cancel the save.
            let is_complete = before.state == FilesState::Running || after.state == FilesState::Saved;
            Ok((after, is_complete))
        }
        // On a timeout, fail if the key runs: its state, `Running`, would not show the unfinished save.
        Err(_) => match info(&app.read_back().await?, key)? {
            FilesInfo { state: FilesState::Running, .. } => Err(Failure::new(
                ApiErrorKind::OutcomeUnknown,
                format!("drone {} has not finished the save yet; see `holdfast files show`", home.drone),
            )),
            after => Ok((after, false)),
        },
    }
}

async fn replace_by_drone(
    State(app): State<App>,
    caller: Caller,
    write: Write,
    kind: SaveKind,
) -> Result<Json<FilesInfo>, Failure> {
    let (key, FilesRequest { save, store, checkpoint, at, restart, .. }) =
        super::read_request(&write, &["save", "store", "checkpoint", "at", "restart"])?;
    check_access(&app, &caller, &key).await?;
    let choice = SaveChoice::of(save, checkpoint, at)?;
    if kind == SaveKind::Delete && restart {
        return Err(Failure::invalid("restart", "is only for a restore"));
    }
    if kind == SaveKind::Delete && choice != SaveChoice::Last {
        return Err(Failure::invalid(
            "save",
            "cannot be given: all of the key's files are deleted, not one save",
        ));
    }
    if !restart {
        replace::wait_for_end(&app, &key).await?;
    }
    let (store, drones) = find_store(&app, Some(&key), store.as_deref()).await?;
    let epoch = owned_epoch(&store)?;
    let store_drones = StoreDrones::of(&app, &store.url, drones)?.reading(&app, &key)?;
    let replaced = run_detached(&app.clone(), async move {
        if restart {
            restore_running(&app, &caller, &key, (store.url.as_str(), epoch), &store_drones, &choice).await?;
            return info(&app.read_back().await?, key);
        }
        let save = match choice {
            // Pass the id on unchecked, since the drone verifies that the save exists.
            SaveChoice::Id(id) => Some(id),
            choice => choice.find(&app, &key, &store_drones).await?,
        };
        let job = |token| match kind {
            SaveKind::Delete => FilesJob::Delete { key: key.clone(), token },
            _ => FilesJob::Restore { key: key.clone(), token, save },
        };
        replace::run_on_drone(&app, &key, (&store.url, epoch), &store_drones, job).await?;
        info(&app.read_back().await?, key)
    })
    .await?;
    Ok(Json(replaced))
}

pub async fn delete_files(app: &App, key: KeyConfig) -> Result<(), Failure> {
    // Let a stopped backend's final save finish first. After the deletion, that save would upload all of the
    // files, only to be refused.
    let _ = save_now(app, key.clone()).await;
    let (store, drones) = find_store(app, Some(&key), None).await?;
    let epoch = owned_epoch(&store)?;
    let store_drones = StoreDrones::of(app, &store.url, drones)?.reading(app, &key)?;
    let own = app.clone();
    run_detached(app, async move {
        let job = |token| FilesJob::Delete { key: key.clone(), token };
        replace::run_on_drone(&own, &key, (&store.url, epoch), &store_drones, job).await
    })
    .await
}

async fn import(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<FilesImport>, Failure> {
    let (key, FilesRequest { store, restart, .. }) = super::read_request(&write, &["store", "restart"])?;
    let url = store.ok_or_else(|| Failure::invalid("store", "is missing"))?;
    let epoch = owned_epoch(&find_store(&app, Some(&key), Some(&url)).await?.0)?;
    let cluster_id = app.cluster().await?.cluster_id.clone();
    let (token, lease) = if restart {
        stop_and_reserve(app.clone(), caller, key.clone(), url.clone(), epoch).await?
    } else {
        replace::wait_for_end(&app, &key).await?;
        replace::reserve(&app, &key, &url, epoch).await?
    };
    let record = app.read(Consistency::Linearizable).await.and_then(|point| Ok(point.view.files(&key)?));
    if record.is_err() {
        replace::unlock(&app, &key, token).await;
    }
    let record = record?.filter(|record| record.store == url).unwrap_or_default();
    Ok(Json(FilesImport {
        cluster_id,
        epoch,
        token: token.0,
        lease,
        head: record.head,
        is_checked: record.is_current(epoch),
    }))
}

/// Stops and locks the key in a detached task, so that a client's disconnect cannot leave its starts blocked.
async fn stop_and_reserve(
    app: App,
    caller: Caller,
    key: KeyConfig,
    url: String,
    epoch: u64,
) -> Result<(FencingToken, LeaseConfig), Failure> {
    let hung_up = CancellationToken::new();
    let _cancels = hung_up.clone().drop_guard();
    run_detached(&app.clone(), async move {
        reserve_running(&app, &caller, &key, (url.as_str(), epoch), &hung_up).await
    })
    .await
}

async fn commit(State(app): State<App>, write: Write) -> Result<Json<FilesInfo>, Failure> {
    let request: FilesCommit = write.json()?;
    let key = key_of(KeyName { namespace: &request.namespace, name: &request.name })?;
    check_store("store", &request.store)?;
    if !matches!(request.save.kind, SaveKind::Import | SaveKind::Restore) {
        return Err(Failure::invalid("save.kind", "must be import or restore"));
    }
    let committed = run_detached(&app.clone(), async move {
        replace::commit(&app, &key, request).await?;
        info(&app.read_back().await?, key)
    })
    .await?;
    Ok(Json(committed))
}

async fn take_over(
    State(app): State<App>,
    query: QueryArgs,
    write: Write,
) -> Result<Json<FilesStoreInfo>, Failure> {
    let TakeOver { store: named } = write.optional_json()?;
    // If the built-in store has no record, as in a new cluster, first become its owner. That needs no drone.
    let is_unknown = app.read(Consistency::Linearizable).await?.view.files_store(CLUSTER_STORE)?.is_none();
    if is_unknown && named.as_deref() == Some(CLUSTER_STORE) {
        take_over_built_in(&app, &query).await?;
    }
    let (store, drones) = find_store(&app, None, named.as_deref()).await?;
    let store_drones = StoreDrones::of(&app, &store.url, drones);
    if store.url != CLUSTER_STORE {
        store_drones.as_ref().map_err(Failure::clone)?.run(&app, &FilesJob::TakeOver {}).await?;
    } else if let Some(epoch) = store.epoch {
        follow_claim(&app, epoch).await?;
    } else {
        take_over_built_in(&app, &query).await?;
    }
    let owned = app.read_back().await?.view.owned_files_store(&store.url)?;
    if let Some(epoch) =
        store.epoch.filter(|epoch| *epoch > 1 && owned.as_ref().is_some_and(|it| it.epoch == *epoch))
    {
        let connected = store_drones.map(|drones| drones.data_ids()).unwrap_or_default();
        replace::await_files(&app, &store.url, epoch, connected).await?;
    }
    Ok(Json(FilesStoreInfo { epoch: owned.map(|store| store.epoch), ..store }))
}

async fn prepare_take_over(State(app): State<App>, write: Write) -> Result<Json<TakeOverPlan>, Failure> {
    write.no_body()?;
    Ok(Json(take_over::prepare(&app).await?))
}

async fn take_over_built_in(app: &App, query: &QueryArgs) -> Result<(), Failure> {
    take_over::take_over(app, query.flag("accept_loss")?).await
}
