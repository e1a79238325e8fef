//! A proxy's session: handles its requests, and notifies it of changed backends.
//!
//! Invariants:
//!
//! 1. `BackendRemoved` comes after every route to that backend. Each route is checked again as it is sent: if
//!    its backend has ended, the route is dropped, and otherwise the end is reported later. The same holds
//!    for `BackendEnding` and the route of a key URL, which is then looked up again.
//! 2. Requests about the certificate are proposed and answered in their order.
//! 3. All queues are bounded. A request beyond a bound gets no response, and the proxy retries.
//! 4. A backend of a departed drone has no route once this session knows of a newer one at its address.
//! 5. A route whose responses wait for saves goes only to a proxy that can hold them and may request saves.
//! 6. A proxy gets no route, starts nothing and keeps nothing alive in another cluster than its own.

use super::addresses::Addresses;
use super::asking_proxy::AskingProxy;
use super::certificates;
use super::closes;
use super::key_urls::{self, Found, Search};
use super::routes;
use crate::app::App;
use crate::files::writes;
use crate::fleet::connected_proxies::Entry;
use crate::reach::{PathReply, Prober};
use crate::websocket::End;
use crate::websocket::service::Service;
use futures::future::{BoxFuture, pending};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use holdfast_api::key_url::{Question, Verb};
use holdfast_api::proxy::{
    CertManagerRequest, CertManagerResponse, HOLDERS_MAX, MessageFromProxy, MessageToProxy, NoRoute,
    ROUTES_AWAITED_MAX, RouteInfo, SaveRequest, TokenHolder,
};
use holdfast_api::{ApiErrorKind, BackendStatus};
use holdfast_files::{Share, Shares};
use holdfast_state::backends::{BackendReads, BackendRecord, DroneReads};
use holdfast_state::drones::NAME_HELD_MS;
use holdfast_tables::StateError;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Mutex;
use tokio::sync::broadcast::{self, error::RecvError};

/// Maximum concurrent route lookups. High, so that lookups for starting backends cannot block others.
const LOOKUPS_MAX: usize = ROUTES_AWAITED_MAX;
/// Each request for a token whose lookup is in progress gets its own copy of the response, up to this many.
const ANSWERS_PER_LOOKUP_MAX: usize = 64;
/// Maximum keep-alives that wait for a linearizable read because this replica does not know their backend.
const UNKNOWN_KEEP_ALIVES_MAX: usize = 1024;
/// Maximum queued certificate requests. A proxy normally sends one at a time.
const CERTIFICATE_REQUESTS_MAX: usize = 16;
/// Maximum terminated backends read when this session catches up after missing changes.
const MISSED_MAX: usize = 4096;
/// Maximum pending save requests. A proxy sends at most one per backend.
const SAVES_MAX: usize = 20_000;
const IN_USE_MAX: usize = 1024;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

pub struct ProxySession {
    app: App,
    name: String,
    proxy: Arc<AskingProxy>,
    prober: Prober,
    entry: Entry,
    saves_in_flight: usize,
    in_use_in_flight: usize,
    /// Ensures that only one check for revoked connections at a time occupies a blocking thread.
    in_use_turn: Arc<Mutex<()>>,
    withheld_warned_at: Option<Instant>,
    lookups: HashMap<String, Lookup>,
    /// Limits the route lookups per host name. The proxy cannot enforce this limit, since a lookup continues
    /// here after the visitor's request is cancelled.
    host_shares: Shares,
    no_drone_warned_at: Option<Instant>,
    /// Whether a lookup was refused, which is logged once.
    has_refused_lookup: bool,
    /// Whether the proxy has asked about a key URL, and so understands `BackendEnding`.
    serves_key_urls: bool,
    unknown_keep_alives: usize,
    certificate_requests: VecDeque<CertManagerRequest>,
    is_certificate_in_flight: bool,
    in_flight: FuturesUnordered<BoxFuture<'static, Result<Done, End>>>,
    changed_backends: broadcast::Receiver<Option<Arc<str>>>,
    /// Cluster time up to which this session has seen every change of a backend.
    followed_until_ms: u64,
    addresses: Addresses,
    answers: VecDeque<MessageToProxy>,
}

struct Lookup {
    requests: usize,
    /// The last reason sent to the proxy for why this route lookup is still waiting.
    reason: Option<NoRoute>,
    /// For a key URL, this lookup's slot in the per-host limit `host_shares`.
    _share: Option<Share>,
}

enum Done {
    Lookup { token: String, found: Found, search: Search },
    KeepAlive { backend: String },
    Certificate(Option<CertManagerResponse>),
    Save { id: u64, saved: bool },
    InUse { to_close: Vec<TokenHolder> },
}

/// Whether a backend is live, according to this replica.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Liveness {
    Unknown,
    Lives { has_idle_limit: bool },
    Ended,
}

fn life(backend: Option<&BackendRecord>) -> Liveness {
    match backend {
        None => Liveness::Unknown,
        Some(backend) if backend.state().status() == BackendStatus::Terminated => Liveness::Ended,
        Some(backend) => Liveness::Lives { has_idle_limit: backend.limits.max_idle_seconds.is_some() },
    }
}

/// Returns true if a rate-limited warning is due, and restarts its interval.
fn take_warning(warned_at: &mut Option<Instant>) -> bool {
    let is_due = warned_at.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL);
    if is_due {
        *warned_at = Some(Instant::now());
    }
    is_due
}

impl ProxySession {
    pub fn new(app: App, name: String, proxy: AskingProxy, prober: Prober, entry: Entry) -> Self {
        Self {
            name,
            proxy: Arc::new(proxy),
            prober,
            entry,
            saves_in_flight: 0,
            in_use_in_flight: 0,
            in_use_turn: Arc::default(),
            withheld_warned_at: None,
            lookups: HashMap::new(),
            host_shares: Shares::fixed(LOOKUPS_MAX, LOOKUPS_MAX / 4 * 3),
            no_drone_warned_at: None,
            has_refused_lookup: false,
            serves_key_urls: false,
            unknown_keep_alives: 0,
            certificate_requests: VecDeque::new(),
            is_certificate_in_flight: false,
            // Add a future that never completes. `FuturesUnordered` yields once it has polled all of its
            // futures, which would needlessly wake another thread if a save request were the only one.
            in_flight: FuturesUnordered::from_iter([pending().boxed()]),
            changed_backends: app.wakeups.changed_backends(),
            followed_until_ms: app.store.local().now_ms,
            addresses: Addresses::default(),
            answers: VecDeque::new(),
            app,
        }
    }

    /// Reads a backend from the local state. Returns `None` for a backend of another cluster.
    fn record(&self, backend: &str) -> Result<Option<BackendRecord>, StateError> {
        let backend = self.app.store.local().view.backend(backend)?;
        Ok(backend.filter(|backend| self.proxy.serves(&backend.cluster)))
    }

    fn is_foreign(&self, backend: &str) -> Result<bool, StateError> {
        let backend = self.app.store.local().view.backend(backend)?;
        Ok(backend.is_some_and(|backend| !self.proxy.serves(&backend.cluster)))
    }

    /// Returns true if the backend should get no more requests by key URL.
    fn is_ending(&self, backend: &str) -> Result<bool, StateError> {
        let backend = self.app.store.local().view.backend(backend)?;
        Ok(backend.is_none_or(|backend| backend.template.is_some() && backend.is_waited_for()))
    }

    /// Like [`life`], but a backend counts as ended once a newer one has taken its address (invariant 4).
    fn life_at_address(&mut self, id: &str) -> Result<Liveness, StateError> {
        let local = self.app.store.local();
        let backend = local.view.backend(id)?;
        // Ignore other clusters' backends, whose networks may use the same addresses.
        let own = backend.as_ref().filter(|backend| self.proxy.serves(&backend.cluster));
        if let Some(older) = own.and_then(|backend| self.addresses.record(id, backend)) {
            // Two backends have one address. Drop the older backend's route only if its drone is gone, so
            // that a drone cannot cut off a live backend by reporting its address.
            let heard_at_ms = local.view.drone(older.drone_id)?.map_or(0, |drone| drone.heard_at_ms());
            if self.app.closed_sessions.contains(older.drone_id)
                || local.now_ms.saturating_sub(heard_at_ms) >= NAME_HELD_MS
            {
                if older.backend == id {
                    return Ok(Liveness::Ended);
                }
                self.remove(older.backend);
            }
        }
        Ok(life(backend.as_ref()))
    }

    fn look_up(&mut self, token: String) {
        if let Some(lookup) = self.lookups.get_mut(&token) {
            lookup.requests = (lookup.requests + 1).min(ANSWERS_PER_LOOKUP_MAX);
            if let Some(reason) = lookup.reason {
                self.send_wait_reason(&token, reason);
            }
            return;
        }
        let share = Question::parse(&token).map(|question| self.host_shares.try_acquire(question.host, 1));
        if self.lookups.len() >= LOOKUPS_MAX || matches!(share, Some(None)) {
            if !std::mem::replace(&mut self.has_refused_lookup, true) {
                tracing::warn!(
                    proxy = self.name,
                    "dropping route lookups: {} of this proxy's tokens wait for their backends",
                    self.lookups.len()
                );
            }
            return;
        }
        self.serves_key_urls |= share.is_some();
        self.lookups.insert(token.clone(), Lookup { requests: 1, reason: None, _share: share.flatten() });
        self.resume(token, Search::default());
    }

    /// Starts or resumes finding the route for `token`, which must already have an entry in `lookups`.
    fn resume(&mut self, token: String, mut search: Search) {
        let (app, proxy) = (self.app.clone(), self.proxy.clone());
        self.in_flight.push(Box::pin(async move {
            let found = match Question::parse(&token) {
                Some(question) => key_urls::find(&app, question, &mut search, &proxy).await?,
                None => Found::Route(routes::find(app, &proxy, &token).await?),
            };
            Ok(Done::Lookup { token, found, search })
        }));
    }

    /// Notifies the proxy of the reason why the requests for a key URL are waiting.
    fn send_wait_reason(&mut self, token: &str, reason: NoRoute) {
        if let Some(lookup) = self.lookups.get_mut(token) {
            lookup.reason = Some(reason);
            self.answers.push_back(MessageToProxy::KeyWaits { token: token.to_owned(), reason });
        }
    }

    fn keep_alive(&mut self, backend: String) -> Result<(), End> {
        let record = self.record(&backend)?;
        if let Some(record) = &record {
            self.app.proxies.visited().lock().add(record, Instant::now());
        }
        match life(record.as_ref()) {
            Liveness::Lives { has_idle_limit: true } => self.app.proposals.keep_alive(backend),
            Liveness::Lives { has_idle_limit: false } => {}
            Liveness::Ended => self.remove(backend),
            // This replica may lag, so catch up before reporting an unknown backend as removed.
            Liveness::Unknown if self.unknown_keep_alives < UNKNOWN_KEEP_ALIVES_MAX => {
                self.unknown_keep_alives += 1;
                let app = self.app.clone();
                self.in_flight.push(Box::pin(async move {
                    app.read_when_possible().await?;
                    Ok(Done::KeepAlive { backend })
                }));
            }
            Liveness::Unknown => {}
        }
        Ok(())
    }

    /// Returns why this proxy may not get `route`, if so. A route whose responses wait for saves needs a
    /// proxy that can delay responses, and whose cluster name matches exactly (invariant 5).
    fn withhold(&mut self, route: &RouteInfo) -> Option<NoRoute> {
        route.save_token?;
        if !self.proxy.holds_responses {
            return Some(self.cannot_hold());
        }
        if route.cluster == self.proxy.cluster {
            return None;
        }
        self.warn_withheld(&format!("must write its --cluster exactly as {}", route.cluster));
        Some(NoRoute::WrongHost)
    }

    fn cannot_hold(&mut self) -> NoRoute {
        self.warn_withheld("cannot hold responses; use Holdfast's proxy, or `save: interval`");
        // This refusal makes the proxy respond with 503, so that the client may try another proxy.
        NoRoute::FilesUnavailable
    }

    fn warn_withheld(&mut self, why: &str) {
        if take_warning(&mut self.withheld_warned_at) {
            tracing::warn!("no route: a backend's responses wait for saves, and this proxy {why}");
        }
    }

    fn begin_in_use(&mut self, mut holders: Vec<TokenHolder>) {
        if self.in_use_in_flight >= IN_USE_MAX {
            return;
        }
        self.in_use_in_flight += 1;
        holders.truncate(HOLDERS_MAX);
        let (app, proxy, turn) = (self.app.clone(), self.proxy.clone(), self.in_use_turn.clone());
        self.in_flight.push(Box::pin(async move {
            let _turn = turn.lock().await;
            let check = move || closes::revoked(&app.store.local(), &proxy, holders);
            let to_close = tokio::task::spawn_blocking(check).await.map_err(End::try_other_controller)??;
            Ok(Done::InUse { to_close })
        }));
    }

    fn begin_save(&mut self, request: SaveRequest) {
        let id = request.id;
        if self.saves_in_flight >= SAVES_MAX {
            self.answers.push_back(MessageToProxy::SaveResponse { id, saved: false });
            return;
        }
        self.saves_in_flight += 1;
        let (app, cluster) = (self.app.clone(), self.proxy.cluster.clone());
        self.in_flight.push(Box::pin(async move {
            let saved = writes::are_saved(&app, &cluster, &request).await;
            Ok(Done::Save { id, saved: saved.map_err(|failure| End::try_other_controller(failure.message))? })
        }));
    }

    fn begin_certificate_request(&mut self) {
        if self.is_certificate_in_flight {
            return;
        }
        if let Some(request) = self.certificate_requests.pop_front() {
            self.is_certificate_in_flight = true;
            let response =
                certificates::ask(self.app.clone(), self.proxy.cluster.clone(), self.name.clone(), request);
            self.in_flight.push(Box::pin(async move { Ok(Done::Certificate(response.await?)) }));
        }
    }

    fn remove(&mut self, backend: String) {
        self.answers.push_back(MessageToProxy::BackendRemoved { backend });
    }

    fn finish(&mut self, done: Done) -> Result<(), End> {
        match done {
            Done::Lookup { token, found: Found::Valid { user, expires_in_ms, allowed_origins }, .. } => {
                self.lookups.remove(&token);
                self.answers.push_back(MessageToProxy::TokenValid {
                    token,
                    user,
                    expires_in_ms,
                    allowed_origins,
                });
            }
            Done::Lookup { token, found: Found::CannotHold, search } => {
                let found = Found::Route(Err(self.cannot_hold()));
                self.finish(Done::Lookup { token, found, search })?;
            }
            Done::Lookup { token, found: Found::Pending, search } => {
                if let Some(lookup) = self.lookups.remove(&token).filter(|lookup| lookup.requests > 1) {
                    self.lookups.insert(token.clone(), Lookup { requests: 1, ..lookup });
                    self.resume(token, search);
                }
            }
            Done::Lookup { token, found: Found::Waits(reason), search } => {
                self.send_wait_reason(&token, reason);
                self.resume(token, search);
            }
            Done::Lookup { token, found: Found::NoDrone { template, shortage }, search } => {
                self.app.metrics.refused(ApiErrorKind::NoDroneAvailable);
                if take_warning(&mut self.no_drone_warned_at) {
                    tracing::warn!(template, "no drone can take the key of a key URL: {shortage}");
                }
                self.finish(Done::Lookup { token, found: Found::Route(Err(NoRoute::NoDrone)), search })?;
            }
            Done::Lookup { token, found: Found::Route(Ok(route)), search }
                if Question::parse(&token).is_some() && self.is_ending(&route.backend_id)? =>
            {
                self.resume(token, search);
            }
            Done::Lookup { token, found: Found::Route(mut route), .. } => {
                // Recheck that the backend is still live before sending its route (invariant 1).
                if let Ok(found) = &route
                    && !matches!(self.life_at_address(&found.backend_id)?, Liveness::Lives { .. })
                {
                    let verb = Question::parse(&token).map(|question| question.verb);
                    if verb == Some(Verb::Start) {
                        // Tell the proxy to wait. It repeats the lookup until the key has a new backend.
                        self.send_wait_reason(&token, NoRoute::Ending);
                        self.lookups.remove(&token);
                        self.remove(found.backend_id.clone());
                        return Ok(());
                    }
                    route = Err(if verb.is_some() { NoRoute::Asleep } else { NoRoute::Ended });
                }
                if let Some(reason) = route.as_ref().ok().and_then(|found| self.withhold(found)) {
                    route = Err(reason);
                }
                let requests = self.lookups.remove(&token).map_or(1, |lookup| lookup.requests);
                let reason = route.as_ref().err().copied();
                let answer = MessageToProxy::RouteInfoResponse { token, route_info: route.ok(), reason };
                self.answers.extend(std::iter::repeat_n(answer, requests));
            }
            Done::KeepAlive { backend } => {
                self.unknown_keep_alives -= 1;
                match life(self.record(&backend)?.as_ref()) {
                    Liveness::Lives { .. } => self.keep_alive(backend)?,
                    Liveness::Ended | Liveness::Unknown => self.remove(backend),
                }
            }
            Done::Save { id, saved } => {
                self.saves_in_flight -= 1;
                self.answers.push_back(MessageToProxy::SaveResponse { id, saved });
            }
            Done::InUse { to_close } => {
                self.in_use_in_flight -= 1;
                if !to_close.is_empty() {
                    self.answers.push_back(MessageToProxy::Close(to_close));
                }
            }
            Done::Certificate(answer) => {
                self.is_certificate_in_flight = false;
                self.answers.extend(answer.map(MessageToProxy::CertManagerResponse));
                self.begin_certificate_request();
            }
        }
        Ok(())
    }

    fn backend_changed(&mut self, change: Result<Option<Arc<str>>, RecvError>) -> Result<(), End> {
        let now_ms = self.app.store.local().now_ms;
        match change {
            Ok(Some(backend)) => {
                if self.life_at_address(&backend)? == Liveness::Ended {
                    if !self.is_foreign(&backend)? {
                        self.remove(backend.as_ref().to_owned());
                    }
                } else if self.serves_key_urls && self.is_ending(&backend)? && !self.is_foreign(&backend)? {
                    self.answers
                        .push_back(MessageToProxy::BackendEnding { backend: backend.as_ref().to_owned() });
                }
            }
            Ok(None) | Err(RecvError::Lagged(_)) => {
                let ended = self.app.store.local().view.terminated(self.followed_until_ms, MISSED_MAX)?;
                for (_, backend) in ended {
                    if !self.is_foreign(&backend)? {
                        self.remove(backend);
                    }
                }
            }
            Err(RecvError::Closed) => return Err(End::try_other_controller("this controller has stopped")),
        }
        self.followed_until_ms = now_ms;
        Ok(())
    }
}

impl Service for ProxySession {
    type Request = MessageFromProxy;
    type Answer = MessageToProxy;

    fn begin(&mut self, request: MessageFromProxy) -> Result<(), End> {
        match request {
            MessageFromProxy::RouteInfoRequest(request) => self.look_up(request.token),
            MessageFromProxy::KeepAlive(backend) => self.keep_alive(backend)?,
            MessageFromProxy::SaveRequest(request) => self.begin_save(request),
            MessageFromProxy::InUse(holders) => self.begin_in_use(holders),
            MessageFromProxy::Interfaces(interfaces) => self.entry.set_interfaces(interfaces),
            MessageFromProxy::Reach(reply) => self.prober.take_reply(&reply),
            MessageFromProxy::TestPortsTried(reply) => {
                self.prober.take_path_reply(reply.id, PathReply::Proxy(reply.body))
            }
            MessageFromProxy::Undelivered(failures) => self.entry.set_undelivered(failures),
            MessageFromProxy::Certificates(report) => self.entry.set_certificate_report(report),
            MessageFromProxy::CertManagerRequest(request) => {
                if self.certificate_requests.len() < CERTIFICATE_REQUESTS_MAX {
                    self.certificate_requests.push_back(request);
                }
                self.begin_certificate_request();
            }
        }
        Ok(())
    }

    async fn next(&mut self) -> Result<MessageToProxy, End> {
        loop {
            if let Some(answer) = self.answers.pop_front() {
                return Ok(answer);
            }
            tokio::select! {
                Some(done) = self.in_flight.next() => self.finish(done?)?,
                change = self.changed_backends.recv() => self.backend_changed(change)?,
            }
        }
    }
}
