//! `/ctrl/b/{backend}/logs`: a backend's output, from its drone.
//!
//! Drones have their sessions with the leader, and clients ask it, so this is nearly always the right controller. Another one
//! passes the request on.

use super::args::{Clients, PathArgs, QueryArgs, backend_in_path};
use super::caller::Caller;
use super::passed_on::{pass_on, was_passed_on};
use super::sse::{KEEP_ALIVE, UNBUFFERED};
use crate::app::{App, Consistency};
use crate::drones::live_sessions::LogsWanted;
use crate::error::Failure;
use crate::limits::client_limits::Client;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use holdfast_api::ApiErrorKind;
use holdfast_api::drone::LogLines;
use holdfast_api::headers::{OUTPUT_KEEP_ALIVE, OUTPUT_WITH_KEEP_ALIVES};
use holdfast_core::records::DroneRecord;
use std::convert::Infallible;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

/// Lines if the request names no number.
pub const TAIL_DEFAULT: usize = 100;
/// Most lines that can be asked for. A drone looks for them in the last MiB.
pub const TAIL_MAX: usize = 10_000;
/// How long the drone, or the controller with its session, may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Messages of a drone that wait for a slow reader: 16 KiB of output each.
const WAITING_MAX: usize = 64;

/// GET `/ctrl/b/{backend}/logs?tail=&follow=`: lines of text.
pub async fn logs(
    State(app): State<App>,
    caller: Caller,
    Clients(client): Clients,
    PathArgs(id): PathArgs<String>,
    query: QueryArgs,
    uri: Uri,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let id = backend_in_path(&id)?;
    let tail = match query.text("tail")?.map(str::parse::<usize>) {
        None => TAIL_DEFAULT,
        Some(Ok(tail)) if tail <= TAIL_MAX => tail,
        Some(_) => return Err(Failure::invalid("tail", format!("must be a number from 0 to {TAIL_MAX}"))),
    };
    let follow = match query.text("follow")? {
        None | Some("false") => false,
        Some("true" | "") => true,
        Some(_) => return Err(Failure::invalid("follow", "must be true or false")),
    };
    let point = app.read(Consistency::Linearizable).await?;
    let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    caller.check_namespace(&backend.key.namespace)?;
    caller.check_template(backend.template_name())?;
    let drone = point
        .view
        .drone(backend.drone.id)?
        .ok_or_else(|| Failure::not_found(format!("{id} ran on {}, which is gone", backend.drone.name)))?;
    if drone.session.controller != app.store.id() && !was_passed_on(&headers) {
        let answer = pass_on(&app, drone.session.controller, &uri, &headers, 2 * ANSWER_TIMEOUT).await;
        return answer.map(|answer| (UNBUFFERED, answer).into_response()).ok_or_else(|| no_answer(&drone));
    }
    // The address of a request that was passed on is that of a controller.
    let client = client.filter(|_| caller.token().is_some() || !was_passed_on(&headers));
    let place =
        app.log_readers.begin(client.map(|client| Client::On(drone.name.clone(), Box::new(client))))?;
    let (to, mut lines) = mpsc::channel(WAITING_MAX);
    let wanted = LogsWanted { backend: id.to_owned(), tail, follow, to };
    if !app.sessions.read_logs(&drone.session.id, wanted) {
        return Err(no_answer(&drone));
    }
    let first = timeout(ANSWER_TIMEOUT, lines.recv()).await.ok().flatten();
    let first = first.ok_or_else(|| no_answer(&drone))?;
    if let Some(problem) = first.problem.as_ref().filter(|_| first.lines.is_empty()) {
        return Err(Failure::not_found(format!("{} has no output of {id}: {problem}", drone.name)));
    }
    let keeps_alive = headers.get(header::ACCEPT).is_some_and(|accept| accept == OUTPUT_WITH_KEEP_ALIVES);
    let stream = futures::stream::unfold((Some(first), lines, place), move |(next, mut lines, place)| {
        let (app, caller) = (app.clone(), caller.clone());
        async move {
            let next = match next {
                Some(next) => Some(next),
                None => tokio::select! {
                    next = lines.recv() => next,
                    () = sleep(KEEP_ALIVE), if keeps_alive => {
                        return Some((Ok(vec![OUTPUT_KEEP_ALIVE]), (None, lines, place)));
                    }
                    () = app.stopping.cancelled() => None,
                    () = caller.withdrawn(&app) => None,
                },
            }?;
            Some((Ok::<_, Infallible>(text(&next).into_bytes()), (None, lines, place)))
        }
    });
    let content_type = if keeps_alive { OUTPUT_WITH_KEEP_ALIVES } else { "text/plain; charset=utf-8" };
    Ok((UNBUFFERED, [(header::CONTENT_TYPE, content_type)], Body::from_stream(stream)).into_response())
}

fn text(logs: &LogLines) -> String {
    let problem = logs.problem.as_ref().map(|problem| format!("[holdfast: {problem}]"));
    logs.lines.iter().chain(&problem).flat_map(|line| [line.as_str(), "\n"]).collect()
}

fn no_answer(drone: &DroneRecord) -> Failure {
    let why = if drone.is_plane() { "it is a drone of Plane" } else { "it does not answer; try again" };
    let message = format!("the output is on {}, and {why}", drone.name);
    Failure { status: Some(StatusCode::SERVICE_UNAVAILABLE), ..Failure::new(ApiErrorKind::NoLeader, message) }
}
