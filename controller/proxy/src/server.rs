//! A running proxy: its listeners and tasks.

use crate::config::Config;
use crate::limits::Limits;
use crate::listener;
use crate::proxy::Proxy;
use crate::session::Session;
use crate::workers::Workers;
use holdfast_api::FieldError;
use holdfast_link::discovery::{Discovery, Members};
use holdfast_tls::{Reload, ServerFiles, ServerTls, TlsError};
use std::future::ready;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

/// Time between two checks for idle connections to close.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Connections that may wait to be accepted, as when all clients of another proxy arrive at once. The kernel lowers it to
/// `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;
/// What clients and the proxy can agree on, the preferred one first.
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];
/// How long connections may take to end after they were told to.
const END_MAX: Duration = Duration::from_secs(1);

/// Why a proxy cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An address cannot be listened on.
    #[error("cannot listen on {address}: {error}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// Why not.
        error: io::Error,
    },
    /// The certificate or its key cannot be used.
    #[error(transparent)]
    Certificate(#[from] TlsError),
    /// A file that says how to connect to controllers cannot be used.
    #[error(transparent)]
    Access(#[from] FieldError),
    /// There is no client for HTTP.
    #[error("cannot query the controllers: {0}")]
    Discovery(String),
}

/// A running proxy. When this is dropped it accepts no more connections.
pub struct Server {
    address: SocketAddr,
    metrics_address: Option<SocketAddr>,
    proxy: Arc<Proxy>,
    tls: Option<ServerTls>,
    tasks: JoinSet<()>,
}

impl Server {
    /// Starts one.
    pub async fn start(config: Config, limits: Limits) -> Result<Self, StartError> {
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
        let (listener, address) = listen(config.listen)?;
        let metrics = config.metrics_listen.map(listen).transpose()?;
        let metrics_address = metrics.as_ref().map(|(_, address)| *address);
        let workers = Workers::start().await.map_err(|error| StartError::Listen {
            address,
            error: io::Error::other(format!("a worker thread cannot start: {error}")),
        })?;
        let proxy = Arc::new(Proxy::new(&config, limits, workers));
        tracing::info!(name, cluster = config.cluster, %address, tls = tls.is_some(), "proxy starts");
        let mut tasks = JoinSet::new();
        tasks.spawn(listener::serve(proxy.clone(), listener, tls.clone()));
        tasks.spawn(Session { name, listen: address, discovery, proxy: proxy.clone() }.run());
        tasks.spawn(close_idle(proxy.clone()));
        if let Some((listener, _)) = metrics {
            let proxy = proxy.clone();
            tasks.spawn(holdfast_metrics::serve(listener, move || ready(proxy.report())));
        }
        Ok(Self { address, metrics_address, proxy, tls, tasks })
    }

    /// Where it serves clients.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Where it serves metrics.
    pub fn metrics_address(&self) -> Option<SocketAddr> {
        self.metrics_address
    }

    /// The certificate, if there is one, for [`holdfast_tls::keep_fresh`].
    pub fn certificates(&self) -> Vec<Arc<dyn Reload>> {
        self.tls.iter().map(ServerTls::certificates).collect()
    }

    /// Takes no more connections, and waits for those that are open: as long as [`Limits::stop`] for requests in flight and
    /// upgraded connections, then for responses that still wait for a save, or until `hurry` completes.
    pub async fn stop(mut self, hurry: impl Future<Output = ()>) {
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
        self.proxy.ending.cancel();
        let _ = timeout(END_MAX, self.proxy.connections.wait()).await;
        self.tasks.shutdown().await;
        // What is left are unfinished requests, which are logged when they are dropped.
        self.proxy.workers.stop().await;
    }
}

fn listen(address: SocketAddr) -> Result<(TcpListener, SocketAddr), StartError> {
    let listening = || {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        let listener = socket.listen(BACKLOG)?;
        let address = listener.local_addr()?;
        Ok((listener, address))
    };
    listening().map_err(|error| StartError::Listen { address, error })
}

async fn close_idle(proxy: Arc<Proxy>) {
    let mut checks = interval(IDLE_CHECK_INTERVAL);
    loop {
        checks.tick().await;
        let backends = proxy.routes().backends();
        backends.iter().for_each(|backend| backend.close_idle());
    }
}
