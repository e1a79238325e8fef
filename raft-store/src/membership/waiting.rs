//! A process that has no member id yet. It is in no cluster, and takes no part in Raft.
//!
//! A waiting process identifies itself, accepts a member id once, and coordinates `cluster init` on request
//! ([`crate::membership::init`]). The coordinator of an unfinished init also waits here, for a retry.

use crate::api::{OpenError, StoreConfig, storage};
use crate::cluster_view::checksums::Checksums;
use crate::data_dir::lock::lock_usable_dir;
use crate::identity::address::{host, is_local_url};
use crate::identity::naming::Naming;
use crate::log::store::LogStore;
use crate::raft::stamper::Stamper;
use crate::system::lifetime::Lifetime;
use crate::system::raft_thread::run_blocking;
use crate::transport::certificates;
use crate::transport::frames::reply;
use crate::transport::opening::Openings;
use crate::transport::wire::{Bind, Greeting, Opening, OpeningReply, Refusal};
use holdfast_tls::{CertificateDer, tcp};
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::{CancellationToken, DropGuard};

const CONNECTIONS_MAX: usize = 64;

/// A process that awaits its member id. Each clone keeps the data directory open until it is dropped.
#[derive(Clone)]
pub struct Waiting {
    pub(crate) shared: Arc<WaitingInner>,
}

#[derive(Clone)]
pub struct WeakWaiting {
    shared: Weak<WaitingInner>,
}

impl WeakWaiting {
    pub fn upgrade(&self) -> Option<Waiting> {
        self.shared.upgrade().map(|shared| Waiting { shared })
    }
}

pub struct WaitingInner {
    pub config: StoreConfig,
    /// The disk's log, which stores its identity, cluster id and member id.
    pub log: LogStore,
    /// The disk's cluster id and member id, once they are assigned.
    naming: watch::Sender<Option<Naming>>,
    /// True if a running cluster has connected here, expecting one of its members instead of this new disk.
    is_expected: AtomicBool,
    openings: Openings,
    /// Held while this process coordinates `cluster init`.
    pub initiating: tokio::sync::Mutex<()>,
    life: Lifetime,
    _lock: File,
    /// Signals that all other fields are dropped. It must be last, since fields drop in order.
    closed: DropGuard,
}

impl Waiting {
    /// Opens the data directory as a waiting process, or returns `None` if it belongs to a member.
    pub async fn open(config: &StoreConfig) -> Result<Option<Self>, OpenError> {
        let dir = config.data_dir.clone();
        let log_dir = config.data_dir.join("log");
        let lock = lock_usable_dir(&dir)?;
        // Fail if this replica was stopped permanently for a wrong checksum, so that it cannot rejoin.
        Checksums::open(&dir)?;
        let path = log_dir.clone();
        let opening = run_blocking(move || {
            let log = LogStore::open(&path, Arc::new(Stamper::default()), Box::new(|| Ok(())))?;
            log.count_start()?;
            Ok(log)
        });
        let log = opening.await.map_err(storage("opening the log", &log_dir))?;
        let naming = log.naming();
        if naming.as_ref().is_some_and(|naming| !(naming.is_unfinished_init() && log.is_pristine())) {
            log.stop();
            return Ok(None);
        }
        if naming.is_none() && dir.join("state").exists() {
            return Err(storage("opening the log", &log_dir)(
                "it is new, but the state is not: this member has lost its log, and with it its vote and its identity; \
                 remove the member and give it an empty data directory",
            ));
        }
        let listener = holdfast_sockets::listen(config.peer_listen)
            .map_err(|error| OpenError::Listen { addr: config.peer_listen, error })?;
        let shared = Arc::new(WaitingInner {
            config: config.clone(),
            log,
            naming: watch::Sender::new(naming),
            is_expected: AtomicBool::new(false),
            openings: Openings::new(config.peer_tls.clone(), config.owner_only),
            initiating: tokio::sync::Mutex::default(),
            life: Lifetime::default(),
            _lock: lock,
            closed: CancellationToken::new().drop_guard(),
        });
        tracing::warn!(disk = %shared.log.disk().identity, "{}", shared.reason());
        shared.life.tasks.spawn(run(shared.clone(), listener));
        Ok(Some(Self { shared }))
    }

    /// Returns a handle that does not keep the data directory open, so that a request that holds it does not
    /// keep this process from becoming a member.
    pub fn downgrade(&self) -> WeakWaiting {
        WeakWaiting { shared: Arc::downgrade(&self.shared) }
    }

    /// Returns true if a running cluster has connected here, expecting one of its members at this address.
    pub fn is_expected(&self) -> bool {
        self.shared.is_expected.load(Ordering::Relaxed)
    }

    /// Returns a message that tells the operator which command this process is waiting for.
    pub fn reason(&self) -> String {
        self.shared.reason()
    }

    /// Resolves when this process has a member id and can run as that member.
    pub async fn named(&self) {
        self.shared.named().await;
    }

    /// Resolves with the error if the assigned member id could not be stored. RocksDB must then be reopened.
    pub async fn failed(&self) -> String {
        self.shared.life.failed().await
    }

    /// Closes the data directory, so that it can be reopened as a member. Waits until the last clone is
    /// dropped, which an init in progress can delay by a few seconds.
    pub async fn close(self) {
        let WaitingInner { life: Lifetime { cancel, tasks, .. }, log, closed, .. } = &*self.shared;
        let closed = closed.token().clone();
        cancel.cancel();
        tasks.close();
        tasks.wait().await;
        let log = log.clone();
        if let Err(error) = tokio::task::spawn_blocking(move || log.stop()).await {
            tracing::warn!(%error, "closing the log failed");
        }
        drop(self);
        closed.cancelled().await;
    }
}

impl WaitingInner {
    async fn named(&self) {
        let mut naming = self.naming.subscribe();
        let named =
            |naming: &Option<Naming>| naming.as_ref().is_some_and(|naming| !naming.is_unfinished_init());
        // The wait cannot fail, because `self` owns the sender.
        let _ = naming.wait_for(named).await;
    }

    fn reason(&self) -> String {
        match &*self.naming.borrow() {
            None => "waiting for \"holdfast cluster init\" or \"holdfast cluster add\"".to_owned(),
            Some(Naming { founding: Some(founding), .. }) => format!(
                "an init of {} began here and was not finished: repeat \"holdfast cluster init\" with the same members at \
                 this controller, or empty the data directories of all of them (nothing was served yet)",
                founding.members.join(",")
            ),
            Some(Naming { member_id, .. }) => format!("starting as member {member_id}"),
        }
    }

    /// Stores a cluster id and member id unless the disk already has others, and returns those in effect.
    pub async fn name(&self, naming: Naming) -> io::Result<Naming> {
        let log = self.log.clone();
        let held = tokio::task::spawn_blocking(move || log.name(&naming)).await.map_err(io::Error::other)?;
        let held = held.inspect_err(|error| self.life.fail(format!("its name cannot be stored: {error}")))?;
        self.naming.send_replace(Some(held.clone()));
        Ok(held)
    }
}

async fn run(shared: Arc<WaitingInner>, listener: TcpListener) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let report = |error| tracing::warn!(%error, "failed to accept a peer while waiting to join");
        let (stream, from) = tokio::select! {
            accepted = tcp::accept(&listener, report) => accepted,
            // Stop listening once this process has a member id, or the leader would keep assigning it again.
            () = shared.named() => return,
            () = shared.life.cancel.cancelled() => return,
        };
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            tracing::warn!(%from, "too many connections; refused one");
            continue;
        };
        let serving = shared.clone();
        // Do not cancel this task: the process that has assigned the member id waits for the response.
        shared.life.tasks.spawn(async move {
            if let Err(error) = serve(&serving, stream, from).await {
                tracing::debug!(%from, %error, "a connection ended");
            }
            drop(permit);
        });
    }
}

async fn serve(shared: &WaitingInner, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
    let is_from_another_machine =
        !from.ip().to_canonical().is_loopback() && from.ip() != stream.local_addr()?.ip();
    let url = &shared.config.advertise_url;
    let (mut frames, greeting) = shared.openings.receive(stream, from).await?;
    let identity = shared.log.disk().identity;
    if let Opening::Bind(Bind { naming, .. }) = &greeting.content
        && let Err(refusal) = check_coordinator(frames.get_ref().certificate(), naming)
    {
        tracing::warn!(%from, %refusal, "refused a member id: the init's certificate check failed");
        return reply(&mut frames, Greeting::new(OpeningReply::Refused(refusal))).await;
    }
    let answer = match greeting.content {
        Opening::Hello(_) => {
            shared.is_expected.store(true, Ordering::Relaxed);
            OpeningReply::Refused(Refusal::Waiting(identity))
        }
        Opening::Bind(Bind { identity: meant, naming }) if meant == identity && naming.is_plausible() => {
            let held = shared.name(naming).await?;
            tracing::info!(cluster = %held.cluster_id, member = held.member_id, "this process has a name");
            OpeningReply::Identified { identity, naming: Some(held) }
        }
        // Refuse to join if this process advertises a loopback URL. Nothing has been changed yet.
        Opening::Identify if is_from_another_machine && is_local_url(url) => {
            OpeningReply::Refused(Refusal::Other(format!(
                "it advertises {url}, which other machines cannot reach: change its --listen or --advertise-url"
            )))
        }
        Opening::Identify | Opening::Bind(_) => {
            OpeningReply::Identified { identity, naming: shared.naming.borrow().clone() }
        }
    };
    reply(&mut frames, Greeting::new(answer)).await
}

/// Checks that the coordinator of `cluster init` has a TLS certificate for its address. When joining a
/// running cluster, any certificate of the CA is accepted, because this process does not know the members.
fn check_coordinator(certificate: Option<&CertificateDer<'_>>, naming: &Naming) -> Result<(), Refusal> {
    match (certificate, &naming.founding) {
        (Some(certificate), Some(founding)) => {
            let host = host(founding.coordinator_addr());
            certificates::check(certificate, "the controller that coordinates the init", &[host])
        }
        _ => Ok(()),
    }
}
