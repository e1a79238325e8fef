//! etcd: three nodes with their defaults, fsync on.
//!
//! What is measured:
//!
//! - *acquire*: `LeaseGrant` of 60 s, then a `Txn` that puts the key with that lease if it was never created. A user of
//!   etcd's locks sends the same two requests. Each is an entry that a quorum has synced.
//! - *renew*: `LeaseKeepAlive` of one lease, on one stream for each client. The leader answers it from memory: it is
//!   neither written nor replicated.
//!
//! Each client has its own connection, by default to the leader. That is faster for etcd, because a follower forwards each
//! keepalive to the leader over HTTP.

mod grpc;
mod messages;

use crate::child::{Server, command};
use crate::load::Client;
use crate::place::Place;
use crate::problem::{During, Result, problem};
use crate::usage::Servers;
use grpc::{Connection, Stream};
use holdfast_tests::harness::PortBlock;
use messages::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, StatusRequest,
    StatusResponse, TxnResponse, create_if_absent,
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
            let mut etcd = command(program, None, "ETCD_");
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

    async fn connect(&self, client: usize, place: Place) -> Result<Connection> {
        Connection::open(self.addrs[place.node(client, self.leader, NODES)]).await
    }

    /// Returns clients that acquire keys.
    pub async fn acquirers(&self, count: usize, place: Place) -> Result<Vec<Acquirer>> {
        let mut clients = Vec::with_capacity(count);
        for client in 0..count {
            let connection = self.connect(client, place).await?;
            clients.push(Acquirer {
                connection,
                prefix: format!("load-{client}"),
                number: 0,
                leases: vec![],
            });
        }
        Ok(clients)
    }

    /// Returns clients that have acquired `keys` keys each and renew them in turn.
    pub async fn renewers(&self, count: usize, keys: usize, place: Place) -> Result<Vec<Renewer>> {
        let holders = crate::load::prepare(self.acquirers(count, place).await?, keys).await?;
        let mut clients = Vec::with_capacity(count);
        for holder in holders {
            let stream = holder.connection.stream("/etcdserverpb.Lease/LeaseKeepAlive").await?;
            clients.push(Renewer { stream, leases: holder.leases, at: 0 });
        }
        Ok(clients)
    }
}

/// Acquires one free key after another.
pub struct Acquirer {
    connection: Connection,
    prefix: String,
    number: u64,
    leases: Vec<i64>,
}

impl Client for Acquirer {
    async fn once(&mut self) -> Result<u64> {
        self.number += 1;
        let key = format!("{}-{}", self.prefix, self.number);
        let granted: LeaseGrantResponse = self
            .connection
            .unary("/etcdserverpb.Lease/LeaseGrant", &LeaseGrantRequest { ttl: TTL_S })
            .await?;
        let lease = granted.id;
        if lease == 0 {
            return problem("etcd granted no lease");
        }
        let txn = create_if_absent(&key, &self.prefix, lease);
        let done: TxnResponse = self.connection.unary("/etcdserverpb.KV/Txn", &txn).await?;
        if !done.succeeded {
            return problem(format!("{key} was held"));
        }
        self.leases.push(lease);
        Ok(1)
    }
}

/// Renews one lease after another.
pub struct Renewer {
    stream: Stream,
    leases: Vec<i64>,
    at: usize,
}

impl Client for Renewer {
    async fn once(&mut self) -> Result<u64> {
        let lease = *self.leases.get(self.at).during("no lease to renew")?;
        self.at = (self.at + 1) % self.leases.len();
        let kept: LeaseKeepAliveResponse = self.stream.ask(&LeaseKeepAliveRequest { id: lease }).await?;
        match kept {
            LeaseKeepAliveResponse { id, ttl } if id == lease && ttl > 0 => Ok(1),
            other => problem(format!("lease {lease} was not renewed: {other:?}")),
        }
    }
}
