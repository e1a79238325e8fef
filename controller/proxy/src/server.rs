//! A running proxy: its listeners and tasks.

use crate::challenges::ChallengePorts;
use crate::config::Config;
use crate::limits::Limits;
use crate::listener;
use crate::port;
use crate::proxy::Proxy;
use crate::session::Session;
use crate::workers::Workers;
use holdfast_api::FieldError;
use holdfast_link::discovery::{Discovery, Members};
use holdfast_tls::{Reload, ServerFiles, ServerTls, TlsError};
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{interval, sleep, timeout};

const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
/// How long to wait for connections to close after cancelling them.
const END_MAX: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("cannot listen on {address}: {error}")]
    Listen { address: SocketAddr, error: io::Error },
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// A token or certificate file for connecting to the controllers is unusable.
    #[error(transparent)]
    Access(#[from] FieldError),
    /// The HTTP client for the controllers could not be built.
    #[error("cannot query the controllers: {0}")]
    Discovery(String),
}

/// A running proxy. Dropping it stops accepting connections.
pub struct Server {
    /// A duplicate of the listening socket, kept until the proxy stops.
    socket: Option<std::net::TcpListener>,
    address: SocketAddr,
    metrics_address: Option<SocketAddr>,
    proxy: Arc<Proxy>,
    tasks: JoinSet<()>,
}

impl Server {
    /// Starts a proxy on the [socket](Self::socket) `inherited` from its predecessor, if there is one.
    pub async fn start(
        config: Config,
        limits: Limits,
        inherited: Option<std::net::TcpListener>,
    ) -> Result<Self, StartError> {
        let tls = match (config.tls_cert.clone(), config.tls_key.clone()) {
            (Some(certificate), Some(key)) => {
                Some(ServerTls::load(ServerFiles { certificate, key, client_ca: None }, PROTOCOLS)?)
            }
            _ => None,
        };
        let name = config.name();
        let controllers = config.access.authorise(config.controllers.clone())?;
        let discovery = Discovery::new(Members::new(&controllers), config.access.tls()?)
            .map_err(|error| StartError::Discovery(error.to_string()))?;
        let (listener, address) = listen(config.listen, inherited).await?;
        let socket = listener.as_fd().try_clone_to_owned();
        let socket = Some(socket.map_err(|error| StartError::Listen { address, error })?.into());
        let metrics = match config.metrics_listen {
            Some(address) => Some(listen(address, None).await?),
            None => None,
        };
        let metrics_address = metrics.as_ref().map(|(_, address)| *address);
        let workers = Workers::start().await.map_err(|error| StartError::Listen {
            address,
            error: io::Error::other(format!("a worker thread cannot start: {error}")),
        })?;
        tracing::info!(name, cluster = config.cluster, %address, tls = tls.is_some(), "proxy starts");
        let proxy = Arc::new(Proxy::new(&config, limits, workers, tls));
        let mut tasks = JoinSet::new();
        tasks.spawn(listener::serve(proxy.clone(), listener));
        if let Some(certificates) = proxy.certificates.clone() {
            // Serve ACME challenges on a worker thread, so that a flood cannot delay the controller session.
            let ports = ChallengePorts::new(&config, proxy.clone(), certificates);
            tasks.spawn_on(ports.run(), proxy.workers.next());
        }
        tasks.spawn(Session { name, listen: address, discovery, proxy: proxy.clone() }.run());
        tasks.spawn(close_idle(proxy.clone()));
        if let Some((listener, _)) = metrics {
            let proxy = proxy.clone();
            tasks.spawn(holdfast_metrics::serve(listener, move || ready(proxy.report())));
        }
        Ok(Self { socket, address, metrics_address, proxy, tasks })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the listening socket. The port stays open for as long as a duplicate exists.
    pub fn socket(&self) -> Option<&std::net::TcpListener> {
        self.socket.as_ref()
    }

    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_address
    }

    /// Returns the reloadable certificate file, if there is one, for [`holdfast_tls::keep_fresh`].
    pub fn certificates(&self) -> Vec<Arc<dyn Reload>> {
        self.proxy.certificates.iter().map(|it| it.file.certificates()).collect()
    }

    /// Stops accepting. Waits up to [`Limits::stop`] for open connections, and then for responses that are
    /// held until a save. Stops waiting when `hurry` completes.
    pub async fn stop(mut self, hurry: impl Future<Output = ()>) {
        self.socket = None;
        self.proxy.wind_down.begin();
        self.proxy.stopping.cancel();
        self.proxy.connections.close();
        let drained = async {
            let _ = timeout(self.proxy.limits.stop, self.proxy.connections.wait()).await;
            self.proxy.saves.drain().await;
        };
        tokio::select! {
            () = drained => {}
            () = hurry => {}
        }
        self.end().await;
    }

    /// Drains the proxy for a restart. The next proxy starts only after this one exits, so this one keeps
    /// accepting while its earlier requests finish. Each request gets at least [`Limits::stop`] to finish.
    /// Upgraded connections, such as WebSockets, are closed without waiting for them to end.
    pub async fn stop_for_restart(mut self, hurry: impl Future<Output = ()>) {
        self.socket = None;
        let proxy = &self.proxy;
        proxy.wind_down.begin();
        proxy.connections.close();
        let drained = async {
            let _ = timeout(proxy.limits.stop, proxy.wind_down.earlier.wait()).await;
            sleep(proxy.limits.linger).await;
            proxy.stopping.cancel();
            if timeout(proxy.limits.stop, proxy.wind_down.later.wait()).await.is_err()
                || !proxy.wind_down.earlier.is_empty()
            {
                // Close upgraded connections before waiting for the pending saves of backends' files, since a
                // busy WebSocket could keep requesting more saves.
                proxy.ending.cancel();
                proxy.saves.drain().await;
            }
        };
        tokio::select! {
            () = drained => {}
            () = hurry => proxy.stopping.cancel(),
        }
        self.end().await;
    }

    async fn end(mut self) {
        self.proxy.ending.cancel();
        let _ = timeout(END_MAX, self.proxy.connections.wait()).await;
        self.tasks.shutdown().await;
        // Drop the remaining unfinished requests, which logs them.
        self.proxy.workers.stop().await;
    }
}

async fn listen(
    address: SocketAddr,
    inherited: Option<std::net::TcpListener>,
) -> Result<(TcpListener, SocketAddr), StartError> {
    let failed = |error| StartError::Listen { address, error };
    let listener = port::open(address, inherited).await.and_then(TcpListener::from_std).map_err(failed)?;
    let bound = listener.local_addr().map_err(failed)?;
    Ok((listener, bound))
}

async fn close_idle(proxy: Arc<Proxy>) {
    let mut checks = interval(IDLE_CHECK_INTERVAL);
    loop {
        checks.tick().await;
        let backends = proxy.routes().backends();
        backends.iter().for_each(|backend| backend.close_idle());
    }
}
