//! Commands in a key's backend. Each request is relayed to the drone, which has the command's state.

use super::check_key;
use crate::app::{App, Consistency};
use crate::drones::relayed_jobs::{RelayedJob, is_cut_off};
use crate::error::Failure;
use crate::http::args::{PathArgs, QueryArgs, Write, backend_in_path};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::secrets::ids;
use crate::wakeups::Topic;
use axum::Json;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::http::header::{ACCEPT, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use holdfast_api::backend::message;
use holdfast_api::bulk::{self, PAYLOAD_BYTES_MAX};
use holdfast_api::exec::{
    CHUNK_BYTES_MAX, ExecAction, ExecCaller, ExecClosed, ExecFailure, ExecInput, ExecInputTaken, ExecOutput,
    ExecQuery, ExecReply, ExecRequest, ExecResult, ExecStarted, INPUT_PATH, POLL_TIMEOUT,
};
use holdfast_api::names::check_text;
use holdfast_api::schemas::{integer, text};
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_keys::KeyReads;
use holdfast_raft_store::ReadPoint;
use holdfast_state::backends::{BackendReads, BackendRecord, Demand, DroneReads, DroneRecord};
use holdfast_state::templates::VersionReads;
use holdfast_types::KeyName;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout, timeout_at};

const ID_BYTES_MAX: usize = 64;
const DRONE_TIMEOUT: Duration = POLL_TIMEOUT.saturating_add(Duration::from_secs(4));
/// How long an exec request waits for a starting backend. It is short because the client times out after 12
/// s, and the drone's reply may take most of that.
const READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Extra time for a silent drone to find a new leader, before its commands count as lost.
const RECONNECT_MS: u64 = 10_000;
/// How long to look for a command whose start got no response.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(3);
const LOOKUP_PAUSE: Duration = Duration::from_millis(100);

pub fn routes() -> Vec<Route> {
    let of_command = |operation: Operation| {
        operation
            .of_backend()
            .in_path("id", text(ID_BYTES_MAX), "The `id` of the command.")
            .refuses(
                404,
                "`NotFound`: the command was closed or abandoned, or its drone is lost or was restarted. \
                 Its outcome is unknown, so starting it again may run it twice.",
            )
            .refuses(409, "`ChangeUnsafe`: the drone has `--no-exec` or is Plane's.")
            .refuses(503, "`NoLeader`, `Overloaded`: also if the drone does not respond. Repeat the request.")
    };
    vec![
        Operation::post("/ctrl/key/exec", "execInKey", "Start a command in a key's backend")
            .about(
                "It has the backend's user, variables, files and limits, and ends with the backend. It is closed if no \
                 request about it comes for 60 s, or its access token is revoked.",
            )
            .body::<ExecRequest>()
            .answers::<ExecStarted>("It runs. Read its output to the end, and then close it.")
            .refuses(404, "`NotFound`: no backend of the key is running, or it has ended before it was ready. A connect starts one.")
            .refuses(409, "`ChangeUnsafe`: the drone has `--no-exec` or is Plane's, or the backend has 64 commands. \
                 `ChangeInProgress`: the backend has not become ready within 2 s; repeat the request.")
            .serve(Users::AuditedConnectors, start),
        of_command(Operation::post(INPUT_PATH, "sendExecInput", "Send input to a command"))
            .about(
                "After a response with `bulk_bytes`, the body may be `application/vnd.holdfast.bulk`: the JSON \
                 without `data`, a zero byte, the data's length in four big-endian bytes, and the data.",
            )
            .body::<ExecInput>()
            .answers::<ExecInputTaken>("It waits up to 5 s for the command to read.")
            .serve(Users::Connectors, input),
        of_command(Operation::get("/ctrl/b/{backend}/exec/{id}/output", "getExecOutput", "Read a command's output"))
            .about(
                "With `Accept: application/vnd.holdfast.bulk`, a large `stdout` follows the JSON in the same way \
                 as bulk input.",
            )
            .query("after", integer(0, u64::MAX), "The `sequence` of the last response, which is dropped now.")
            .answers::<ExecOutput>("It waits up to 5 s for output. `exit` comes once the key's files are saved.")
            .serve(Users::Connectors, output),
        of_command(Operation::delete("/ctrl/b/{backend}/exec/{id}", "closeExec", "Close a command"))
            .answers::<ExecClosed>("It is forgotten. If it was still running, it is ended with its children.")
            .serve(Users::Connectors, close),
    ]
}

fn query_about((backend, id): (String, String), action: ExecAction) -> ExecQuery {
    ExecQuery { backend, id, action, bulk: false, caller: None }
}

async fn ask_drone(
    app: &App,
    caller: &Caller,
    backend: &BackendRecord,
    mut query: ExecQuery,
) -> Result<ExecReply, Failure> {
    let name = &backend.drone.name;
    let is_start = matches!(query.action, ExecAction::Start(_));
    let ReadPoint { view, now_ms, applied, .. } = app.store.local();
    query.caller =
        caller.digest().map(|digest| ExecCaller { digest: digest.to_owned(), known_at_index: applied });
    let drone = view.drone(backend.drone.id)?;
    // Allow time to reconnect, since a drone between two sessions still has the command's result.
    let is_silent =
        |(drone, demand): (_, Demand)| demand.is_silent(drone, now_ms.saturating_sub(RECONNECT_MS));
    let is_lost = backend.state().status() == BackendStatus::Terminated
        && drone.as_ref().zip(view.demand()?).is_none_or(is_silent);
    let result = match drone {
        Some(drone) if is_start => start_once(app, &drone, query).await,
        Some(drone) => RelayedJob::new(&drone, query, DRONE_TIMEOUT).run(&app.store, &app.sessions).await,
        None => None,
    };
    let (kind, why) = match result {
        Some(Ok(reply)) => return Ok(reply),
        Some(Err(ExecFailure::NotFound(why))) => (ApiErrorKind::NotFound, why),
        Some(Err(ExecFailure::Refused(why))) => (ApiErrorKind::ChangeUnsafe, why),
        Some(Err(ExecFailure::Failed(why))) if is_start => (ApiErrorKind::OutcomeUnknown, why),
        _ if is_lost => (ApiErrorKind::NotFound, "it is not connected, and the backend has ended".to_owned()),
        Some(Err(ExecFailure::Failed(why))) => (ApiErrorKind::Overloaded, why),
        None => (ApiErrorKind::Overloaded, "it is not connected".to_owned()),
    };
    Err(Failure::new(kind, format!("drone {name}: {}", message(&why))))
}

/// Starts a command at most once. If the response is lost, asks the drone whether it has the command.
async fn start_once(app: &App, drone: &DroneRecord, start: ExecQuery) -> Option<ExecResult> {
    // To check whether the drone has the command, send it empty input, which is harmless.
    let lookup = ExecQuery { action: ExecAction::Input(ExecInput::default()), ..start.clone() };
    let result = RelayedJob::new(drone, start, DRONE_TIMEOUT).run(&app.store, &app.sessions).await;
    if !matches!(&result, Some(Err(failure)) if is_cut_off::<ExecQuery>(failure)) {
        return result;
    }
    let lookup = RelayedJob::new(drone, lookup, LOOKUP_TIMEOUT);
    let found = async {
        // Poll until the drone knows the command, which it does not while the command is still starting.
        while !matches!(lookup.run(&app.store, &app.sessions).await, Some(Ok(_))) {
            sleep(LOOKUP_PAUSE).await;
        }
    };
    if timeout(LOOKUP_TIMEOUT, found).await.is_ok() { Some(Ok(ExecReply::Done)) } else { result }
}

fn unexpected_reply() -> Failure {
    Failure::internal("the drone's response does not fit the request")
}

/// Waits until the backend is recorded as ready. If it never becomes ready, its files may be rolled back,
/// which would undo a command's writes.
async fn wait_until_ready(app: &App, id: &str) -> Result<BackendRecord, Failure> {
    let mut subscription = app.wakeups.subscribe(Topic::Backend(id.to_owned()));
    let deadline = Instant::now() + READY_TIMEOUT;
    loop {
        let backend = app.store.local().view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
        if backend.was_ready() {
            return Ok(backend);
        }
        if backend.state().status() == BackendStatus::Terminated {
            let why = format!("the key's backend has ended before it was ready: {}", backend.failure(id));
            return Err(Failure::not_found(why));
        }
        if timeout_at(deadline, subscription.changed()).await.is_err() {
            let why = "the key's backend is not ready yet, so the command has not started; try again";
            return Err(Failure::new(ApiErrorKind::ChangeInProgress, why));
        }
    }
}

async fn start(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<ExecStarted>, Failure> {
    let request: ExecRequest = write.json()?;
    let key = KeyName { namespace: &request.namespace, name: &request.name };
    check_key(key)?;
    request.check_command()?;
    caller.check_namespace(&request.namespace)?;
    let _slot = app.open.waiting_connects.take()?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let held = view.key(key)?;
    let Some(id) = held.as_ref().and_then(|held| held.backend_id()) else {
        return Err(Failure::not_found("no backend of the key is running; start one from its template"));
    };
    if caller.needs_grants()
        && let Some(from) = view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?.template
        // If the template version is no longer stored, assume that it had secrets.
        && view.template_version(&from.name, from.version)?.is_none_or(|it| it.template.has_secrets())
    {
        let why = "a tenant cannot run commands in a backend whose template has `env`, `key_env` or code, because a \
                   command could read those; use a token without --namespace, or a template without them";
        return Err(Failure::forbidden(why));
    }
    let backend = wait_until_ready(&app, id).await?;
    let started = ExecStarted { backend: id.to_owned(), id: ids::secret() };
    let query = query_about((id.to_owned(), started.id.clone()), ExecAction::Start(request));
    ask_drone(&app, &caller, &backend, query).await?;
    Ok(Json(started))
}

async fn pass_on(app: &App, caller: &Caller, query: ExecQuery) -> Result<ExecReply, Failure> {
    backend_in_path(&query.backend)?;
    check_text("id", &query.id, ID_BYTES_MAX)?;
    let _slot = app.open.waiting_connects.take()?;
    let backend = app.backend(&query.backend).await?;
    caller.check_namespace(&backend.key.namespace)?;
    ask_drone(app, caller, &backend, query).await
}

async fn input(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    headers: HeaderMap,
    write: Write,
) -> Result<Json<ExecInputTaken>, Failure> {
    let (input, bytes_max) = if headers.get(CONTENT_TYPE).is_some_and(|it| it == bulk::MEDIA_TYPE) {
        let invalid =
            |error: serde_json::Error| Failure::invalid("body", format!("is not bulk input: {error}"));
        (bulk::decode::<ExecInput>(&write.body).map_err(invalid)?, PAYLOAD_BYTES_MAX)
    } else {
        (write.json::<ExecInput>()?, CHUNK_BYTES_MAX)
    };
    if input.data.len() > bytes_max {
        let problem = format!("has {} bytes, at most {bytes_max} are allowed", input.data.len());
        return Err(Failure::invalid("data", problem));
    }
    let query = ExecQuery { bulk: true, ..query_about(path, ExecAction::Input(input)) };
    match pass_on(&app, &caller, query).await? {
        ExecReply::Input(taken) => Ok(Json(taken)),
        _ => Err(unexpected_reply()),
    }
}

async fn output(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    query: QueryArgs,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let after = query.text("after")?.map_or(Ok(0), str::parse);
    let after = after.map_err(|_| Failure::invalid("after", "must be the `sequence` of a response"))?;
    let accepted = headers.get(ACCEPT).and_then(|it| it.to_str().ok());
    let accepts_bulk = accepted.is_some_and(|it| it.contains(bulk::MEDIA_TYPE));
    let query = ExecQuery { bulk: accepts_bulk, ..query_about(path, ExecAction::Output(after)) };
    match pass_on(&app, &caller, query).await? {
        ExecReply::Output(output) if accepts_bulk => {
            let body = bulk::encode(output).map_err(Failure::internal)?;
            Ok(([(CONTENT_TYPE, bulk::MEDIA_TYPE)], body).into_response())
        }
        ExecReply::Output(output) => Ok(Json(output).into_response()),
        _ => Err(unexpected_reply()),
    }
}

async fn close(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    write: Write,
) -> Result<Json<ExecClosed>, Failure> {
    write.no_body()?;
    pass_on(&app, &caller, query_about(path, ExecAction::Close)).await?;
    Ok(Json(ExecClosed { updated: true }))
}
