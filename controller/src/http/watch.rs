//! GET `/ctrl/keys/watch`: who acquires and who frees which key.
//!
//! The last events are part of the replicated state, so a watch that broke off continues at any controller. A watch holds few
//! events in memory, however slow its client is: it reads more once those are sent, and ends when newer events have replaced
//! those that it would read next. It also ends if this controller is cut off from the others, so that the client asks another.

use super::args::QueryArgs;
use super::caller::Caller;
use crate::app::{App, Consistency};
use crate::error::Failure;
use crate::wakeups::{Subscription, Topic};
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event, Sse};
use axum::response::{IntoResponse, Response};
use futures::StreamExt;
use holdfast_api::ApiErrorKind;
use holdfast_api::limits::{KEY_NAME_BYTES_MAX, KEY_NAMESPACE_BYTES_MAX};
use holdfast_api::names::check_text;
use holdfast_api::watch::{KeyEvent, KeyEventKind, KeyPosition};
use holdfast_core::kv::StateError;
use holdfast_core::outcome::{Renewal, RenewedKey};
use holdfast_core::records::{KeyChange, KeyEventRecord, KeyHolder};
use holdfast_raft_store::RenewalsWanted;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{OwnedSemaphorePermit, broadcast};
use tokio::time::{Interval, MissedTickBehavior, interval};

/// Events that a watch reads at a time, and holds until they are sent: 120 kB of the longest names.
const EVENTS_PER_READ: usize = 64;
/// Shortest time between two reads, unless more events are due than one read gives. Without it, each watch would read after
/// every entry of a busy cluster.
const READ_EVERY: Duration = Duration::from_millis(10);
/// How often a watch says how far it has come. A client whose keys are quiet can then continue from there, although thousands of
/// other events have followed its last one. It also keeps proxies from closing the connection.
const POSITION_EVERY: Duration = Duration::from_secs(5);

/// The keys that a watch is about.
struct Filter {
    namespace: Option<String>,
    prefix: String,
}

impl Filter {
    fn matches(&self, namespace: &str, name: &str) -> bool {
        self.namespace.as_ref().is_none_or(|own| own == namespace) && name.starts_with(&self.prefix)
    }
}

/// Renewals, as they happen. A client that is too slow misses some.
struct Renewals {
    receiver: broadcast::Receiver<Arc<Renewal>>,
    _wanted: RenewalsWanted,
}

struct Watch {
    app: App,
    filter: Filter,
    subscription: Subscription,
    renewals: Option<Renewals>,
    /// Number of the event to read next.
    next: u64,
    /// Everything up to here was sent, or does not match the filter.
    at: KeyPosition,
    due: VecDeque<KeyEvent>,
    reads: Interval,
    /// The last read gave as many events as it may.
    is_behind: bool,
    positions: Interval,
    has_ended: bool,
    _place: OwnedSemaphorePermit,
}

/// What a watch sends.
enum Sent {
    Event(KeyEvent),
    /// How far it has come.
    Position(KeyPosition),
    /// Why it ends, for people. Programs ask again, and get the reason as a status.
    End(&'static str),
}

impl From<Sent> for Event {
    fn from(sent: Sent) -> Self {
        match sent {
            Sent::End(why) => Event::default().comment(why),
            Sent::Position(at) => Event::default().id(at.to_string()),
            Sent::Event(event) => {
                let named = Event::default().event(event.kind.as_str());
                let named = match event.id {
                    Some(id) => named.id(id.to_string()),
                    None => named,
                };
                // Such a record has only texts and numbers, which JSON can always write.
                named.json_data(&event).unwrap_or_default()
            }
        }
    }
}

fn position(event: &KeyEventRecord) -> KeyPosition {
    KeyPosition { index: event.at.0, sub: event.at.1 }
}

fn shown(record: KeyEventRecord) -> KeyEvent {
    let mut event = KeyEvent {
        kind: KeyEventKind::Released,
        id: Some(position(&record)),
        name: record.name,
        namespace: record.namespace,
        token: record.token,
        time: record.time_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: None,
    };
    match record.change {
        KeyChange::Released => {}
        KeyChange::Expired => event.kind = KeyEventKind::Expired,
        KeyChange::Acquired { tag, holder } => {
            event.kind = KeyEventKind::Acquired;
            event.tag = Some(tag);
            match holder {
                KeyHolder::Backend { id, .. } => event.backend = Some(id),
                KeyHolder::Program { name, .. } => event.holder = Some(name),
            }
        }
    }
    event
}

fn shown_renewal(renewal: &Renewal, namespace: String, name: String) -> KeyEvent {
    KeyEvent {
        kind: KeyEventKind::Renewed,
        id: None,
        name,
        namespace,
        token: renewal.token,
        time: renewal.at_ms,
        tag: None,
        backend: None,
        holder: None,
        expires_at: Some(renewal.expires_at_ms),
    }
}

impl Renewals {
    async fn next(&mut self) -> Arc<Renewal> {
        loop {
            match self.receiver.recv().await {
                Ok(renewal) => return renewal,
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => std::future::pending().await,
            }
        }
    }
}

impl Watch {
    async fn next(&mut self) -> Option<Sent> {
        if self.has_ended {
            return None;
        }
        loop {
            if let Some(event) = self.due.pop_front() {
                return Some(Sent::Event(event));
            }
            if self.is_behind {
                tokio::task::yield_now().await;
            } else {
                self.reads.tick().await;
            }
            match self.read() {
                Ok(Some(0)) => {}
                Ok(Some(_)) => continue,
                Ok(None) => {
                    return Some(self.end("this watch is too slow and has missed events: list the keys"));
                }
                Err(error) => {
                    tracing::error!(%error, "reading the state failed; a watch of keys has ended");
                    return None;
                }
            }
            let renewal = async {
                match &mut self.renewals {
                    Some(renewals) => renewals.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                () = self.subscription.changed() => {}
                renewal = renewal => {
                    if let Some((namespace, name)) = self.name_of(&renewal.key)
                        && self.filter.matches(&namespace, &name)
                    {
                        return Some(Sent::Event(shown_renewal(&renewal, namespace, name)));
                    }
                }
                _ = self.positions.tick() => {
                    if let Err(error) = self.app.read(Consistency::Linearizable).await {
                        tracing::debug!(%error, "a watch of keys has ended");
                        return Some(self.end("this controller has no leader: ask another one"));
                    }
                    return Some(Sent::Position(self.at));
                }
            }
        }
    }

    /// Namespace and name of a key. `None` if its backend can no longer be read: a watch may miss renewals.
    fn name_of(&self, key: &RenewedKey) -> Option<(String, String)> {
        match key {
            RenewedKey::Named { namespace, name } => Some((namespace.clone(), name.clone())),
            RenewedKey::OfBackend(id) => {
                let key = self.app.store.local().view.backend(id).ok()??.key;
                Some((key.namespace, key.name))
            }
        }
    }

    fn end(&mut self, why: &'static str) -> Sent {
        self.has_ended = true;
        Sent::End(why)
    }

    /// Reads the events that follow, and answers how many there were. `None` if newer ones have replaced them.
    fn read(&mut self) -> Result<Option<usize>, StateError> {
        let view = self.app.store.local().view;
        let Some(events) = view.key_events(self.next, EVENTS_PER_READ)? else { return Ok(None) };
        let read = events.len();
        self.is_behind = read == EVENTS_PER_READ;
        self.next += read as u64;
        if let Some(last) = events.last() {
            self.at = position(last);
        }
        let matching = events.into_iter().filter(|event| self.filter.matches(&event.namespace, &event.name));
        self.due.extend(matching.map(shown));
        Ok(Some(read))
    }
}

fn every(period: Duration) -> Interval {
    let mut timer = interval(period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Where the client wants to continue: after `Last-Event-ID`, which only a repeated request has, or else after `from`.
fn start(query: &QueryArgs, headers: &HeaderMap) -> Result<Option<KeyPosition>, Failure> {
    let last = headers.get("last-event-id").and_then(|id| id.to_str().ok()).filter(|id| !id.is_empty());
    let from = query.text("from")?;
    last.or(from).map(str::parse).transpose().map_err(Failure::from)
}

/// GET `/ctrl/keys/watch?namespace=&prefix=&from=&renewals=`. Without `from` it begins now.
pub async fn watch(
    State(app): State<App>,
    caller: Caller,
    query: QueryArgs,
    headers: HeaderMap,
) -> Result<Response, Failure> {
    let namespace = query.text("namespace")?.or(caller.namespace()).map(str::to_owned);
    if let Some(namespace) = &namespace {
        check_text("namespace", namespace, KEY_NAMESPACE_BYTES_MAX)?;
        caller.check_namespace(namespace)?;
    }
    let prefix = query.text("prefix")?.unwrap_or_default().to_owned();
    check_text("prefix", &prefix, KEY_NAME_BYTES_MAX)?;
    let with_renewals = match query.text("renewals")? {
        None | Some("false") => false,
        Some("true" | "") => true,
        Some(_) => return Err(Failure::invalid("renewals", "must be true or false")),
    };
    let from = start(&query, &headers)?;
    let place = app.open.key_watches.take()?;
    // Before the read, so that no change after it is missed.
    let subscription = app.wakeups.subscribe(Topic::KeyEvents);
    let renewals = with_renewals
        .then(|| Renewals { receiver: app.wakeups.renewals(), _wanted: app.store.want_renewals() });
    // Every index that a client can have from a controller of this cluster is applied here after this.
    let point = app.read(Consistency::Linearizable).await?;
    let at = from.unwrap_or(KeyPosition::end_of(point.applied));
    let next = match point.view.key_event_after((at.index, at.sub))? {
        Some(next) if at.index <= point.applied => next,
        _ => {
            let message = format!(
                "the events after {at} are not known: they are too old, or of another cluster. List the keys, and watch \
                 from the index of that listing"
            );
            return Err(Failure::new(ApiErrorKind::Gone, message));
        }
    };
    let watch = Watch {
        filter: Filter { namespace, prefix },
        subscription,
        renewals,
        next,
        at,
        due: VecDeque::new(),
        reads: every(READ_EVERY),
        is_behind: false,
        positions: every(POSITION_EVERY),
        has_ended: false,
        app: app.clone(),
        _place: place,
    };
    let stream = futures::stream::unfold(watch, |mut watch| async move {
        let sent = watch.next().await?;
        Some((Ok::<_, Infallible>(Event::from(sent)), watch))
    });
    let end = async move {
        tokio::select! {
            () = app.stopping.cancelled() => {}
            () = caller.withdrawn(&app) => {}
        }
    };
    Ok(Sse::new(stream.take_until(Box::pin(end))).into_response())
}
