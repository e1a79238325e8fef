//! Streams of events, which reconnect as often as needed.

use crate::client::Client;
use crate::error::ClientError;
use crate::policy::backoff_ms;
use crate::sse::Parser;
use crate::transport::{Call, MISDIRECTED_STATUS, Wait, error_excerpt};
use crate::watch::KeyWatch;
use futures::future::join_all;
use futures::{Stream, stream};
use holdfast_api::boot_clock::boot_ms;
use holdfast_api::http::BackendStatusMessage;
use holdfast_api::watch::KeyEvent;
use holdfast_api::{ApiError, ApiErrorKind, BackendStatus};
use holdfast_members::ClusterRef;
use holdfast_tls::failure_reason;
use reqwest::Response;
use serde::de::DeserializeOwned;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

/// The stream reconnects after this long without any bytes, since a proxy may have dropped it.
const SILENCE: Duration = Duration::from_secs(30);

/// When a watch last received anything, on `CLOCK_BOOTTIME`. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct LastContact(Arc<AtomicU64>);

impl LastContact {
    pub(crate) fn record(&self) {
        self.0.store(boot_ms(), Ordering::Relaxed);
    }

    pub(crate) fn at_ms(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

struct Events {
    url: String,
    response: Response,
    cluster: ClusterRef,
    parser: Parser,
    contact: LastContact,
}

impl Events {
    async fn open(client: &Client, call: Call) -> Result<Self, ClientError> {
        let (url, response, cluster) = client.open_stream(call).await?;
        Ok(Self { url, response, cluster, parser: Parser::default(), contact: LastContact::default() })
    }

    /// Returns the next event's data, or `None` once the connection has ended or must be replaced.
    async fn next(&mut self, client: &Client) -> Result<Option<String>, ClientError> {
        loop {
            if let Some(event) = self.parser.next() {
                return Ok(Some(event));
            }
            if !self.receive(client).await? {
                return Ok(None);
            }
        }
    }

    /// Parses the next bytes. Returns false once the connection has ended or must be replaced.
    async fn receive(&mut self, client: &Client) -> Result<bool, ClientError> {
        let chunk = tokio::select! {
            biased;
            chunk = timeout(SILENCE, self.response.chunk()) => chunk,
            () = client.transport.until_replaced(&self.url) => return Ok(false),
        };
        match chunk {
            Ok(Ok(Some(bytes))) => {
                self.contact.record();
                self.parser.push(&bytes).map(|()| true).map_err(|error| self.bad(&error))
            }
            Ok(Err(error)) => {
                tracing::debug!(url = %self.url, error = %failure_reason(&error), "a stream broke");
                Ok(false)
            }
            Ok(Ok(None)) | Err(_) => Ok(false),
        }
    }

    fn read<T: DeserializeOwned>(&self, data: &str) -> Result<T, ClientError> {
        serde_json::from_str(data).map_err(|error| self.bad(&error))
    }

    fn bad(&self, error: &dyn std::error::Error) -> ClientError {
        ClientError::BadResponse { url: self.url.clone(), detail: error_excerpt(error) }
    }
}

/// Backoff between reconnections that deliver no event.
#[derive(Default)]
struct Pauses {
    /// The number of connections since the last event.
    quiet_rounds: u32,
}

impl Pauses {
    async fn before_connection(&mut self) {
        if self.quiet_rounds > 0 {
            sleep(Duration::from_millis(backoff_ms(self.quiet_rounds, rand::random()))).await;
        }
        self.quiet_rounds = self.quiet_rounds.saturating_add(1);
    }

    fn event_came(&mut self) {
        self.quiet_rounds = 0;
    }
}

struct Follow {
    client: Client,
    backend: String,
    last: Option<BackendStatus>,
    open: Option<Events>,
    pauses: Pauses,
    ended: bool,
}

impl Client {
    /// Streams a backend's statuses, past and future, until it is terminated. The stream reconnects by itself; it ends with an
    /// error if that fails for longer than the deadline of the options.
    pub fn status_stream(
        &self,
        backend: &str,
    ) -> impl Stream<Item = Result<BackendStatusMessage, ClientError>> + Send + use<> {
        let client = self.clone();
        let backend = backend.to_owned();
        let follow =
            Follow { client, backend, last: None, open: None, pauses: Pauses::default(), ended: false };
        stream::unfold(follow, |mut follow| async move {
            if follow.ended {
                return None;
            }
            let next = follow.next().await;
            follow.ended = next.as_ref().map_or(true, |m| m.status == BackendStatus::Terminated);
            Some((next, follow))
        })
    }

    /// Watches keys being acquired and freed. Each event comes once and in order, even across leader changes.
    ///
    /// To miss nothing, list the keys first, and watch from the `index` of the first page
    /// ([`Self::list_keys_page`]). Events that a later page already reflects are repeated; their token is no
    /// larger than that in the key's row.
    ///
    /// Without `from`, the watch connects at once, or at its first read if there is no tokio runtime yet.
    /// Later requests of this client and its clones wait for it to start, up to their deadline, so the watch
    /// shows every change that they make or do not see yet. If it cannot start, its first item is the error.
    ///
    /// The stream never ends. After an error, the next read reconnects and resumes. Only `Gone` is permanent:
    /// events were lost, or another cluster has replaced the watched one. Then list the keys again.
    pub fn watch_keys(
        &self,
        watch: KeyWatch,
    ) -> impl Stream<Item = Result<KeyEvent, ClientError>> + Send + use<> {
        self.watch_keys_noting(watch, LastContact::default())
    }

    /// Like [`Self::watch_keys`], but also updates `contact` whenever bytes arrive.
    pub(crate) fn watch_keys_noting(
        &self,
        watch: KeyWatch,
        contact: LastContact,
    ) -> impl Stream<Item = Result<KeyEvent, ClientError>> + Send + use<> {
        let starting = if watch.from.is_none() { self.start_watch(&watch) } else { None };
        let watching = Watching {
            client: self.clone(),
            watch,
            starting,
            open: None,
            pauses: Pauses::default(),
            contact,
        };
        stream::unfold(watching, |mut watching| async move {
            let next = watching.next().await;
            if next.is_err() {
                // Drop the connection, so that the next read reconnects.
                watching.open = None;
            }
            Some((next, watching))
        })
    }

    /// Opens a watch in a task, which is cancelled if the result is dropped.
    fn start_watch(&self, watch: &KeyWatch) -> Option<oneshot::Receiver<Result<Events, ClientError>>> {
        let runtime = Handle::try_current().ok()?;
        let (mut sender, opened) = oneshot::channel();
        let starting = self.background.watches.add();
        let client = self.clone();
        let call = self.watch_call(watch);
        runtime.spawn(async move {
            tokio::select! {
                events = open_with_position(&client, call) => drop(sender.send(events)),
                () = sender.closed() => {}
            }
            drop(starting);
        });
        Some(opened)
    }

    fn watch_call(&self, watch: &KeyWatch) -> Call {
        Call { query: watch.query(), ..self.get(["ctrl", "keys", "watch"]) }
    }

    /// Waits until the watches that were created so far have begun or failed.
    pub(crate) async fn after_starting_watches(&self) {
        let starting = self.background.watches.pending().clone();
        if !starting.is_empty() {
            let limit_ms = self.options().deadline_ms.max(self.options().attempt_ms);
            let _ = timeout(Duration::from_millis(limit_ms), join_all(starting)).await;
        }
    }
}

/// Opens a watch and reads up to its first id, from which it can resume if the connection breaks.
async fn open_with_position(client: &Client, call: Call) -> Result<Events, ClientError> {
    let retries = Wait::from_now(client.options().deadline_ms);
    let mut pauses = Pauses::default();
    loop {
        pauses.before_connection().await;
        let mut events = Events::open(client, call.clone()).await?;
        while events.receive(client).await? {
            if events.parser.last_id().is_some() || retries.left_ms() == 0 {
                return Ok(events);
            }
        }
        if retries.left_ms() == 0 {
            let detail = format!("{}: the watch ended before it reported its position", events.url);
            return Err(ClientError::Unreachable { detail });
        }
    }
}

impl Follow {
    async fn next(&mut self) -> Result<BackendStatusMessage, ClientError> {
        loop {
            let Some(open) = &mut self.open else {
                self.pauses.before_connection().await;
                let mut call = self.client.get(["pub", "b", self.backend.as_str(), "status-stream"]);
                call.last_event_id = self.last.map(|status| status.as_str().to_owned());
                self.open = Some(Events::open(&self.client, call).await?);
                continue;
            };
            let Some(event) = open.next(&self.client).await? else {
                self.open = None;
                continue;
            };
            let message: BackendStatusMessage = open.read(&event)?;
            // Skip old statuses, since a controller that ignores `Last-Event-ID` resends the history.
            if self.last.is_none_or(|last| message.status > last) {
                self.last = Some(message.status);
                self.pauses.event_came();
                return Ok(message);
            }
        }
    }
}

struct Watching {
    client: Client,
    /// The watch's parameters. `from` advances with each event.
    watch: KeyWatch,
    /// The pending first connection of a watch that has no `from`.
    starting: Option<oneshot::Receiver<Result<Events, ClientError>>>,
    open: Option<Events>,
    pauses: Pauses,
    contact: LastContact,
}

fn gone_if_moved(error: ClientError) -> ClientError {
    match error {
        ClientError::Refused(error, MISDIRECTED_STATUS) => {
            let kind = ApiErrorKind::Gone;
            ClientError::Refused(ApiError { kind, ..error }, kind.http_status())
        }
        error => error,
    }
}

impl Watching {
    /// Switches to the connection `events`, and stays with its cluster: event ids are valid only there.
    fn continue_on(&mut self, events: Events) {
        self.client = self.client.pinned_to(events.cluster.clone());
        self.open = Some(Events { contact: self.contact.clone(), ..events });
    }

    async fn next(&mut self) -> Result<KeyEvent, ClientError> {
        if let Some(starting) = self.starting.take()
            && let Ok(opened) = starting.await
        {
            self.continue_on(opened?);
        }
        loop {
            let Some(open) = &mut self.open else {
                self.pauses.before_connection().await;
                let call = self.client.watch_call(&self.watch);
                let events = Events::open(&self.client, call).await.map_err(gone_if_moved)?;
                self.continue_on(events);
                continue;
            };
            if let Some(event) = open.next(&self.client).await? {
                let event: KeyEvent = open.read(&event)?;
                self.watch.from = event.id.or(self.watch.from);
                self.pauses.event_came();
                return Ok(event);
            }
            // Resume from the stream's last id, which may be past events that this watch filters out.
            let last_id = open.parser.last_id().and_then(|id| id.parse().ok());
            self.watch.from = last_id.or(self.watch.from);
            self.open = None;
        }
    }
}
