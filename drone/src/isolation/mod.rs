//! The drone's side of `--isolate-backends`: connects backends to a `holdfast-network` network, which it
//! takes over from the previous drone. The guard sets up the rest of the sandbox.
//!
//! Invariants:
//!
//! 1. With the flag, a backend starts isolated or not at all. A running one stays as it was started.
//! 2. Only starts wait for the network. Adoptions, renewals and kills never do.
//! 3. A drone that exits for a reload leaves the network unchanged, so connections survive.

mod rules;
mod settings;
mod subprocess;
mod survivors;

pub use settings::{
    CannotIsolate, check_firewall, check_isolation, check_isolation_defaults, network_config,
};

use crate::blocking::run_blocking;
use crate::config::Config;
use crate::disk::data_dir::BackendsDir;
use crate::resources::ports::own_ip;
use holdfast_api::drone::ClusterAddresses;
use holdfast_api::network::Egress;
use holdfast_guard::{Arm, NamespacePath, Sandbox};
use holdfast_network::{Attachment, Network, NetworkConfig, remove_leftovers};
use nix::sched::{CloneFlags, setns};
use parking_lot::Mutex;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;
use survivors::Survivors;
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

const ATTACH_MAX: Duration = Duration::from_secs(30);
const CLOSE_MAX: Duration = Duration::from_secs(10);
const OPEN_RETRY: Duration = Duration::from_secs(2);
/// Limits the blocking threads that attach backends, because kills need threads from the same pool.
static ATTACHING: Semaphore = Semaphore::const_new(32);

#[derive(Debug, Clone)]
enum NetworkState {
    Opening,
    Failed(String),
    Open(Arc<Network>),
    Closed,
}

/// The network of this drone's isolated backends. Clones share it.
#[derive(Debug, Clone)]
pub struct Isolation {
    state: watch::Sender<NetworkState>,
    addresses: watch::Sender<Option<ClusterAddresses>>,
    /// Tracks which address list the network has applied. Locked while a newer list is applied.
    applied: Arc<Mutex<watch::Receiver<Option<ClusterAddresses>>>>,
    exiting: CancellationToken,
}

/// A backend's network link and port, which are released on drop unless the drone is exiting.
#[derive(Debug)]
pub struct Attached {
    pub attachment: Attachment,
    pub network: Arc<Network>,
    /// The backend's network namespace, if it is a process that this drone starts.
    namespace: Option<OwnedFd>,
    exiting: CancellationToken,
}

impl Drop for Attached {
    fn drop(&mut self) {
        if !self.exiting.is_cancelled() {
            self.network.release(self.attachment);
        }
    }
}

impl Attached {
    /// Binds a listener in the namespace from [`Isolation::attach_process`], standing in for a backend.
    pub async fn listen(&self, address: SocketAddr) -> io::Result<TcpListener> {
        let namespace = self.namespace.as_ref().ok_or(io::ErrorKind::Unsupported)?.try_clone()?;
        let (sender, listener) = oneshot::channel();
        // Use a dedicated thread, since a pooled one would stay in the namespace.
        std::thread::Builder::new().spawn(move || {
            let entered = setns(namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
            let _ = sender.send(entered.and_then(|()| TcpListener::bind(address)));
        })?;
        listener.await.map_err(io::Error::other)?
    }

    /// Returns an [`Arm`] with the fields that isolate this backend, and defaults for the rest.
    pub fn for_guard(&self) -> io::Result<Arm> {
        let address = self.attachment.address;
        Ok(Arm {
            router: Some(NamespacePath::of(self.network.router())?),
            port: Some(SocketAddr::new(own_ip(address.ip()), address.port())),
            network: self.namespace.as_ref().map(NamespacePath::of).transpose()?,
            sandbox: self.namespace.is_some().then(|| Sandbox { resolv_conf: self.network.resolv_conf() }),
            ..Arm::default()
        })
    }
}

impl Isolation {
    /// Opens the network. Returns `None` if isolation is off and no isolated backend is running. `exiting`
    /// must be cancelled before the runtime drops its tasks.
    pub async fn start(
        config: &Config,
        data_id: &str,
        dirs: BackendsDir,
        exiting: CancellationToken,
    ) -> Result<Option<Self>, CannotIsolate> {
        let settings = network_config(config, data_id);
        let survivors = Survivors::find(dirs.clone());
        if !config.isolates_backends() {
            return Ok(Self::wind_down(settings, survivors, exiting));
        }
        // If an earlier drone's backends may be running, neither test isolation nor wait for the network. Any
        // delay could make their lease renewals late, which would kill them.
        let may_refuse = !dirs.has_unfinished().unwrap_or(true);
        if may_refuse {
            check_isolation(&settings)?;
        }
        let isolation = Self::new(exiting);
        tokio::spawn(isolation.clone().open_and_keep(settings, survivors));
        if may_refuse {
            isolation.network().await?;
        }
        Ok(Some(isolation))
    }

    /// With isolation off, keeps the network until the backends still using it end, and then removes it.
    fn wind_down(config: NetworkConfig, survivors: Survivors, exiting: CancellationToken) -> Option<Self> {
        if survivors.is_empty() {
            spawn_blocking(move || {
                if let Err(e) = remove_leftovers(config.id, config.run) {
                    info!("cannot remove what --isolate-backends may have left in the firewall: {e}");
                }
            });
            return None;
        }
        info!("--isolate-backends is off, but the backends that were started with it stay isolated");
        let isolation = Self::new(exiting);
        let task = isolation.clone();
        tokio::spawn(async move {
            task.clone().open_and_keep(config, survivors).await;
            task.close().await;
        });
        Some(isolation)
    }

    fn new(exiting: CancellationToken) -> Self {
        let (addresses, applied) = watch::channel(None);
        let state = watch::Sender::new(NetworkState::Opening);
        let isolation = Self { state, addresses, applied: Arc::new(Mutex::new(applied)), exiting };
        tokio::spawn(isolation.clone().follow_addresses());
        isolation
    }

    /// Opens the network, retrying forever, and keeps `survivors` attached until all have ended.
    async fn open_and_keep(self, config: NetworkConfig, survivors: Survivors) {
        let network = loop {
            match open(config.clone(), &survivors).await {
                Ok(network) => break Arc::new(network),
                Err(e) => drop(self.state.send_replace(NetworkState::Failed(e.to_string()))),
            }
            sleep(OPEN_RETRY).await;
        };
        // List the links of earlier drones' backends before `Open` lets new backends add their own.
        let found = network.attachments().into_iter().map(|it| self.hold(&network, it, None)).collect();
        self.state.send_replace(NetworkState::Open(network));
        survivors.keep_attached(found).await;
    }

    fn hold(&self, network: &Arc<Network>, attachment: Attachment, namespace: Option<OwnedFd>) -> Attached {
        Attached { attachment, network: Arc::clone(network), namespace, exiting: self.exiting.clone() }
    }

    /// Returns the network after the first attempt to open it. Fails if the latest attempt failed.
    pub async fn network(&self) -> io::Result<Arc<Network>> {
        let mut states = self.state.subscribe();
        loop {
            match &*states.borrow_and_update() {
                NetworkState::Opening => {}
                NetworkState::Open(network) => return Ok(Arc::clone(network)),
                NetworkState::Failed(problem) => return Err(io::Error::other(problem.clone())),
                NetworkState::Closed => return Err(io::Error::other("the drone is stopping")),
            }
            states.changed().await.map_err(io::Error::other)?;
        }
    }

    /// Gives a process a network namespace, in which it listens on the port of `address`. Cancel-safe.
    pub async fn attach_process(&self, address: SocketAddr, egress: Option<&Egress>) -> io::Result<Attached> {
        let outbound = rules::outbound(egress)?;
        self.attach(move |network| {
            let (attachment, namespace) = network.attach(address, address.port(), &outbound)?;
            Ok((attachment, Some(namespace)))
        })
        .await
    }

    /// Gives a container an address, and forwards `address` to its `inner_port`. Cancel-safe.
    pub async fn attach_container(
        &self,
        address: SocketAddr,
        inner_port: u16,
        egress: Option<&Egress>,
    ) -> io::Result<Attached> {
        let outbound = rules::outbound(egress)?;
        self.attach(move |network| Ok((network.attach_container(address, inner_port, &outbound)?, None)))
            .await
    }

    async fn attach(
        &self,
        work: impl FnOnce(&Network) -> io::Result<(Attachment, Option<OwnedFd>)> + Send + 'static,
    ) -> io::Result<Attached> {
        let isolation = self.clone();
        let attached = async {
            let network = self.network().await?;
            let attach = move || -> io::Result<Attached> {
                // Update the firewall's list of cluster addresses before this backend can send a packet.
                isolation.apply_addresses(&network)?;
                let (attachment, namespace) = work(&network)?;
                Ok(isolation.hold(&network, attachment, namespace))
            };
            run_blocking(&ATTACHING, attach).await
        };
        let too_late = |_| Err(io::Error::other(format!("no response within {ATTACH_MAX:?}")));
        let attached = timeout(ATTACH_MAX, attached).await.unwrap_or_else(too_late);
        attached.map_err(|e| io::Error::other(format!("the drone cannot give it a network of its own: {e}")))
    }

    /// Returns the sender through which the session publishes the cluster's addresses.
    pub fn addresses(&self) -> watch::Sender<Option<ClusterAddresses>> {
        self.addresses.clone()
    }

    async fn follow_addresses(self) {
        let mut lists = self.addresses.subscribe();
        let _ = self.state.subscribe().wait_for(|state| matches!(state, NetworkState::Open(_))).await;
        while let Ok(network) = self.network().await {
            let isolation = self.clone();
            // Only log a failure, since the network retries by itself.
            if let Ok(Err(e)) = spawn_blocking(move || isolation.apply_addresses(&network)).await {
                warn!("cannot apply the addresses of the cluster's machines and proxies: {e}");
            }
            let _ = lists.changed().await;
        }
    }

    /// Applies the latest address list to the network, if it has changed. Blocks.
    fn apply_addresses(&self, network: &Network) -> io::Result<()> {
        let mut applied = self.applied.lock();
        let addresses = {
            let latest = applied.borrow_and_update();
            match &*latest {
                Some(list) if latest.has_changed() => rules::cluster_addresses(list),
                _ => return Ok(()),
            }
        };
        network.set_cluster(addresses).inspect_err(|_| applied.mark_changed())
    }

    /// Fails if new backends could not start or might be unreachable.
    pub async fn check(self) -> io::Result<()> {
        if matches!(*self.state.borrow(), NetworkState::Closed) {
            return Ok(());
        }
        if let Some(problem) = self.network().await?.problem() {
            return Err(io::Error::other(problem));
        }
        Ok(())
    }

    /// Removes the network from the machine. Its backends must have ended.
    pub async fn close(&self) {
        let closed = async {
            let Ok(network) = self.network().await else { return Ok(()) };
            self.state.send_replace(NetworkState::Closed);
            spawn_blocking(move || network.close()).await?
        };
        if let Err(e) = timeout(CLOSE_MAX, closed).await.unwrap_or_else(|late| Err(late.into())) {
            warn!("cannot remove the network of isolated backends: {e}");
        }
    }
}

async fn open(config: NetworkConfig, survivors: &Survivors) -> io::Result<Network> {
    let router = survivors.router()?;
    spawn_blocking(move || Network::open(config, router)).await?
}
