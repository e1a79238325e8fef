//! Commands that run in a key's backend. Each request is passed on to the drone, which has the command's state.

use super::check_key;
use crate::app::{App, Consistency};
use crate::drones::relayed_jobs::RelayedJob;
use crate::error::Failure;
use crate::http::args::{PathArgs, QueryArgs, Write, backend_in_path};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::secrets::ids;
use axum::Json;
use axum::extract::State;
use holdfast_api::backend::message;
use holdfast_api::exec::{
    CHUNK_BYTES_MAX, ExecAction, ExecInput, ExecInputTaken, ExecOutput, ExecQuery, ExecReply, ExecRequest,
    ExecStarted, POLL_TIMEOUT,
};
use holdfast_api::files_socket::FilesFailure;
use holdfast_api::http::DrainResult;
use holdfast_api::names::check_text;
use holdfast_api::schemas::{integer, text};
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_core::records::BackendRecord;
use holdfast_core::view::Demand;
use holdfast_raft_store::ReadPoint;
use std::time::Duration;

const ID_BYTES_MAX: usize = 64;
/// How long the drone may take to respond.
const DRONE_TIMEOUT: Duration = POLL_TIMEOUT.saturating_add(Duration::from_secs(4));
/// Enough for a drone to find a new leader.
const RECONNECT_MS: u64 = 10_000;

pub fn routes() -> Vec<Route> {
    let of_command = |operation: Operation| {
        operation
            .of_backend()
            .in_path("id", text(ID_BYTES_MAX), "The `id` of the command.")
            .refuses(
                404,
                "`NotFound`: the command was closed or abandoned, or its drone is lost or was restarted.",
            )
            .refuses(409, "`ChangeUnsafe`: the drone has `--no-exec` or is too old.")
            .refuses(503, "`NoLeader`, `Overloaded`: also if the drone does not respond. Repeat the request.")
    };
    vec![
        Operation::post("/ctrl/key/exec", "execInKey", "Start a command in a key's backend")
            .about(
                "It has the backend's user, variables, files and limits, and ends with the backend. It gets SIGHUP if no \
                 request about it comes for 60 s. Unknown fields are rejected.",
            )
            .body::<ExecRequest>()
            .answers::<ExecStarted>("It runs. Read its output to the end, and then close it.")
            .refuses(404, "`NotFound`: no backend of the key is running. A connect starts one.")
            .refuses(409, "`ChangeUnsafe`: the drone has `--no-exec` or is too old, or the backend has 64 commands.")
            .serve(Users::AuditedConnectors, start),
        of_command(Operation::post("/ctrl/b/{backend}/exec/{id}/input", "sendExecInput", "Send input to a command"))
            .body::<ExecInput>()
            .answers::<ExecInputTaken>("It waits up to 5 s for the command to read.")
            .serve(Users::Connectors, input),
        of_command(Operation::get("/ctrl/b/{backend}/exec/{id}/output", "getExecOutput", "Read a command's output"))
            .query("after", integer(0, u64::MAX), "The `sequence` of the last response, which is dropped now.")
            .answers::<ExecOutput>("It waits up to 5 s for output. `exit` comes once the key's files are saved.")
            .serve(Users::Connectors, output),
        of_command(Operation::delete("/ctrl/b/{backend}/exec/{id}", "closeExec", "Close a command"))
            .answers::<DrainResult>("It is forgotten. If it was still running, it gets SIGHUP.")
            .serve(Users::Connectors, close),
    ]
}

async fn ask_drone(app: &App, backend: &BackendRecord, query: ExecQuery) -> Result<ExecReply, Failure> {
    let name = &backend.drone.name;
    let is_start = matches!(query.action, ExecAction::Start(_));
    let ReadPoint { view, now_ms, .. } = app.store.local();
    let drone = view.drone(backend.drone.id)?;
    // A drone that is only between two sessions still has the command's output and its exit code.
    let is_silent =
        |(drone, demand): (_, Demand)| demand.is_silent(drone, now_ms.saturating_sub(RECONNECT_MS));
    let is_lost = backend.state().status() == BackendStatus::Terminated
        && drone.as_ref().zip(view.demand()?).is_none_or(is_silent);
    let result = match drone {
        Some(drone) => RelayedJob::new(&drone, query, DRONE_TIMEOUT).run(&app.store, &app.sessions).await,
        None => None,
    };
    let (kind, why) = match result {
        Some(Ok(reply)) => return Ok(reply),
        Some(Err(FilesFailure::NotFound(why))) => (ApiErrorKind::NotFound, why),
        Some(Err(FilesFailure::Refused(why))) => (ApiErrorKind::ChangeUnsafe, why),
        _ if is_lost => (ApiErrorKind::NotFound, "it is not connected, and the backend has ended".to_owned()),
        Some(Err(FilesFailure::Failed(why))) if is_start => (ApiErrorKind::OutcomeUnknown, why),
        Some(Err(FilesFailure::Failed(why))) => (ApiErrorKind::Overloaded, why),
        None => (ApiErrorKind::Overloaded, "it is not connected".to_owned()),
    };
    Err(Failure::new(kind, format!("drone {name}: {}", message(&why))))
}

fn unexpected_reply() -> Failure {
    Failure::new(ApiErrorKind::Other, "the drone's response does not fit the request")
}

async fn start(State(app): State<App>, caller: Caller, write: Write) -> Result<Json<ExecStarted>, Failure> {
    let request: ExecRequest = write.json()?;
    check_key(&request.name, &request.namespace)?;
    request.check_command()?;
    caller.check_namespace(&request.namespace)?;
    let _slot = app.open.waiting_connects.take()?;
    let view = app.read(Consistency::Linearizable).await?.view;
    let held = view.key(&request.namespace, &request.name)?;
    let Some(id) = held.as_ref().and_then(|held| held.backend_id()) else {
        return Err(Failure::not_found("no backend of the key is running; start one from its template"));
    };
    let backend = view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    let started = ExecStarted { backend: id.to_owned(), id: ids::secret() };
    let action = ExecAction::Start(request);
    ask_drone(&app, &backend, ExecQuery { backend: id.to_owned(), id: started.id.clone(), action }).await?;
    Ok(Json(started))
}

async fn pass_on(
    app: &App,
    caller: &Caller,
    (backend_id, id): (String, String),
    action: ExecAction,
) -> Result<ExecReply, Failure> {
    backend_in_path(&backend_id)?;
    check_text("id", &id, ID_BYTES_MAX)?;
    let _slot = app.open.waiting_connects.take()?;
    let mut backend = app.store.local().view.backend(&backend_id)?;
    if backend.is_none() {
        backend = app.read(Consistency::Linearizable).await?.view.backend(&backend_id)?;
    }
    let backend = backend.ok_or_else(|| Failure::unknown_backend(&backend_id))?;
    caller.check_namespace(&backend.key.namespace)?;
    ask_drone(app, &backend, ExecQuery { backend: backend_id, id, action }).await
}

async fn input(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    write: Write,
) -> Result<Json<ExecInputTaken>, Failure> {
    let input: ExecInput = write.json()?;
    if input.data.len() > CHUNK_BYTES_MAX {
        let problem = format!("has {} bytes, at most {CHUNK_BYTES_MAX} are allowed", input.data.len());
        return Err(Failure::invalid("data", problem));
    }
    match pass_on(&app, &caller, path, ExecAction::Input(input)).await? {
        ExecReply::Input(taken) => Ok(Json(taken)),
        _ => Err(unexpected_reply()),
    }
}

async fn output(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    query: QueryArgs,
) -> Result<Json<ExecOutput>, Failure> {
    let after = query.text("after")?.map_or(Ok(0), str::parse);
    let after = after.map_err(|_| Failure::invalid("after", "must be the `sequence` of a response"))?;
    match pass_on(&app, &caller, path, ExecAction::Output(after)).await? {
        ExecReply::Output(output) => Ok(Json(output)),
        _ => Err(unexpected_reply()),
    }
}

async fn close(
    State(app): State<App>,
    caller: Caller,
    PathArgs(path): PathArgs<(String, String)>,
    write: Write,
) -> Result<Json<DrainResult>, Failure> {
    write.ignored_body()?;
    pass_on(&app, &caller, path, ExecAction::Close).await?;
    Ok(Json(DrainResult { updated: true, remaining: None }))
}
