//! Routes that show, list and terminate backends, and revoke their connection tokens.

pub mod connect;
pub mod logs;
pub mod probe;
pub mod status_stream;

use crate::app::{App, Consistency};
use crate::connect::check_user;
use crate::error::Failure;
use crate::http::args::{PathArgs, QueryArgs, Write, backend_in_path};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::forwarding::{forward, was_forwarded};
use crate::http::operation::{JSON, NO_BACKEND, Operation, Route};
use crate::http::paging::{Cursors, filtered_page};
use crate::http::responses::{Replayable, scan, started_from, update};
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use holdfast_api::backend::public_message;
use holdfast_api::http::{BackendInfo, BackendMetrics, BackendPage, BackendStatusMessage, RevokeRequest};
use holdfast_api::limits::{KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX, LIST_LIMIT_MAX, NAME_BYTES_MAX};
use holdfast_api::names::{check_name, check_name_or_empty, check_text};
use holdfast_api::schemas::{Namespace, TemplateName, matching, of_type, text};
use holdfast_api::templates::StartedFrom;
use holdfast_api::{BackendState, TerminationKind, TerminationReason};
use holdfast_state::backends::{BackendReads, BackendRecord, BackendRows, DroneReads, DroneRecord};
use holdfast_state::entry::Changed;
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, StateError, View};
use std::time::Duration;
use utoipa::PartialSchema;
use utoipa::openapi::Type;

/// Timeout for fetching a backend's resource usage from the controller that its drone is connected to.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// Converts a backend's state to the message for the public status paths, which need no access token.
pub fn public_status(time_ms: u64, state: &BackendState) -> BackendStatusMessage {
    let status = status_message(time_ms, state);
    BackendStatusMessage { message: status.message.as_deref().map(public_message), ..status }
}

fn status_message(time_ms: u64, state: &BackendState) -> BackendStatusMessage {
    let (termination_kind, termination_reason) = match state {
        BackendState::Terminating { termination, reason, .. } => (Some(*termination), Some(*reason)),
        BackendState::HardTerminating { reason, .. } => (Some(TerminationKind::Hard), Some(*reason)),
        BackendState::Terminated { termination, reason, .. } => (*termination, *reason),
        _ => (None, None),
    };
    let (exit_code, signal, message) = match state {
        BackendState::Terminated { exit_code, signal, message, .. } => (*exit_code, *signal, message.clone()),
        _ => (None, None, None),
    };
    BackendStatusMessage {
        status: state.status(),
        termination_reason,
        termination_kind,
        exit_error: exit_code.map(|code| code != 0),
        time: time_ms,
        exit_code,
        signal,
        message,
    }
}

pub fn info(id: String, backend: BackendRecord, metrics: Option<BackendMetrics>) -> BackendInfo {
    let last = status_message(backend.history.last().map_or(0, |(at_ms, _)| *at_ms), backend.state());
    let StartedFrom { template, template_version } = started_from(&backend);
    BackendInfo {
        id,
        metrics,
        template,
        template_version,
        status: last.status,
        address: backend.state().address(),
        exit_code: last.exit_code,
        signal: last.signal,
        message: last.message,
        termination_reason: last.termination_reason.or(backend.termination_asked.map(|(_, reason)| reason)),
        termination_kind: last.termination_kind.or(backend.termination_asked.map(|(kind, _)| kind)),
        fencing_token: backend.token.0,
        created_at: backend.scheduled_at_ms(),
        status_at: last.time,
        key: backend.key,
        cluster: backend.cluster,
        drone: backend.drone.name,
    }
}

pub fn routes() -> Vec<Route> {
    let ending = |path, id, summary| {
        let answer = "The request is recorded. The status shows when the backend has terminated.";
        Operation::post(path, id, summary)
            .of_backend()
            .answers_with(JSON, of_type(Type::Null), answer)
            .recorded()
            .checks_templates()
    };
    let revoking = |path, id, answer| {
        Operation::post(path, id, "Revoke a user's connection tokens for a backend")
            .body::<RevokeRequest>()
            .answers_with(
                JSON,
                of_type(answer),
                "The tokens are invalid, and proxies close their connections.",
            )
            .recorded()
            .refuses(404, NO_BACKEND)
    };
    let end = |kind| move |app, caller, id, write| terminate(app, caller, id, write, kind);
    vec![
        Operation::get(
            "/ctrl/backends",
            "listBackends",
            "List the backends, including recently terminated ones",
        )
        .query("prefix", matching("^[a-z0-9-]*$", NAME_BYTES_MAX), "Filter by id prefix.")
        .query("key", text(KEY_NAME_BYTES_MAX), "Filter by the name of the key.")
        .query(
            "namespace",
            Namespace::schema(),
            "Filter by namespace. With `key`, by default the caller's or the empty one.",
        )
        .query("template", TemplateName::schema(), "Filter by template.")
        .paged()
        .answers::<BackendPage>("Sorted by id. With a filter a page can be empty even if more follow.")
        .checks_templates()
        .serve(Users::Readers, list),
        Operation::get("/pub/b/{backend}/status", "getBackendStatus", "Get the status of a backend")
            .of_backend()
            .reads()
            .answers::<BackendStatusMessage>("The latest status.")
            .serve_openly(status),
        ending("/ctrl/b/{backend}/soft-terminate", "softTerminate", "Terminate a backend gracefully")
            .serve(Users::Connectors, end(TerminationKind::Soft)),
        ending("/ctrl/b/{backend}/hard-terminate", "hardTerminate", "Kill a backend")
            .serve(Users::Connectors, end(TerminationKind::Hard)),
        revoking("/ctrl/b/revoke", "revokeConnectionTokens", Type::String).serve(Users::Admins, revoke),
        revoking("/ctrl/revoke", "revokeForPlane", Type::Null)
            .about("Plane's own client uses this path.")
            .serve(Users::Admins, revoke_for_plane),
    ]
}

async fn status(
    State(app): State<App>,
    PathArgs(id): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<BackendStatusMessage>, Failure> {
    let id = backend_in_path(&id)?;
    let point = app.read(query.consistency()?).await?;
    let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    let (time_ms, state) = backend.history.last().ok_or_else(|| Failure::unknown_backend(id))?;
    Ok(Json(public_status(*time_ms, state)))
}

struct Filter {
    prefix: String,
    namespace: Option<String>,
    key: Option<String>,
    template: Option<String>,
    /// The API caller. Backends that it may not see are skipped, and do not count towards the page size.
    caller: Caller,
}

impl Filter {
    fn read(query: &QueryArgs, caller: &Caller) -> Result<Self, Failure> {
        let prefix = query.text("prefix")?.unwrap_or_default();
        let key = query.text("key")?;
        let template = query.text("template")?;
        let namespace = query.text("namespace")?.or(caller.namespace()).or(key.map(|_| ""));
        check_name_or_empty("prefix", prefix)?;
        check_text("key", key.unwrap_or_default(), KEY_NAME_BYTES_MAX)?;
        check_text("namespace", namespace.unwrap_or_default(), KEY_NAMESPACE_BYTES_MAX)?;
        caller.check_namespace(namespace.unwrap_or_default())?;
        template.map(|name| check_name("template", name)).transpose()?;
        let [namespace, key, template] = [namespace, key, template].map(|text| text.map(str::to_owned));
        Ok(Self { prefix: prefix.to_owned(), namespace, key, template, caller: caller.clone() })
    }

    fn keeps(&self, backend: &BackendRecord) -> bool {
        self.namespace.as_ref().is_none_or(|namespace| *namespace == backend.key.namespace)
            && self.key.as_ref().is_none_or(|name| *name == backend.key.name)
            && self.template.as_deref().is_none_or(|name| Some(name) == backend.template_name())
            && self.caller.may_use(backend.template_name())
    }
}

/// Reads a page of backends. Only namespaces are indexed, so other filters can yield a short page.
fn page<R: ReadState>(
    view: &View<R>,
    filter: &Filter,
    cursor: Option<String>,
    limit: usize,
) -> Result<BackendRows, StateError> {
    let indexed = |cursor: Option<&str>, limit| match &filter.namespace {
        Some(namespace) => view.backends_of(namespace, &filter.prefix, cursor, limit),
        None => view.backends(&filter.prefix, cursor, limit).map(Some),
    };
    if filter.key.is_none()
        && filter.template.is_none()
        && filter.caller.templates().is_none()
        && let Some(rows) = indexed(cursor.as_deref(), limit)?
    {
        return Ok(rows);
    }
    let read = |cursor: Option<&String>| {
        let cursor = cursor.map(String::as_str);
        indexed(cursor, LIST_LIMIT_MAX)?
            .map_or_else(|| view.backends(&filter.prefix, cursor, LIST_LIMIT_MAX), Ok)
    };
    filtered_page(cursor, limit, read, |(_, backend)| Ok(filter.keeps(backend)), |(id, _)| id.clone())
}

async fn list(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let filter = Filter::read(&query, &caller)?;
    let limit = query.limit()?;
    let cursor = query.cursor()?;
    let point = app.read(query.consistency()?).await?;
    let cursors = Cursors::new(&app, caller.is_restricted()).await?;
    let cursor = cursors.position(cursor)?;
    if let Some(cursor) = &cursor
        && !caller.is_restricted()
    {
        check_name("cursor", cursor)?;
    }
    let (rows, next) = scan(move || Ok(page(&point.view, &filter, cursor, limit)?)).await?;
    let next_cursor = cursors.next_cursor(next)?;
    // If the full id was given, fetch the backend's resource usage from its drone's controller.
    if let [(id, backend)] = rows.as_slice()
        && query.text("prefix")? == Some(id)
        && query.consistency()? == Consistency::Linearizable
        && !was_forwarded(&headers)
        && let Some(drone) = running_on(&app, backend)?
        && drone.session.controller != app.store.id()
        && let Ok(Some(answer)) = forward(&app, drone.session.controller, &uri, &headers, USAGE_TIMEOUT).await
        && answer.status().is_success()
    {
        return Ok(answer);
    }
    let with_usage = move |(id, backend): (String, BackendRecord)| {
        let metrics = running_on(&app, &backend)?.and_then(|drone| app.usage.of(&drone.session.id, &id));
        Ok(info(id, backend, metrics))
    };
    let backends = scan(move || rows.into_iter().map(with_usage).collect()).await?;
    Ok(Json(BackendPage { backends, next_cursor }).into_response())
}

/// Returns the backend's drone if the backend is ready or waiting to be.
fn running_on(app: &App, backend: &BackendRecord) -> Result<Option<DroneRecord>, StateError> {
    match backend.state().address() {
        Some(_) => app.store.local().view.drone(backend.drone.id),
        None => Ok(None),
    }
}

async fn terminate(
    State(app): State<App>,
    caller: Caller,
    PathArgs(id): PathArgs<String>,
    write: Write,
    kind: TerminationKind,
) -> Result<Replayable<Json<()>>, Failure> {
    let id = backend_in_path(&id)?;
    write.no_body()?;
    caller.check_backend(&app, id).await?;
    let command = Command::Terminate { backend_id: id.to_owned(), kind, reason: TerminationReason::External };
    // Respond with `null`, as Plane does.
    Ok(update(&app, command, write).await?.with_body(Json(())))
}

/// Like [`revoke`], but responds with `null`, which Plane's client requires.
async fn revoke_for_plane(app: State<App>, write: Write) -> Result<Replayable<Json<()>>, Failure> {
    Ok(revoke(app, write).await?.with_body(Json(())))
}

async fn revoke(State(app): State<App>, write: Write) -> Result<Replayable<Json<&'static str>>, Failure> {
    let request: RevokeRequest = write.json()?;
    check_name("backend_id", &request.backend_id)?;
    check_user(&request.user)?;
    let backend = app.read(Consistency::Linearizable).await?.view.backend(&request.backend_id)?;
    if backend.as_ref().is_some_and(|backend| backend.access.static_token.is_some()) {
        let problem =
            "has one static token for all users, which cannot be revoked; terminate the backend instead";
        return Err(Failure::invalid("backend_id", problem));
    }
    let command = Command::RevokeTokens { backend_id: request.backend_id, user: request.user.clone() };
    let revoked = update(&app, command, write).await?;
    // Also revoke the user's key URLs, which lead to this backend too.
    if let Some(BackendRecord { key, template: Some(_), .. }) = backend {
        let command = Command::RevokeKeyTokens {
            namespace: key.namespace,
            name: key.name,
            user: Some(request.user),
            issuer: None,
            closes: true,
        };
        let Changed(_) = app.propose(command, None).await?.outcome.reply()?;
    }
    Ok(revoked.with_body(Json("revoked")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::BackendStatus;
    use serde_json::json;

    fn terminated(exit_code: Option<i32>) -> BackendState {
        BackendState::Terminated {
            last_status: BackendStatus::Ready,
            termination: Some(TerminationKind::Soft),
            reason: Some(TerminationReason::Swept),
            exit_code,
            signal: exit_code.map(|code| code - 128).filter(|signal| *signal > 0),
            message: exit_code.is_none().then(|| "app: No such file or directory".to_owned()),
        }
    }

    #[test]
    fn an_exit_error_is_an_exit_code_other_than_zero() {
        for (code, exit_error) in [(Some(0), Some(false)), (Some(137), Some(true)), (None, None)] {
            assert_eq!(status_message(1, &terminated(code)).exit_error, exit_error);
        }
        assert_eq!(status_message(1, &BackendState::Loading).exit_error, None);
    }

    #[test]
    fn a_status_has_planes_json_shape() {
        assert_eq!(
            serde_json::to_value(status_message(5, &terminated(Some(1)))).unwrap(),
            json!({"status": "terminated", "termination_reason": "swept", "termination_kind": "soft",
                   "exit_error": true, "time": 5, "exit_code": 1})
        );
        assert_eq!(
            serde_json::to_value(status_message(5, &terminated(Some(137)))).unwrap(),
            json!({"status": "terminated", "termination_reason": "swept", "termination_kind": "soft",
                   "exit_error": true, "time": 5, "exit_code": 137, "signal": 9})
        );
        assert_eq!(
            serde_json::to_value(status_message(5, &terminated(None))).unwrap(),
            json!({"status": "terminated", "termination_reason": "swept", "termination_kind": "soft",
                   "time": 5, "message": "app: No such file or directory"})
        );
        assert_eq!(
            serde_json::to_value(status_message(5, &BackendState::Loading)).unwrap(),
            json!({"status": "loading", "time": 5})
        );
    }
}
