//! Answers requests: finds the route, holds the request until there is one, and forwards it.

use crate::access_log::{Record, request_id};
use crate::backend::{Connection, InUse, Places};
use crate::body::{Content, ResponseBody};
use crate::forward::{Delivery, ForwardError, forward};
use crate::key_url;
use crate::limits::Limits;
use crate::metrics::{Counted, Metrics, State};
use crate::prefix::{self, Prefix};
use crate::relay::Relay;
use crate::request::{self, Origin, REQUEST_ID};
use crate::request_body::RequestBody;
use crate::response::{self, Own};
use crate::route::Route;
use crate::routes::{Answer, Found, Lookup, Routes};
use crate::trusted::{self, Network};
use crate::tunnel;
use holdfast_api::key_url::is_key_host;
use holdfast_program::metrics::Report;
use hyper::body::Incoming;
use hyper::header::HeaderValue;
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode};
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// What all connections of a proxy share.
pub(crate) struct Proxy {
    cluster: String,
    pub(crate) limits: Limits,
    pub(crate) metrics: Arc<Metrics>,
    root_redirect: Option<HeaderValue>,
    trusted_proxies: Vec<Network>,
    routes: Mutex<Routes>,
    pub(crate) places: Arc<Places>,
    /// Notified when a controller must be asked about a token.
    pub(crate) questions: Notify,
    /// Whether there is a session with a controller.
    is_connected: AtomicBool,
    /// Cancelled when the proxy takes no more connections.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when upgraded connections must end.
    pub(crate) ending: CancellationToken,
    /// Open connections of clients, upgraded ones too.
    pub(crate) connections: TaskTracker,
    epoch: Instant,
}

impl Proxy {
    pub(crate) fn new(
        cluster: String,
        limits: Limits,
        root_redirect: Option<HeaderValue>,
        trusted_proxies: Vec<Network>,
    ) -> Self {
        Self {
            places: Arc::new(Places::new(&limits)),
            cluster,
            limits,
            metrics: Arc::default(),
            root_redirect,
            trusted_proxies,
            routes: Mutex::new(Routes::new()),
            questions: Notify::new(),
            is_connected: AtomicBool::new(false),
            stopping: CancellationToken::new(),
            ending: CancellationToken::new(),
            connections: TaskTracker::new(),
            epoch: Instant::now(),
        }
    }

    pub(crate) fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    /// Milliseconds since the start.
    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(crate) fn set_connected(&self, is_connected: bool) {
        self.is_connected.store(is_connected, Ordering::Relaxed);
    }

    /// Whether requests should come here.
    pub(crate) fn is_ready(&self) -> bool {
        self.is_connected.load(Ordering::Relaxed) && !self.stopping.is_cancelled()
    }

    /// What it says of itself.
    pub(crate) fn report(&self) -> Report {
        let (routes, awaited) = self.routes().counts();
        let is_connected = self.is_connected.load(Ordering::Relaxed);
        let state = State { is_connected, routes, awaited, connections: self.connections.len() };
        Report { metrics: self.metrics.registry(&state), is_ready: self.is_ready() }
    }

    /// Answers one request of a client. `counted` is dropped at the end of the response.
    pub(crate) async fn answer<C>(
        self: Arc<Self>,
        request: Request<Incoming>,
        from: Origin,
        counted: C,
    ) -> Response<ResponseBody<C>> {
        let from = trusted::origin(&self.trusted_proxies, from, request.headers());
        let id = request_id(request.headers().get(REQUEST_ID));
        let (parts, body) = request.into_parts();
        let body = RequestBody::new(&parts, body, self.limits.client_silence);
        let metrics = self.metrics.clone();
        let mut record = Record::new(id, metrics, from.peer, parts.method.clone(), parts.uri.clone());
        let for_person = request::is_navigation(&parts);
        let hold = if for_person { self.limits.hold_navigation } else { self.limits.hold };
        let for_key = request::named_host(&parts).is_some_and(|host| is_key_host(host, &self.cluster));
        let is_displayed = for_key && key_url::navigates(&parts);
        record.for_key = for_key;
        let answered = if for_key {
            key_url::answer(&self, parts, body, from, hold, &mut record).await
        } else {
            self.try_answer(parts, body, from, hold, &mut record).await
        };
        let mut response = answered.unwrap_or_else(|own| {
            // A refused form gets a page too: for a text, the browser would fetch the key's icon, and so start the key. But a page
            // that reloads itself would silently drop the form.
            let is_page = for_person || (is_displayed && own.status() != StatusCode::SERVICE_UNAVAILABLE);
            own.response(is_page, for_key).map(Content::own)
        });
        if !for_key {
            response::allow_other_origins(response.headers_mut());
        }
        record.answered(response.status());
        response::add_general_headers(response.headers_mut(), record.id.clone());
        response.map(|content| ResponseBody::new(content, record, counted))
    }

    async fn try_answer(
        self: &Arc<Self>,
        parts: Parts,
        body: RequestBody,
        from: Origin,
        hold: Duration,
        record: &mut Record,
    ) -> Result<Response<Content>, Own> {
        if let Some(to) = prefix::back_under(&parts) {
            // This status keeps the method and the body.
            return Ok(response::redirect(StatusCode::TEMPORARY_REDIRECT, to).map(Content::own));
        }
        if parts.uri.path() == "/ready" {
            return Err(if self.is_ready() { Own::Ready } else { Own::NotReady });
        }
        if parts.uri.path() == "/"
            && let Some(to) = &self.root_redirect
        {
            return Ok(response::redirect(StatusCode::MOVED_PERMANENTLY, to.clone()).map(Content::own));
        }
        let host = request::host(&parts).map_err(Own::BadRequest)?;
        let uri = parts.uri.clone();
        let (token, target) = request::split_target(&uri).map_err(Own::BadRequest)?;
        request::check_service_worker(&parts).map_err(Own::BadRequest)?;
        let route = self.route(token, hold).await?;
        if !request::is_allowed(&host, &route) {
            return Err(Own::WrongHost);
        }
        record.set_backend(&route.backend.id);

        let (request, relay) = Relay::begin(parts, body, target, |parts, body| {
            request::prepare(parts, body, Some(token), &route, host.clone(), record.id.clone(), from);
        });
        let in_use = InUse::new(route.backend.clone(), &self.places).ok_or(Own::Busy)?;
        let responded = self.forward(token, &route, hold, request).await?;
        let mut response = relay.finish(self, responded, Some(token), in_use, record)?;
        Prefix::new(token, &host, from.is_tls, route.backend.address).add_to(response.headers_mut());
        Ok(response)
    }

    /// Where the token leads. Waits for it at most for `hold`.
    pub(crate) async fn route(&self, token: &str, hold: Duration) -> Result<Arc<Route>, Own> {
        match self.look_up(token, hold).await? {
            Found::Route(route) => Ok(route),
            Found::Valid(_) => Err(Own::Gone),
        }
    }

    /// What the controllers say about a connection token, or to a question about a key URL.
    pub(crate) async fn look_up(&self, token: &str, hold: Duration) -> Result<Found, Own> {
        let lookup = self.routes().lookup(token, self.now_ms());
        let answer = match lookup {
            Lookup::Known(route) => return Ok(Found::Route(route)),
            Lookup::TooMany => return Err(Own::Busy),
            Lookup::Awaited(answer) => answer,
        };
        self.questions.notify_one();
        let _held = Counted::new(&self.metrics.held);
        let mut answers = answer.subscribe();
        let _waiting = Waiting { proxy: self, token, answer: Some(answer) };
        if usize::try_from(self.metrics.held.get()).is_ok_and(|held| held > self.limits.connections) {
            return Err(Own::Busy);
        }
        match timeout(hold, answers.wait_for(Option::is_some)).await {
            Ok(Ok(answer)) => answer.clone().unwrap_or(Err(Own::Starting)),
            Err(_) if !self.is_connected.load(Ordering::Relaxed) => Err(Own::NoController),
            // The second cannot happen: `_waiting` holds the sender.
            Err(_) | Ok(Err(_)) => Err(Own::Starting),
        }
    }

    /// Forwards a request. If no one listens at the backend's address, the controllers are asked once more: it may have ended
    /// a moment ago.
    async fn forward(
        &self,
        token: &str,
        route: &Route,
        hold: Duration,
        request: Request<RequestBody>,
    ) -> Result<(Response<Incoming>, Option<Connection>), Own> {
        let mut sent = forward(&route.backend, request, Delivery::Repeatable, &self.limits).await;
        if let Err(ForwardError::NotConnected { request, .. }) = sent {
            self.routes().forget(token);
            let again = self.route(token, hold).await?;
            if again.backend.id != route.backend.id {
                return Err(Own::Ended);
            }
            sent = forward(&again.backend, *request, Delivery::Repeatable, &self.limits).await;
        }
        sent.map_err(|error| error.report(&route.backend, Delivery::Repeatable))
    }

    /// Passes on what is sent over an upgraded connection, in a task of its own.
    pub(crate) fn spawn_tunnel(
        self: &Arc<Self>,
        client: OnUpgrade,
        backend: OnUpgrade,
        is_websocket: bool,
        in_use: InUse,
    ) {
        let proxy = self.clone();
        self.connections.spawn(async move {
            let _counted = Counted::new(&proxy.metrics.upgraded);
            tokio::select! {
                ended = tunnel::run(client, backend, is_websocket) => if let Err(error) = ended {
                    tracing::debug!(backend = in_use.backend.id, %error, "an upgraded connection has ended");
                },
                () = proxy.ending.cancelled() => {}
            }
        });
    }
}

/// A request that waits for a route. When the last one for a token is dropped, the token is no longer awaited.
struct Waiting<'a> {
    proxy: &'a Proxy,
    token: &'a str,
    answer: Option<Arc<Answer>>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.answer = None;
        self.proxy.routes().leave(self.token);
    }
}
