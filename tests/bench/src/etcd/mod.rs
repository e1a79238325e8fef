//! etcd: three nodes with their defaults, fsync on.
//!
//! What is measured:
//!
//! - *acquire*: the one `Txn` with which `Mutex` of etcd's package `concurrency` takes a free lock. It is an entry that a quorum
//!   has synced. As in that package, a client has one lease for all its locks, which it gets beforehand and keeps alive.
//! - *lookup*: a linearizable `Range` of the key of a held lock.
//! - *renew*: `LeaseKeepAlive` of that lease, on one stream for each client. It renews all locks of the client. The leader
//!   answers it from memory: it is neither written nor replicated.
//!
//! Clients connect to the leader by default. That is faster for etcd, because a follower forwards each keepalive to the leader
//! over HTTP. Every operation is measured with both kinds of [`Connections`].

mod grpc;
mod messages;

use crate::child::{Server, command};
use crate::load::Client;
use crate::place::{Connections, NodeChoice};
use crate::problem::{During, Result, problem};
use crate::usage::Servers;
use grpc::{Connection, Stream};
use holdfast_tests::harness::PortBlock;
use messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, RangeResponse,
    StatusRequest, StatusResponse, TxnResponse, get, lock, lock_key, owner,
};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Time to live of a lease, in seconds: the default expiry of Holdfast's keys.
const TTL_S: i64 = 60;
/// Number of nodes.
const NODES: usize = 3;
/// Longest time until a new cluster has a leader.
const READY_MAX: Duration = Duration::from_secs(30);
/// Pause before asking again whether it has one.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// A running cluster.
pub struct Cluster {
    nodes: Vec<Server>,
    addrs: Vec<SocketAddr>,
    /// Index of the leader.
    leader: usize,
    dir: PathBuf,
    _ports: PortBlock,
}

impl Cluster {
    /// Starts three nodes with their data below `dir` and waits until all know the same leader.
    pub async fn start(program: &Path, dir: &Path) -> Result<Self> {
        let mut ports = PortBlock::take();
        let addrs: Vec<_> = (0..NODES).map(|_| (ports.give(), ports.give())).collect();
        let initial: Vec<String> =
            addrs.iter().enumerate().map(|(at, (_, peer))| format!("n{at}=http://{peer}")).collect();
        let mut nodes = Vec::new();
        for (at, (listen, peer)) in addrs.iter().enumerate() {
            let mut etcd = command(program, "ETCD_");
            etcd.args(["--name", &format!("n{at}")])
                .arg("--data-dir")
                .arg(dir.join(format!("etcd-{at}")))
                .args(["--listen-client-urls", &format!("http://{listen}")])
                .args(["--advertise-client-urls", &format!("http://{listen}")])
                .args(["--listen-peer-urls", &format!("http://{peer}")])
                .args(["--initial-advertise-peer-urls", &format!("http://{peer}")])
                .args(["--initial-cluster", &initial.join(",")])
                .args(["--initial-cluster-state", "new"]);
            nodes.push(Server::start(etcd, dir.join(format!("etcd-{at}.log")), Signal::SIGKILL)?);
        }
        let addrs = addrs.into_iter().map(|(listen, _)| listen).collect();
        let mut cluster = Self { nodes, addrs, leader: 0, dir: dir.to_owned(), _ports: ports };
        let end = Instant::now() + READY_MAX;
        loop {
            cluster.nodes.iter_mut().try_for_each(Server::check)?;
            match cluster.find_leader().await {
                Ok(leader) => {
                    cluster.leader = leader;
                    return Ok(cluster);
                }
                Err(seen) if Instant::now() > end => return problem(format!("etcd does not start: {seen}")),
                Err(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    async fn find_leader(&self) -> Result<usize> {
        let mut found = Vec::new();
        for addr in &self.addrs {
            let connection = Connection::open(*addr).await?;
            let status: StatusResponse =
                connection.unary("/etcdserverpb.Maintenance/Status", &StatusRequest {}).await?;
            found.push((status.header.unwrap_or_default().member_id, status.leader));
        }
        let leader = found[0].1;
        if leader == 0 || found.iter().any(|(_, other)| *other != leader) {
            return problem(format!("the nodes do not agree on a leader: {found:?}"));
        }
        found.iter().position(|(member, _)| *member == leader).during("the leader is not a node")
    }

    /// Returns the nodes.
    pub fn servers(&self) -> Servers {
        Servers::new(self.nodes.iter().map(Server::pid).collect(), &self.dir)
    }

    /// Returns clients that acquire locks. Each has one lease, which it renews after every `renew_every`.
    pub async fn acquirers(
        &self,
        count: usize,
        place: NodeChoice,
        connections: Connections,
        renew_every: Duration,
    ) -> Result<Vec<Acquirer>> {
        let mut clients = Vec::with_capacity(count);
        let mut latest: [Option<Connection>; NODES] = Default::default();
        for client in 0..count {
            let node = place.node(client, self.leader, NODES);
            let connection = match (&latest[node], connections) {
                (Some(open), Connections::Shared) => open.clone(),
                _ => Connection::open(self.addrs[node]).await?,
            };
            latest[node] = Some(connection.clone());
            let granted: LeaseGrantResponse =
                connection.unary("/etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { ttl: TTL_S }).await?;
            if granted.id == 0 {
                return problem("etcd granted no lease");
            }
            let keep_alives = connection.stream("/etcdserverpb.Lease/LeaseKeepAlive").await?;
            clients.push(Acquirer {
                connection,
                keep_alives,
                lease: granted.id,
                renew_every,
                renew_at: Instant::now() + renew_every,
                client,
                locks: 0,
            });
        }
        Ok(clients)
    }
}

/// A session that acquires one free lock after another.
pub struct Acquirer {
    connection: Connection,
    keep_alives: Stream,
    lease: i64,
    renew_every: Duration,
    renew_at: Instant,
    client: usize,
    /// How many locks it holds. They are numbered from 0.
    locks: u64,
}

impl Acquirer {
    fn lock_name(&self, number: u64) -> String {
        format!("load-{}-{number}", self.client)
    }

    async fn renew(&mut self) -> Result<()> {
        let lease = self.lease;
        self.renew_at = Instant::now() + self.renew_every;
        let kept: LeaseKeepAliveResponse = self.keep_alives.ask(&LeaseKeepAliveRequest { id: lease }).await?;
        match kept {
            LeaseKeepAliveResponse { id, ttl } if id == lease && ttl > 0 => Ok(()),
            other => problem(format!("lease {lease} was not renewed: {other:?}")),
        }
    }
}

impl Client for Acquirer {
    async fn once(&mut self) -> Result<u64> {
        if Instant::now() >= self.renew_at {
            self.renew().await?;
            return Ok(0);
        }
        let name = self.lock_name(self.locks);
        let txn = lock(&name, self.lease);
        let done: TxnResponse = self.connection.unary("/etcdserverpb.KV/Txn", &txn).await?;
        if !done.succeeded || owner(&done) != Some(lock_key(&name, self.lease).as_str()) {
            return problem(format!("{name} was held: {done:?}"));
        }
        self.locks += 1;
        Ok(1)
    }
}

/// Reads the keys of a session's locks in turn.
pub struct Reader {
    session: Acquirer,
    sent: u64,
}

impl Reader {
    /// Takes a session that holds locks.
    pub fn new(session: Acquirer) -> Self {
        Self { session, sent: 0 }
    }
}

impl Client for Reader {
    async fn once(&mut self) -> Result<u64> {
        if Instant::now() >= self.session.renew_at {
            self.session.renew().await?;
            return Ok(0);
        }
        let number = self.sent.checked_rem(self.session.locks).during("no key to read")?;
        self.sent += 1;
        let request = get(lock_key(&self.session.lock_name(number), self.session.lease));
        let found: RangeResponse = self.session.connection.unary("/etcdserverpb.KV/Range", &request).await?;
        if found.kvs.is_empty() {
            return problem(format!("{} is not held", request.key));
        }
        Ok(1)
    }
}

/// Renews the lease of a session again and again.
pub struct Renewer(pub Acquirer);

impl Client for Renewer {
    async fn once(&mut self) -> Result<u64> {
        self.0.renew().await?;
        Ok(1)
    }
}
