//! `GET /ctrl/keys/watch`: a stream of keys' acquisitions and releases.
//!
//! Recent events are replicated, so a watch can resume at any controller. It reads the
//! [feed](crate::key_feed) with backpressure, and ends if events that it needs are overwritten or this
//! controller loses the majority.

use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::http::args::{Clients, QueryArgs};
use crate::http::caller::Caller;
use crate::http::endpoints::Users;
use crate::http::operation::{Operation, Route};
use crate::http::responses::UNBUFFERED;
use crate::key_feed::{FeedError, FeedEvent, FeedReader};
use crate::limits::client_limits::ClientSlot;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_api::schemas::{Position, of_type};
use holdfast_api::watch::{FILES_RESUMED, KeyEvent, KeyPosition};
use holdfast_api::{ApiErrorKind, KeyConfig};
use holdfast_keys::KeyEventReads;
use holdfast_state::backends::BackendReads;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Interval, MissedTickBehavior, interval};
use utoipa::PartialSchema;
use utoipa::openapi::Type;

/// How often a watch sends its position. This keeps the connection alive, and lets a client whose keys rarely
/// change resume from a recent position, after older events have been overwritten.
const POSITION_EVERY: Duration = Duration::from_secs(5);

struct Watch {
    reader: FeedReader,
    with_files: bool,
    /// Set if the caller may see only locks. Used to look up which tokens belong to backends.
    hides_backends: Option<App>,
    due: VecDeque<Sent>,
    positions: Interval,
    interruption: BoxFuture<'static, &'static str>,
    _slots: (OwnedSemaphorePermit, Vec<ClientSlot>),
}

enum Sent {
    Event(Arc<FeedEvent>),
    Position(KeyPosition),
    /// Ends the watch, with a human-readable reason. Programs learn the cause as an HTTP status on reconnect.
    End(&'static str),
}

impl From<Sent> for Event {
    fn from(sent: Sent) -> Self {
        match sent {
            Sent::End(why) => Event::default().comment(why),
            Sent::Position(at) => Event::default().id(at.to_string()),
            Sent::Event(event) => {
                let named = |kind: &str| match event.id() {
                    Some(id) => Event::default().event(kind).id(id.to_string()),
                    None => Event::default().event(kind),
                };
                let sent = match &*event {
                    FeedEvent::Key(event) => named(event.kind.as_str()).json_data(event),
                    FeedEvent::Files(event) => named(FILES_RESUMED).json_data(event),
                };
                // Serializing cannot fail, since events contain only strings and numbers.
                sent.unwrap_or_default()
            }
        }
    }
}

impl Watch {
    /// Returns the next item to send. Must not be called again after [`Sent::End`].
    async fn next(&mut self) -> Sent {
        loop {
            if let Some(sent) = self.due.pop_front() {
                return sent;
            }
            // Poll events last, so that a flood of them delays neither the watch's end nor its positions.
            let is_position_due = tokio::select! {
                biased;
                why = &mut self.interruption => return Sent::End(why),
                _ = self.positions.tick() => true,
                () = self.reader.ready() => false,
            };
            match self.reader.take() {
                Ok(mut events) => {
                    events.retain(|event| self.with_files || matches!(**event, FeedEvent::Key(_)));
                    if let Some(app) = &self.hides_backends {
                        events.retain(|event| !is_of_backend(app, event));
                    }
                    self.due.extend(events.into_iter().map(Sent::Event));
                }
                Err(FeedError::Overtaken) => {
                    return Sent::End("this watch is too slow and has missed events: list the keys");
                }
                Err(FeedError::Unreadable) => {
                    return Sent::End("this controller cannot read its state: ask another one");
                }
            }
            if is_position_due {
                self.due.push_back(Sent::Position(self.reader.position()));
            } else if self.due.is_empty() {
                // Yield, since the reader may be skipping thousands of events that do not match.
                tokio::task::yield_now().await;
            }
        }
    }
}

/// Returns true if `event` is about a backend. Events that name none are matched by fencing token.
fn is_of_backend(app: &App, event: &FeedEvent) -> bool {
    let FeedEvent::Key(KeyEvent { namespace, name, token, backend, .. }) = event else { return true };
    let key = KeyConfig { namespace: namespace.clone(), name: name.clone(), tag: String::new() };
    let last = app.store.local().view.backends_of_key(&key, super::STATUS_BACKENDS_MAX).unwrap_or_default();
    backend.is_some() || last.iter().any(|(_, backend)| backend.token.0 == *token)
}

/// Resolves with the reason once this controller must no longer serve the watch.
async fn interruption(app: App, caller: Caller) -> &'static str {
    tokio::select! {
        () = app.stopping.cancelled() => "this controller is stopping: ask another one",
        () = app.cut_off() => "this controller has no leader: ask another one",
        () = caller.withdrawn(&app) => "the access token is no longer valid",
    }
}

/// Returns the position to resume after: `Last-Event-ID` on a reconnect, or else `from`.
fn start(query: &QueryArgs, headers: &HeaderMap) -> Result<Option<KeyPosition>, Failure> {
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    let from = query.text("from")?;
    last.or(from).map(str::parse).transpose().map_err(Failure::from)
}

pub fn routes() -> Vec<Route> {
    vec![
        Operation::get("/ctrl/keys/watch", "watchKeys", "Watch keys being acquired and freed")
            .about("An interrupted watch can resume on any controller from its last id, without a gap.")
            .of_some_keys()
            .query(
                "from",
                Position::schema(),
                "Start after this listing `index` or event id; by default now.",
            )
            .query("renewals", of_type(Type::Boolean), "Include renewals (no id, and not retained).")
            .query("files", of_type(Type::Boolean), "Include events of type `files_resumed`, whose data is a `FilesResumed`.")
            .header("Last-Event-ID", Position::schema(), "Overrides `from`.")
            .streams::<KeyEvent>(
                "The type of an event is its `kind`. An id without data reports the watch's current position.",
            )
            .refuses(410, "`Gone`: the events after that position are not retained, and the message names the oldest that works. List the keys again.")
            .serve(Users::LockReaders, watch),
    ]
}

async fn watch(
    State(app): State<App>,
    caller: Caller,
    Clients(client): Clients,
    query: QueryArgs,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let filter = super::filter_in_query(&caller, &query)?;
    let with_renewals = query.flag("renewals")?;
    let with_files = query.flag("files")?;
    let from = start(&query, &headers)?;
    let mut client_slots = app.key_watches.begin(client.clone())?;
    client_slots.extend(app.renewal_watches.begin(if with_renewals { client } else { None })?);
    let slots = (app.open.key_watches.take()?, client_slots);
    // Catch up, so that this replica has every index that the client can have got elsewhere.
    let point = app.read(Consistency::Linearizable).await?;
    let at = from.unwrap_or(KeyPosition::end_of(point.applied));
    let next = match point.view.key_event_after((at.index, at.sub))? {
        Some(next) if at.index <= point.applied => next,
        _ => {
            let (index, sub) = point.view.oldest_key_position()?;
            let oldest = KeyPosition { index, sub };
            let message = format!(
                "the events after {at} are not known: they are too old, or of another cluster. The oldest position that \
                 works is {oldest}. For a complete view, list the keys, and watch from the index of that listing"
            );
            return Err(Failure::new(ApiErrorKind::Gone, message));
        }
    };
    let mut positions = interval(POSITION_EVERY);
    positions.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let watch = Watch {
        reader: app.key_feed.reader(filter, at, next, with_renewals),
        with_files,
        hides_backends: caller.is_for_locks().then(|| app.clone()),
        due: VecDeque::new(),
        positions,
        interruption: interruption(app, caller).boxed(),
        _slots: slots,
    };
    let stream = futures::stream::unfold(Some(watch), |watch| async move {
        let mut watch = watch?;
        let sent = watch.next().await;
        let rest = (!matches!(sent, Sent::End(_))).then_some(watch);
        Some((Ok::<_, !>(Event::from(sent)), rest))
    });
    Ok((UNBUFFERED, Sse::new(stream)).into_response())
}
