//! The proxy's shared state, route lookups and tunnel tasks.

use crate::backend::tunnel;
use crate::certificates::Certificates;
use crate::config::Config;
use crate::http::response::ProxyError;
use crate::limits::Limits;
use crate::metrics::{GaugeGuard, Metrics};
use crate::routing::private_hosts::PrivateHosts;
use crate::routing::route::Route;
use crate::routing::route_table::{Answer, Found, Lookup, Progress, Routes};
use crate::routing::slots::{InUse, RequestSlots};
use crate::saves::Saves;
use crate::saves::gate::Gate;
use crate::saves::held_stream::HeldStream;
use crate::undelivered::Undelivered;
use crate::wind_down::WindDown;
use crate::workers::Workers;
use bytes::Bytes;
use futures::future::OptionFuture;
use holdfast_api::key_url::Question;
use holdfast_metrics::Report;
use holdfast_tls::ServerTls;
use hyper::header::HeaderValue;
use hyper::upgrade::OnUpgrade;
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard, RwLock};
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::registry::Registry;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub(crate) struct Proxy {
    pub(crate) cluster: String,
    /// The cluster's other hosts, after a change of its domain.
    pub(crate) aliases: RwLock<Vec<String>>,
    /// The TLS certificates; `None` if the proxy serves plain HTTP.
    pub(crate) certificates: Option<Arc<Certificates>>,
    pub(crate) limits: Limits,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) root_redirect: Option<HeaderValue>,
    pub(crate) trusted_proxies: Vec<IpNet>,
    routes: Mutex<Routes>,
    pub(crate) private_hosts: PrivateHosts,
    pub(crate) undelivered: Undelivered,
    pub(crate) slots: Arc<RequestSlots>,
    /// Notified when a route lookup must be sent to the controller.
    pub(crate) questions: Notify,
    pub(crate) saves: Arc<Saves>,
    pub(crate) wind_down: WindDown,
    /// Cancelled when the proxy stops accepting connections.
    pub(crate) stopping: CancellationToken,
    /// Cancelled when upgraded connections must end.
    pub(crate) ending: CancellationToken,
    pub(crate) connections: TaskTracker,
    pub(crate) workers: Workers,
    epoch: Instant,
}

impl Proxy {
    pub(crate) fn new(config: &Config, limits: Limits, workers: Workers, tls: Option<ServerTls>) -> Self {
        let metrics = Arc::<Metrics>::default();
        let connections = TaskTracker::new();
        Self {
            saves: Arc::new(Saves::new(config.save_timeout_ms, metrics.clone())),
            slots: Arc::new(RequestSlots::new(&limits, connections.clone())),
            cluster: config.cluster.clone(),
            aliases: RwLock::default(),
            certificates: tls.map(|file| Arc::new(Certificates::new(file))),
            limits,
            metrics,
            root_redirect: config.root_redirect_url.clone(),
            trusted_proxies: config.trusted_proxies.clone(),
            routes: Mutex::default(),
            private_hosts: PrivateHosts::default(),
            undelivered: Undelivered::default(),
            questions: Notify::new(),
            wind_down: WindDown::default(),
            stopping: CancellationToken::new(),
            ending: CancellationToken::new(),
            connections,
            workers,
            epoch: Instant::now(),
        }
    }

    pub(crate) fn routes(&self) -> MutexGuard<'_, Routes> {
        self.routes.lock()
    }

    pub(crate) fn now_ms(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Returns whether a load balancer should send requests to this proxy.
    pub(crate) fn is_ready(&self) -> bool {
        let has_certificates = self.certificates.as_ref().is_none_or(|it| it.is_loaded());
        has_certificates && self.routes().is_connected && !self.stopping.is_cancelled()
    }

    pub(crate) fn report(&self) -> Report {
        let (routes, awaited) = self.routes().counts();
        let is_connected = self.routes().is_connected;
        let mut metrics = Registry::with_prefix("holdfast_proxy");
        for (name, help, value) in [
            ("connected", "Whether there is a session with a controller", usize::from(is_connected)),
            ("routes", "Routes that are known", routes),
            ("routes_awaited", "Tokens whose route is awaited", awaited),
            ("connections", "Open connections of clients", self.connections.len()),
        ] {
            metrics.register(name, help, ConstGauge::new(value));
        }
        self.metrics.register(&mut metrics);
        Report { metrics, is_ready: self.is_ready() }
    }

    /// Returns the route for `token`, waiting at most `hold` for it.
    pub(crate) async fn route(&self, token: &str, hold: Duration) -> Result<Arc<Route>, ProxyError> {
        match self.look_up(token, hold).await? {
            Found::Route(route) => Ok(route),
            Found::Valid(_) => Err(ProxyError::Gone),
        }
    }

    /// Looks `token` up in the route cache, or else asks the controller and waits at most `hold`. `token` is
    /// a connection token or, for a key URL, a [`Question`] formatted as `VERB/HOST/TOKEN`.
    pub(crate) async fn look_up(&self, token: &str, hold: Duration) -> Result<Found, ProxyError> {
        let lookup = self.routes().lookup(token, self.now_ms());
        let answer = match lookup {
            Lookup::Known(route) => return Ok(Found::Route(route)),
            Lookup::TooMany => return Err(ProxyError::Busy),
            Lookup::Awaited(answer) => answer,
        };
        self.questions.notify_one();
        let _held = GaugeGuard::new(&self.metrics.held);
        let mut answers = answer.subscribe();
        let _waiting = Waiting { proxy: self, token, answer: Some(answer) };
        let host = Question::parse(token).map_or("", |question| question.host);
        let routes_are_scarce = self.routes().are_scarce();
        let mut slot = self.slots.wait(host, routes_are_scarce).ok_or(ProxyError::Busy)?;
        // If no drone can run the backend, fail a browser navigation (recognized by its short `hold`) at
        // once. The browser then shows an error page that retries by reloading itself.
        let is_over = |progress: &Progress| match progress {
            Progress::Waits(reason) => *reason == ProxyError::NoDrone && hold <= self.limits.hold_navigation,
            Progress::Answered(_) => true,
        };
        let is_late = tokio::select! {
            biased;
            is_late = async { timeout(hold, answers.wait_for(is_over)).await.is_err() } => is_late,
            _ = &mut slot.displaced => return Err(ProxyError::Busy),
        };
        let progress = answers.borrow().clone();
        match progress {
            Progress::Answered(answer) => answer,
            Progress::Waits(_) if is_late && !self.routes().is_connected => Err(ProxyError::NoController),
            Progress::Waits(reason) => Err(reason),
        }
    }

    pub(crate) fn spawn_tunnel(
        self: &Arc<Self>,
        client: OnUpgrade,
        backend: OnUpgrade,
        is_websocket: bool,
        gate: Option<Box<Gate<Bytes>>>,
        in_use: InUse,
    ) {
        let proxy = self.clone();
        self.connections.spawn(async move {
            let _counted = GaugeGuard::new(&proxy.metrics.upgraded);
            let closed = OptionFuture::from(in_use.holder.as_ref().map(|holder| holder.closed.cancelled()));
            let run = async move {
                let [client, backend] = tunnel::upgrade(client, backend).await?;
                match gate {
                    // Box the stream that waits for saves, or it would enlarge every other tunnel's future.
                    Some(gate) => {
                        tunnel::run(client, Box::new(HeldStream::new(backend, *gate)), is_websocket).await
                    }
                    None => tunnel::run(client, backend, is_websocket).await,
                }
            };
            tokio::select! {
                ended = run => if let Err(error) = ended {
                    tracing::debug!(backend = in_use.backend.id, %error, "an upgraded connection has ended");
                },
                () = proxy.ending.cancelled() => {}
                Some(()) = closed => {}
            }
        });
    }
}

/// A guard for a request that waits for a route. The lookup ends when its last guard is dropped.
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
