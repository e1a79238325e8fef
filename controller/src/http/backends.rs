//! Backends: their status, their listing, their end, and their users' tokens.

use super::answers::{Page, Replayable, scan, started_from, update};
use super::args::{PathArgs, QueryArgs, Write, backend_in_path, bad_cursor, encode_cursor};
use super::caller::Caller;
use super::passed_on::{pass_on, was_passed_on};
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::secrets::token::{seal_position, unseal_position};
use axum::Json;
use axum::extract::State;
use axum::http::{HeaderMap, Uri};
use axum::response::{IntoResponse, Response};
use holdfast_api::http::{BackendInfo, BackendMetrics, BackendStatusMessage, RevokeRequest};
use holdfast_api::limits::{LIST_LIMIT_MAX, USER_BYTES_MAX};
use holdfast_api::names::{check_name, check_name_or_empty, check_text};
use holdfast_api::templates::Extended;
use holdfast_api::{ApiErrorKind, BackendState, TerminationKind, TerminationReason};
use holdfast_core::command::Command;
use holdfast_core::kv::{ReadState, StateError};
use holdfast_core::outcome::Outcome;
use holdfast_core::records::{BackendRecord, DroneRecord};
use holdfast_core::view::{BackendRows, View};
use std::time::Duration;

/// Most records, in pages of [`LIST_LIMIT_MAX`], that are read for a page of one namespace's backends without their index.
const PAGES_READ_MAX: usize = 10;
/// How long the controller with a drone's session may take. After that a backend is shown without its use.
const USAGE_TIMEOUT: Duration = Duration::from_millis(500);

/// How and why a backend in this state ends, if it does.
fn termination(state: &BackendState) -> (Option<TerminationKind>, Option<TerminationReason>) {
    match state {
        BackendState::Terminating { termination, reason, .. } => (Some(*termination), Some(*reason)),
        BackendState::HardTerminating { reason, .. } => (Some(TerminationKind::Hard), Some(*reason)),
        BackendState::Terminated { termination, reason, .. } => (*termination, *reason),
        _ => (None, None),
    }
}

/// Exit code, signal and message of a backend that has ended.
fn exit(state: &BackendState) -> (Option<i32>, Option<i32>, Option<String>) {
    match state {
        BackendState::Terminated { exit_code, signal, message, .. } => (*exit_code, *signal, message.clone()),
        _ => (None, None, None),
    }
}

/// A recorded state as the status paths show it.
pub fn status_message(time_ms: u64, state: &BackendState) -> BackendStatusMessage {
    let (termination_kind, termination_reason) = termination(state);
    let (exit_code, signal, message) = exit(state);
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

fn info(id: String, backend: BackendRecord, metrics: Option<BackendMetrics>) -> BackendInfo {
    let state = backend.state();
    let (termination_kind, termination_reason) = termination(state);
    let (exit_code, signal, message) = exit(state);
    BackendInfo {
        id,
        metrics,
        status: state.status(),
        address: state.address(),
        exit_code,
        signal,
        message,
        termination_reason: termination_reason.or(backend.termination_asked.map(|(_, reason)| reason)),
        termination_kind: termination_kind.or(backend.termination_asked.map(|(kind, _)| kind)),
        fencing_token: backend.token,
        created_at: backend.scheduled_at_ms(),
        status_at: backend.history.last().map_or(0, |(at_ms, _)| *at_ms),
        key: backend.key,
        cluster: backend.cluster,
        drone: backend.drone.name,
    }
}

/// GET `/pub/b/{backend}/status`.
pub async fn status(
    State(app): State<App>,
    PathArgs(id): PathArgs<String>,
    query: QueryArgs,
) -> Result<Json<BackendStatusMessage>, Failure> {
    let id = backend_in_path(&id)?;
    let point = app.read(query.consistency()?).await?;
    let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    let (time_ms, state) = backend.history.last().ok_or_else(|| Failure::unknown_backend(id))?;
    Ok(Json(status_message(*time_ms, state)))
}

/// A page of the backends of one namespace. Until they are indexed, at format level 2, it is filtered from those of all
/// namespaces. If there are very many, it can then hold few or none although its own follow.
fn of_namespace<R: ReadState>(
    view: &View<R>,
    namespace: &str,
    prefix: &str,
    mut cursor: Option<String>,
    limit: usize,
) -> Result<BackendRows, StateError> {
    if let Some(rows) = view.backends_of(namespace, prefix, cursor.as_deref(), limit)? {
        return Ok(rows);
    }
    let mut found: Vec<(String, BackendRecord)> = Vec::new();
    for _ in 0..PAGES_READ_MAX {
        let (rows, next) = view.backends(prefix, cursor.as_deref(), LIST_LIMIT_MAX)?;
        for row in rows.into_iter().filter(|(_, backend)| backend.key.namespace == namespace) {
            if found.len() == limit {
                let last = found.last().map(|(id, _)| id.clone());
                return Ok((found, last));
            }
            found.push(row);
        }
        cursor = next;
        if cursor.is_none() {
            break;
        }
    }
    Ok((found, cursor))
}

/// GET `/ctrl/backends?prefix=&limit=&cursor=`.
pub async fn list(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let prefix = query.text("prefix")?.unwrap_or_default().to_owned();
    check_name_or_empty("prefix", &prefix)?;
    let (limit, cursor) = (query.limit()?, query.cursor()?);
    let point = app.read(query.consistency()?).await?;
    let (rows, next) = match caller.namespace().map(str::to_owned) {
        None if caller.templates().is_none() => {
            if let Some(cursor) = &cursor {
                check_name("cursor", cursor)?;
            }
            scan(move || Ok(point.view.backends(&prefix, cursor.as_deref(), limit)?)).await?
        }
        namespace => {
            let secret = &app.cluster().await?.token_secret;
            let unseal = |sealed: String| unseal_position(secret, &sealed).ok_or_else(bad_cursor);
            let cursor = cursor.map(unseal).transpose()?;
            let page = scan(move || match namespace {
                Some(namespace) => Ok(of_namespace(&point.view, &namespace, &prefix, cursor, limit)?),
                None => Ok(point.view.backends(&prefix, cursor.as_deref(), limit)?),
            });
            let (mut rows, next) = page.await?;
            rows.retain(|(_, backend)| caller.may_use(backend.template_name()));
            let sealed = next.map(|id| seal_position(secret, &id)).transpose();
            (rows, sealed.map_err(|error| Failure::new(ApiErrorKind::Other, error.to_string()))?)
        }
    };
    // Only the controller with the drone's session knows what a backend uses. It is asked for one that is named in full.
    if let [(id, backend)] = rows.as_slice()
        && query.text("prefix")? == Some(id)
        && query.consistency()? == Consistency::Linearizable
        && !was_passed_on(&headers)
        && let Some(drone) = running_on(&app, backend)?
        && drone.session.controller != app.store.id()
        && let Some(answer) = pass_on(&app, drone.session.controller, &uri, &headers, USAGE_TIMEOUT).await
        && answer.status().is_success()
    {
        return Ok(answer);
    }
    let with_usage = move |(id, backend): (String, BackendRecord)| {
        let metrics = running_on(&app, &backend)?.and_then(|drone| app.usage.of(&drone.session.id, &id));
        Ok(Extended { more: started_from(&backend), base: info(id, backend, metrics) })
    };
    let rows = scan(move || rows.into_iter().map(with_usage).collect()).await?;
    Ok(Json(Page { name: "backends", rows, index: None, next_cursor: next.as_deref().map(encode_cursor) })
        .into_response())
}

/// The drone of a backend that is ready, or about to be.
fn running_on(app: &App, backend: &BackendRecord) -> Result<Option<DroneRecord>, StateError> {
    match backend.state().address() {
        Some(_) => app.store.local().view.drone(backend.drone.id),
        None => Ok(None),
    }
}

/// POST `/ctrl/b/{backend}/soft-terminate` and `/hard-terminate`.
pub async fn terminate(
    State(app): State<App>,
    caller: Caller,
    PathArgs(id): PathArgs<String>,
    write: Write,
    kind: TerminationKind,
) -> Result<Replayable<Json<()>>, Failure> {
    let id = backend_in_path(&id)?;
    write.ignored_body()?;
    caller.check_backend(&app, id).await?;
    let command = Command::Terminate { backend_id: id.to_owned(), kind, reason: TerminationReason::External };
    // Plane answers `null`.
    Ok(update(&app, command, write).await?.with_body(Json(())))
}

/// POST `/ctrl/revoke`, where Plane's own client asks. It reads `null` only.
pub async fn revoke_for_plane(app: State<App>, write: Write) -> Result<Replayable<Json<()>>, Failure> {
    Ok(revoke(app, write).await?.with_body(Json(())))
}

/// POST `/ctrl/b/revoke`.
pub async fn revoke(State(app): State<App>, write: Write) -> Result<Replayable<Json<&'static str>>, Failure> {
    let request: RevokeRequest = write.json()?;
    check_name("backend_id", &request.backend_id)?;
    check_text("user", &request.user, USER_BYTES_MAX)?;
    let backend = app.read(Consistency::Linearizable).await?.view.backend(&request.backend_id)?;
    if backend.as_ref().is_some_and(|backend| backend.access.static_token.is_some()) {
        let problem =
            "has one static token for all users, which cannot be revoked; terminate the backend instead";
        return Err(Failure::invalid("backend_id", problem));
    }
    let command = Command::RevokeTokens { backend_id: request.backend_id, user: request.user.clone() };
    let revoked = update(&app, command, write).await?;
    // The user's key URLs lead to this backend too.
    if let Some(BackendRecord { key, template: Some(_), .. }) = backend {
        let command =
            Command::RevokeKeyTokens { namespace: key.namespace, name: key.name, user: Some(request.user) };
        if let Outcome::Refused(refusal) = app.propose(command, None).await?.outcome {
            return Err(refusal.into());
        }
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
