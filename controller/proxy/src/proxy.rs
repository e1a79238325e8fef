//! Answers requests: finds the route, holds the request until there is one, and forwards it.

use crate::access_log::{Record, request_id};
use crate::backend::{Connection, InUse, Places};
use crate::body::{BackendBody, Content, ResponseBody};
use crate::early_hints::EarlyHints;
use crate::forward::{ForwardError, forward};
use crate::limits::Limits;
use crate::metrics::{Counted, Metrics, State};
use crate::prefix::{self, Prefix};
use crate::request::{self, Origin, REQUEST_ID};
use crate::request_body::RequestBody;
use crate::response::{self, Own};
use crate::route::Route;
use crate::routes::{Answer, Lookup, Routes};
use crate::trusted::{self, Network};
use crate::tunnel;
use holdfast_program::metrics::Report;
use hyper::body::{Body, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::upgrade::OnUpgrade;
use hyper::{Request, Response, StatusCode, Uri};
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
    pub(crate) limits: Limits,
    pub(crate) metrics: Arc<Metrics>,
    root_redirect: Option<HeaderValue>,
    trusted_proxies: Vec<Network>,
    routes: Mutex<Routes>,
    places: Arc<Places>,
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
        limits: Limits,
        root_redirect: Option<HeaderValue>,
        trusted_proxies: Vec<Network>,
    ) -> Self {
        Self {
            places: Arc::new(Places::new(&limits)),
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
        let answered = self.try_answer(parts, body, from, for_person, &mut record).await;
        let mut response = answered.unwrap_or_else(|own| own.response(for_person).map(Content::own));
        record.answered(response.status());
        response::add_general_headers(response.headers_mut(), record.id.clone());
        response.map(|content| ResponseBody::new(content, record, counted))
    }

    async fn try_answer(
        self: &Arc<Self>,
        mut parts: Parts,
        body: RequestBody,
        from: Origin,
        for_person: bool,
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
        let hold = if for_person { self.limits.hold_navigation } else { self.limits.hold };
        let route = self.route(token, hold).await?;
        if !request::is_allowed(&host, &route) {
            return Err(Own::WrongHost);
        }
        record.set_backend(&route.backend.id);

        // The backend is asked to close a connection on which it gets a body.
        let protocol = request::upgrade(&parts).filter(|_| body.is_end_stream());
        let client = protocol.is_some().then(|| parts.extensions.remove::<OnUpgrade>()).flatten();
        prefix::hide_other_tokens(&mut parts.headers, token);
        request::prepare(&mut parts, &body, token, &route, host.clone(), record.id.clone(), from);
        if let Some(protocol) = protocol {
            add_upgrade(&mut parts.headers, protocol);
        }
        parts.uri = Uri::from(target);
        let method = parts.method.clone();
        let mut request = Request::from_parts(parts, body);
        let hints = EarlyHints::collect(&mut request);
        let in_use = InUse::new(route.backend.clone(), &self.places).ok_or(Own::Busy)?;
        let (response, connection) = self.forward(token, &route, hold, request).await?;
        let (mut parts, body) = response.into_parts();
        hints.add_to(&mut parts.headers);
        Prefix::new(token, &host, from.is_tls, route.backend.address).add_to(&mut parts.headers);
        let mut response = if parts.status == StatusCode::SWITCHING_PROTOCOLS {
            let backend = parts.extensions.remove::<OnUpgrade>();
            let protocol = parts.headers.get(header::UPGRADE).cloned();
            let (Some(client), Some(backend), Some(protocol)) = (client, backend, protocol) else {
                tracing::info!(id = ?record.id, backend = route.backend.id, "changed the protocol unasked");
                return Err(Own::Invalid);
            };
            response::prepare(&mut parts, &method, token, &route.backend.id);
            let is_websocket = protocol.as_bytes().eq_ignore_ascii_case(b"websocket");
            add_upgrade(&mut parts.headers, protocol);
            self.spawn_tunnel(client, backend, is_websocket, in_use);
            Response::new(Content::own(""))
        } else {
            response::prepare(&mut parts, &method, token, &route.backend.id);
            Response::new(Content::Backend(BackendBody::new(body, connection, in_use)))
        };
        *response.status_mut() = parts.status;
        *response.headers_mut() = parts.headers;
        Ok(response)
    }

    /// Where the token leads. Waits for it at most for `hold`.
    async fn route(&self, token: &str, hold: Duration) -> Result<Arc<Route>, Own> {
        let lookup = self.routes().lookup(token, self.now_ms());
        let answer = match lookup {
            Lookup::Known(route) => return Ok(route),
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
        let mut sent = forward(&route.backend, request, &self.limits).await;
        if let Err(ForwardError::NotConnected { request, .. }) = sent {
            self.routes().forget(token);
            let again = self.route(token, hold).await?;
            if again.backend.id != route.backend.id {
                return Err(Own::Ended);
            }
            sent = forward(&again.backend, *request, &self.limits).await;
        }
        sent.map_err(|error| {
            tracing::info!(backend = route.backend.id, address = %route.backend.address, %error, "no response");
            error.response()
        })
    }

    /// Passes on what is sent over an upgraded connection, in a task of its own.
    fn spawn_tunnel(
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

fn add_upgrade(headers: &mut HeaderMap, protocol: HeaderValue) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(header::UPGRADE, protocol);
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
