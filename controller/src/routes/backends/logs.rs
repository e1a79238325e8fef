//! `/ctrl/b/{backend}/logs`: a backend's output, and the reading of any text from a drone.
//!
//! Drones and clients both connect to the leader, so a request rarely has to be forwarded.
//!
//! Incomplete output ends with a line that says why, and the response is aborted so that clients notice.

use crate::app::{App, Consistency};
use crate::drones::live_sessions::{LogsWanted, WantedText};
use crate::error::Failure;
use crate::http::args::{Clients, PathArgs, QueryArgs, backend_in_path};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::forwarding::{forward, was_forwarded};
use crate::http::operation::{Operation, Route};
use crate::http::responses::{KEEP_ALIVE, UNBUFFERED};
use crate::limits::client_limits::{Client, ClientSlot};
use axum::body::Body;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, Uri, header};
use axum::response::{IntoResponse, Response};
use futures::{StreamExt, stream};
use holdfast_api::ApiErrorKind;
use holdfast_api::drone::LogLines;
use holdfast_api::headers::{OUTPUT_KEEP_ALIVE, OUTPUT_WITH_KEEP_ALIVES};
use holdfast_api::output::{TAIL_MAX, TextSource};
use holdfast_api::schemas::{integer, of_type};
use holdfast_raft_store::ReadPoint;
use holdfast_state::access::RevocationReads;
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads, DroneRecord};
use holdfast_state::files::FileReads;
use serde::de::DeserializeOwned;
use std::io;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use utoipa::openapi::Type;

pub const TAIL_DEFAULT: usize = 100;
/// Largest response of a drone or of another controller that is not streamed.
const COLLECTED_BYTES_MAX: usize = 1024 * 1024;
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Delay before aborting a response, so that its last line is flushed first.
const ABORT_DELAY: Duration = Duration::from_millis(100);
/// A drone that has been silent for longer is not asked for output.
const GONE_AFTER_MS: u64 = 60_000;
/// Messages buffered for a slow reader, each with up to 16 KiB of output.
const WAITING_MAX: usize = 64;

pub fn routes() -> Vec<Route> {
    let operation =
        Operation::get("/ctrl/b/{backend}/logs", "getBackendLogs", "Read the output of a backend");
    vec![
        responds_with_output(operation.of_backend())
            .query("follow", of_type(Type::Boolean), "Stream until the backend terminates.")
            .checks_templates()
            .serve(Users::Connectors, logs),
    ]
}

/// Adds to the OpenAPI description of a route that calls [`DroneReader::stream`].
pub fn responds_with_output(operation: Operation) -> Operation {
    operation
        .query(
            "tail",
            integer(0, TAIL_MAX as u64).default(Some(TAIL_DEFAULT.into())),
            "Number of trailing lines.",
        )
        .answers_with("text/plain", of_type(Type::String), "Lines of text.")
        .refuses(404, "`NotFound`: there is no such backend, or its output or its drone is gone.")
        .refuses(
            503,
            "`NoLeader`: also returned if the drone does not respond or is a Plane drone. `Overloaded`.",
        )
}

pub fn tail_in_query(query: &QueryArgs) -> Result<usize, Failure> {
    match query.text("tail")?.map(str::parse::<usize>) {
        None => Ok(TAIL_DEFAULT),
        Some(Ok(tail)) if tail <= TAIL_MAX => Ok(tail),
        Some(_) => Err(Failure::invalid("tail", format!("must be a number from 0 to {TAIL_MAX}"))),
    }
}

async fn logs(
    reader: DroneReader,
    PathArgs(id): PathArgs<String>,
    query: QueryArgs,
) -> Result<Response, Failure> {
    let id = backend_in_path(&id)?;
    let tail = tail_in_query(&query)?;
    let follow = query.flag("follow")?;
    let (point, backend) = reader.backend(id).await?;
    if !backend.owns_output() {
        return Err(Failure::not_found(format!("{id} has no output: it has not started")));
    }
    if backend.token.index() < point.view.deleted_at_index(&backend.key)? {
        return Err(Failure::not_found(format!("{id} has no output: its key was deleted")));
    }
    let drone = point
        .view
        .drone(backend.drone.id)?
        .ok_or_else(|| Failure::not_found(format!("{id} ran on {}, which is gone", backend.drone.name)))?;
    if backend.lost_at_ms().is_some_and(|at_ms| drone.heard_at_ms() < at_ms) {
        return Err(Failure::not_found(format!("the output is on {}, which was lost with it", drone.name)));
    }
    reader.stream(&drone, WantedText::Output { backend: id.to_owned(), follow }, tail).await
}

/// A request that reads text from drones, subject to its client's limit on log readers.
pub struct DroneReader {
    pub app: App,
    pub caller: Caller,
    client: Option<Client>,
    uri: Uri,
    headers: HeaderMap,
}

impl FromRequestParts<App> for DroneReader {
    type Rejection = <Caller as FromRequestParts<App>>::Rejection;

    async fn from_request_parts(parts: &mut Parts, app: &App) -> Result<Self, Self::Rejection> {
        let caller = Caller::from_request_parts(parts, app).await?;
        let Ok(Clients(mut client)) = Clients::from_request_parts(parts, app).await;
        if caller.token().is_none() && was_forwarded(&parts.headers) {
            // Apply no per-client limit to a forwarded request, whose source address is another controller's.
            client = None;
        }
        Ok(Self { app: app.clone(), caller, client, uri: parts.uri.clone(), headers: parts.headers.clone() })
    }
}

impl DroneReader {
    /// Reads backend `id` linearizably, and checks that the caller may see it.
    pub async fn backend(&self, id: &str) -> Result<(ReadPoint, BackendRecord), Failure> {
        let point = self.app.read(Consistency::Linearizable).await?;
        let backend = point.view.backend(id)?.ok_or_else(|| Failure::unknown_backend(id))?;
        self.caller.check_namespace(&backend.key.namespace)?;
        self.caller.check_template(backend.template_name())?;
        Ok((point, backend))
    }

    /// Returns the other controller that has the drone's session, unless the request was already forwarded.
    pub fn member_to_ask(&self, drone: &DroneRecord) -> Option<u64> {
        let member = drone.session.controller;
        (member != self.app.store.id() && !was_forwarded(&self.headers)).then_some(member)
    }

    async fn forward_to(&self, member: u64) -> Result<Option<Response>, Failure> {
        forward(&self.app, member, &self.uri, &self.headers, 2 * ANSWER_TIMEOUT).await
    }

    /// Forwards this request to `member`, and parses its JSON response. Returns `None` on any failure.
    pub async fn json_from<T: DeserializeOwned>(&self, member: u64) -> Option<T> {
        let response = self.forward_to(member).await.ok()?.filter(|it| it.status().is_success())?;
        let body = axum::body::to_bytes(response.into_body(), COLLECTED_BYTES_MAX);
        let bytes = timeout(ANSWER_TIMEOUT, body).await.ok()?.ok()?;
        serde_json::from_slice(&bytes).ok()
    }

    fn begin(
        &self,
        drone: &DroneRecord,
        text: WantedText,
        tail: usize,
    ) -> Result<(mpsc::Receiver<LogLines>, Vec<ClientSlot>), Failure> {
        let client = self.client.clone().map(|client| Client::On(drone.name.clone(), Box::new(client)));
        let slot = self.app.log_readers.begin(client)?;
        let (to, lines) = mpsc::channel(WAITING_MAX);
        if !self.app.sessions.read_logs(&drone.session.id, LogsWanted { text, tail, to }) {
            return Err(no_answer(drone));
        }
        Ok((lines, slot))
    }

    /// Reads a short text from a drone connected to this controller. Returns `None` on any failure.
    pub async fn lines(&self, drone: &DroneRecord, source: TextSource) -> Option<Vec<String>> {
        let (mut messages, _slot) = self.begin(drone, WantedText::Other(Box::new(source)), TAIL_MAX).ok()?;
        let collect = async {
            let mut lines = Vec::new();
            let mut bytes = 0;
            while bytes <= COLLECTED_BYTES_MAX {
                let message = messages.recv().await.filter(|message| message.problem.is_none())?;
                bytes += message.lines.iter().map(|line| line.len() + 1).sum::<usize>();
                lines.extend(message.lines);
                if message.last {
                    return Some(lines);
                }
            }
            None
        };
        timeout(ANSWER_TIMEOUT, collect).await.ok()?
    }

    /// Responds with a backend's output, through the controller that has the drone's session.
    pub async fn stream(
        self,
        drone: &DroneRecord,
        wanted: WantedText,
        tail: usize,
    ) -> Result<Response, Failure> {
        // A log reader holds its connection open, so it counts against the limit on status streams.
        let slot = self.app.open.status_streams.take()?;
        let response = self.open_stream(drone, wanted, tail).await?;
        let keep_slot = move |_: &_| {
            let _held = &slot;
        };
        Ok(response.map(|body| Body::from_stream(body.into_data_stream().inspect(keep_slot))))
    }

    async fn open_stream(
        self,
        drone: &DroneRecord,
        wanted: WantedText,
        tail: usize,
    ) -> Result<Response, Failure> {
        if let Some(why) = why_gone(&self.app.store.local(), drone)? {
            return Err(Failure::not_found(format!("the output is on {}, which {why}", drone.name)));
        }
        if let Some(member) = self.member_to_ask(drone) {
            let response = self.forward_to(member).await?.ok_or_else(|| no_answer(drone))?;
            return Ok((UNBUFFERED, response).into_response());
        }
        let subject = match &wanted {
            WantedText::Output { backend, .. } => backend.clone(),
            WantedText::Other(_) => "that backend".to_owned(),
        };
        let (mut lines, slot) = self.begin(drone, wanted, tail)?;
        let first = timeout(ANSWER_TIMEOUT, lines.recv()).await.ok().flatten();
        let first = first.ok_or_else(|| no_answer(drone))?;
        if first.lines.is_empty()
            && let Some(problem) = &first.problem
        {
            return Err(Failure::not_found(format!("{} has no output of {subject}: {problem}", drone.name)));
        }
        Ok(respond(self, first, lines, slot))
    }
}

fn respond(
    reader: DroneReader,
    first: LogLines,
    lines: mpsc::Receiver<LogLines>,
    slot: Vec<ClientSlot>,
) -> Response {
    let DroneReader { app, caller, headers, .. } = reader;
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
    (UNBUFFERED, [(header::CONTENT_TYPE, content_type)], Body::from_stream(stream)).into_response()
}

/// Builds the final message of output that is incomplete.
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

/// Returns why the drone counts as gone, or `None` if it was silent only briefly and may still reconnect.
fn why_gone(
    ReadPoint { view, now_ms, .. }: &ReadPoint,
    drone: &DroneRecord,
) -> Result<Option<String>, Failure> {
    if view.is_declared_lost(drone)? {
        return Ok(Some("was declared lost".to_owned()));
    }
    let silent_ms = now_ms.saturating_sub(drone.heard_at_ms());
    Ok((silent_ms > GONE_AFTER_MS).then(|| format!("has been silent for {} s", silent_ms / 1000)))
}

fn no_answer(drone: &DroneRecord) -> Failure {
    let why = if drone.is_plane() {
        "it is a drone of Plane"
    } else {
        "that drone is not connected or does not respond; see `holdfast drones list`"
    };
    let message = format!("the output is on {}, and {why}", drone.name);
    Failure::new(ApiErrorKind::NoLeader, message)
}
