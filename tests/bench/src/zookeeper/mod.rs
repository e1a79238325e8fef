//! ZooKeeper: three servers of Debian's package, fsync on.
//!
//! What is measured:
//!
//! - *acquire*: one `create` of an ephemeral node in the client's session. A quorum has synced it. Every request renews
//!   the session, so a busy client sends no pings, like ZooKeeper's own.
//! - *renew*: one ping, which renews the whole session. It is neither written nor replicated.
//!
//! Each client has its own session at the leader, or all pipeline their requests on one. The JVMs take long to warm up, so one
//! cluster serves all measurements. Each closes its sessions, which leaves the next one an empty tree.

mod session;

use crate::child::{Server, command};
use crate::load::{self, Client, Measured, Span};
use crate::place::Connections;
use crate::problem::{During, Result, problem};
use crate::usage::Servers;
use futures::future::join_all;
use holdfast_tests::harness::PortBlock;
use nix::sys::signal::Signal;
use session::{Session, TIMEOUT_MS};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// The manifest of the first file names all other libraries, except for a logger.
const CLASS_PATH: &str = "/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar";
/// Debian's timing, no limit on the connections from one address, and no HTTP server.
const SETTINGS: &str = "tickTime=2000
initLimit=10
syncLimit=5
forceSync=yes
maxClientCnxns=0
admin.enableServer=false
4lw.commands.whitelist=srvr";
/// The transaction that closes a session names all its nodes. A follower that gets more than the default of 1 MB leaves the quorum.
const MESSAGE_LIMIT: &str = "-Djute.maxbuffer=268435456";
const NODES: usize = 3;
/// Longest time until a new cluster has a leader.
const READY_MAX: Duration = Duration::from_secs(60);
/// Longest time for a server to report its role.
const STATUS_MAX: Duration = Duration::from_secs(2);
const POLL_EVERY: Duration = Duration::from_millis(100);
/// The warm-up has this many clients for every row, because the JVM compiles a method after a number of calls.
const WARM_UP_CLIENTS: usize = 64;

/// A running cluster.
pub struct Cluster {
    nodes: Vec<Server>,
    leader: SocketAddr,
    dir: PathBuf,
    _ports: PortBlock,
}

fn start_node(dir: &Path, id: usize, addr: SocketAddr, members: &str) -> Result<Server> {
    let home = dir.join(format!("zookeeper-{id}"));
    std::fs::create_dir_all(&home).during(home.display())?;
    std::fs::write(home.join("myid"), id.to_string()).during(home.display())?;
    let settings = format!(
        "{SETTINGS}\n{members}\nmaxSessionTimeout={TIMEOUT_MS}\ndataDir={}\nclientPortAddress={}\nclientPort={}\n",
        home.display(),
        addr.ip(),
        addr.port(),
    );
    let file = home.join("zoo.cfg");
    std::fs::write(&file, settings).during(file.display())?;
    let mut java = command(Path::new("java"), "JAVA_");
    java.args(["-cp", CLASS_PATH, MESSAGE_LIMIT, "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"])
        .arg("org.apache.zookeeper.server.quorum.QuorumPeerMain")
        .arg(file);
    Server::start(java, home.join("output.log"), Signal::SIGKILL)
}

async fn status(addr: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(addr).await?;
    stream.write_all(b"srvr").await?;
    let mut text = String::new();
    stream.read_to_string(&mut text).await?;
    Ok(text)
}

/// Returns the leader's address if all other servers follow.
async fn find_leader(addrs: &[SocketAddr]) -> Result<SocketAddr> {
    let mut leader = None;
    for &addr in addrs {
        let text = tokio::time::timeout(STATUS_MAX, status(addr)).await.during(addr)?.during(addr)?;
        if text.contains("Mode: leader") {
            leader = Some(addr);
        } else if !text.contains("Mode: follower") {
            return problem(format!("{addr}: {text}"));
        }
    }
    leader.during("no server leads")
}

impl Cluster {
    /// Starts three servers with their data below `dir`, and loads them for `warm_up` so that the JVMs compile their code.
    pub async fn start(dir: &Path, warm_up: Duration) -> Result<Self> {
        let mut ports = PortBlock::take();
        let addrs: Vec<SocketAddr> = (0..NODES).map(|_| ports.give()).collect();
        let mut members = Vec::new();
        for id in 1..=NODES {
            let (quorum, election) = (ports.give(), ports.give().port());
            members.push(format!("server.{id}={quorum}:{election}"));
        }
        let mut nodes = Vec::new();
        for (at, addr) in addrs.iter().enumerate() {
            nodes.push(start_node(dir, at + 1, *addr, &members.join("\n"))?);
        }
        let end = Instant::now() + READY_MAX;
        let leader = loop {
            nodes.iter_mut().try_for_each(Server::check)?;
            match find_leader(&addrs).await {
                Ok(leader) => break leader,
                Err(seen) if Instant::now() > end => {
                    return problem(format!("ZooKeeper does not start: {seen}\n{}", nodes[0].log_tail()));
                }
                Err(_) => tokio::time::sleep(POLL_EVERY).await,
            }
        };
        let cluster = Self { nodes, leader, dir: dir.to_owned(), _ports: ports };
        let sessions = cluster.sessions(WARM_UP_CLIENTS).await?;
        let clients = acquirers(&sessions, WARM_UP_CLIENTS).into_iter().map(WarmUp).collect();
        let span = Span { warm_up: Duration::ZERO, measured: warm_up };
        cluster.measure(clients, span, sessions).await.during("warming up the JVMs")?;
        Ok(cluster)
    }

    /// Returns the three JVMs.
    pub fn servers(&self) -> Servers {
        Servers::new(self.nodes.iter().map(Server::pid).collect(), &self.dir)
    }

    /// Runs the load, and then closes its sessions. Otherwise they would expire during a later measurement.
    async fn measure<C: Client>(
        &self,
        clients: Vec<C>,
        span: Span,
        sessions: Vec<Session>,
    ) -> Result<Measured> {
        let measured = load::run(clients, span, &self.servers()).await?.0;
        join_all(sessions.into_iter().map(Session::close)).await;
        Ok(measured)
    }

    async fn sessions(&self, count: usize) -> Result<Vec<Session>> {
        let mut sessions = Vec::with_capacity(count);
        for _ in 0..count {
            sessions.push(Session::open(self.leader).await?);
        }
        Ok(sessions)
    }

    /// Measures clients that acquire keys.
    pub async fn measure_acquire(
        &self,
        count: usize,
        connections: Connections,
        span: Span,
    ) -> Result<Measured> {
        let sessions = self.sessions(if connections == Connections::Shared { 1 } else { count }).await?;
        self.measure(acquirers(&sessions, count), span, sessions).await
    }

    /// Measures clients that have acquired `keys` keys each and renew their sessions.
    pub async fn measure_renew(&self, count: usize, keys: usize, span: Span) -> Result<Measured> {
        let sessions = self.sessions(count).await?;
        load::prepare(acquirers(&sessions, count), keys).await?;
        self.measure(sessions.iter().cloned().map(Renewer).collect(), span, sessions).await
    }
}

/// Returns `count` clients, which are dealt out to `sessions`.
fn acquirers(sessions: &[Session], count: usize) -> Vec<Acquirer> {
    let clients = (0..count).zip(sessions.iter().cycle().cloned());
    clients
        .map(|(client, session)| Acquirer { session, prefix: format!("load-{client}"), number: 0 })
        .collect()
}

/// Acquires one free key after another.
struct Acquirer {
    session: Session,
    prefix: String,
    number: u64,
}

impl Acquirer {
    /// Creates the next node and returns its path.
    async fn create(&mut self) -> Result<String> {
        self.number += 1;
        let path = format!("/{}-{}", self.prefix, self.number);
        self.session.create_ephemeral(&path, &self.prefix).await?;
        Ok(path)
    }
}

impl Client for Acquirer {
    async fn once(&mut self) -> Result<u64> {
        self.create().await?;
        Ok(1)
    }
}

/// Sends one ping after another.
struct Renewer(Session);

impl Client for Renewer {
    async fn once(&mut self) -> Result<u64> {
        self.0.ping().await?;
        Ok(1)
    }
}

/// Sends both measured requests and deletes its nodes, so that the measurement begins without keys.
struct WarmUp(Acquirer);

impl Client for WarmUp {
    async fn once(&mut self) -> Result<u64> {
        let path = self.0.create().await?;
        self.0.session.ping().await?;
        self.0.session.delete(&path).await?;
        Ok(1)
    }
}
