//! `/ctrl/b/{backend}/logs`: a backend's output, from its drone.
//!
//! Drones have their sessions with the leader, and clients ask it, so this is nearly always the right controller. Another one
//! forwards the request.
//!
//! Output that is incomplete ends with a line that says why, and the response is then aborted, so no client takes it for whole.

use crate::app::{App, Consistency};
use crate::drones::live_sessions::LogsWanted;
use crate::error::Failure;
use crate::http::args::{Clients, PathArgs, QueryArgs, backend_in_path};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::forwarding::{forward, was_forwarded};
use crate::http::operation::{Operation, Route};
use crate::http::responses::{KEEP_ALIVE, UNBUFFERED};
use crate::limits::client_limits::Client;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use holdfast_api::ApiErrorKind;
use holdfast_api::drone::LogLines;
use holdfast_api::headers::{OUTPUT_KEEP_ALIVE, OUTPUT_WITH_KEEP_ALIVES};
use holdfast_api::schemas::{integer, of_type};
use holdfast_core::records::DroneRecord;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use utoipa::openapi::Type;

/// Lines if the request names no number.
pub const TAIL_DEFAULT: usize = 100;
/// Most lines that can be asked for. A drone looks for them in the last MiB.
pub const TAIL_MAX: usize = 10_000;
/// How long the drone, or the controller with its session, may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Time for the last line to be sent before a response is aborted, which discards what is not sent.
const ABORT_DELAY: Duration = Duration::from_millis(100);
/// Messages of a drone that wait for a slow reader: 16 KiB of output each.
const WAITING_MAX: usize = 64;

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/b/{backend}/logs", "getBackendLogs", "Read the output of a backend")
            .of_backend()
            .query(
                "tail",
                integer(0, TAIL_MAX as u64).default(Some(TAIL_DEFAULT.into())),
                "Number of trailing lines.",
            )
            .query("follow", of_type(Type::Boolean), "Stream until the backend terminates.")
            .answers_with("text/plain", of_type(Type::String), "Lines of text.")
            .refuses(404, "`NotFound`: there is no such backend, or its output is gone.")
            .refuses(
                503,
                "`NoLeader`: also returned if the drone does not respond or is a Plane drone. `Overloaded`.",
            )
            .checks_templates()
            .serve(Users::Connectors, logs),
    ]
}

/// GET `/ctrl/b/{backend}/logs`: lines of text.
async fn logs(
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
    let follow = query.flag("follow")?;
    let point = app.read(Consistency::Linearizable).await?;
    let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
    caller.check_namespace(&backend.key.namespace)?;
    caller.check_template(backend.template_name())?;
    if !backend.owns_output() {
        return Err(Failure::not_found(format!("{id} has no output: it has not started")));
    }
    let drone = point
        .view
        .drone(backend.drone.id)?
        .ok_or_else(|| Failure::not_found(format!("{id} ran on {}, which is gone", backend.drone.name)))?;
    if drone.session.controller != app.store.id() && !was_forwarded(&headers) {
        let answer = forward(&app, drone.session.controller, &uri, &headers, 2 * ANSWER_TIMEOUT).await?;
        return answer.map(|answer| (UNBUFFERED, answer).into_response()).ok_or_else(|| no_answer(&drone));
    }
    // The address of a request that was forwarded is that of a controller.
    let client = client.filter(|_| caller.token().is_some() || !was_forwarded(&headers));
    let slot =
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
    let messages = stream::unfold(Some((Some(first), lines, slot)), move |open| {
        let app = app.clone();
        let caller = caller.clone();
        async move {
            let (next, mut lines, slot) = open?;
            let next = match next {
                Some(next) => next,
                None => tokio::select! {
                    next = lines.recv() => next.unwrap_or_else(|| {
                        cut_short("the drone's session has ended, or the output was not read in time")
                    }),
                    () = sleep(KEEP_ALIVE), if keeps_alive => {
                        return Some(((vec![OUTPUT_KEEP_ALIVE], None), Some((None, lines, slot))));
                    }
                    () = app.stopping.cancelled() => cut_short("this controller is stopping"),
                    () = caller.withdrawn(&app) => cut_short("the access token was revoked or has expired"),
                },
            };
            Some(((text(&next).into_bytes(), next.problem), (!next.last).then_some((None, lines, slot))))
        }
    });
    let stream = messages.flat_map(|(bytes, problem)| {
        let abort = stream::iter(problem).then(|problem| async {
            sleep(ABORT_DELAY).await;
            Err(io::Error::other(problem))
        });
        stream::iter([Ok(bytes)]).chain(abort)
    });
    let content_type = if keeps_alive { OUTPUT_WITH_KEEP_ALIVES } else { "text/plain; charset=utf-8" };
    Ok((UNBUFFERED, [(header::CONTENT_TYPE, content_type)], Body::from_stream(stream)).into_response())
}

/// The last message of output that is incomplete.
fn cut_short(reason: &str) -> LogLines {
    LogLines {
        last: true,
        problem: Some(format!("the output is cut short: {reason}")),
        ..LogLines::default()
    }
}

fn text(logs: &LogLines) -> String {
    let problem = logs.problem.as_ref().map(|problem| format!("[holdfast: {problem}]"));
    logs.lines.iter().chain(&problem).flat_map(|line| [line.as_str(), "\n"]).collect()
}

fn no_answer(drone: &DroneRecord) -> Failure {
    let why = if drone.is_plane() {
        "it is a drone of Plane"
    } else {
        "that drone is not connected or does not respond; see `holdfast drones list`"
    };
    let message = format!("the output is on {}, and {why}", drone.name);
    Failure { status: Some(StatusCode::SERVICE_UNAVAILABLE), ..Failure::new(ApiErrorKind::NoLeader, message) }
}
