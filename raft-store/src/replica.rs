//! A running replica, shared by its tasks, its peers' requests and its handle ([`crate::store::Store`]).

use crate::api::{Answer, LeaderInfo, StoreConfig};
use crate::cluster_view::checksums::Checksums;
use crate::election::pulse::Pulse;
use crate::election::run::Elector;
use crate::election::shared::Election;
use crate::identity::naming::Naming;
use crate::log::store::LogStore;
use crate::machine::{AppliedTo, Raft, StateMachine};
use crate::migration::{old_level, why_not_serving};
use crate::next_claim::NextClaimSource;
use crate::raft::lanes::Lane;
use crate::raft::proposal_queue::ProposalQueue;
use crate::raft::stamper::Stamper;
use crate::raft::types::{Member, Proposed, Response, TypeConfig};
use crate::raft_rpc::probes::Probes;
use crate::snapshot::store::Snapshots;
use crate::state::handle::StateHandle;
use crate::system::disk_fitness::DiskFitness;
use crate::system::lifetime::Lifetime;
use crate::transport::client::{RpcClient, RpcClients};
use crate::transport::early_election::Follower;
use crate::transport::endpoint::Endpoint;
use crate::transport::leader_link::LeaderLink;
use crate::transport::wire::{ProposeRefusal, Reply, Request};
use bytes::Bytes;
use futures::future::BoxFuture;
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::View;
use holdfast_tables::codec::encode_at;
use openraft::async_runtime::instant::Instant as _;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::raft::{ClientWriteResponse, ClientWriteResult, TransferLeaderRequest};
use openraft::type_config::TypeConfigExt;
use openraft::{RaftMetrics, RaftTypeConfig};
use std::fs::File;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::watch;

/// A member counts as unreachable once its last reply is older than this multiple of the normal maximum age.
const IN_TOUCH_FACTOR: u32 = 4;

pub type Metrics = RaftMetrics<TypeConfig>;

/// Handles a message from another member's controller ([`crate::store::Store::serve_relayed`]).
pub type RelayHandler = Box<dyn Fn(Vec<u8>) -> BoxFuture<'static, Vec<u8>> + Send + Sync>;

/// An authenticated connection to another member, for use by the controller that embeds this replica.
pub type Channel = holdfast_tls::Stream<tokio::net::TcpStream>;
/// Handles a connection from another member's controller ([`crate::store::Store::serve_channels`]).
pub type ChannelHandler = Box<dyn Fn(Channel) -> BoxFuture<'static, ()> + Send + Sync>;
/// Returns why a change of voters must wait, if it must ([`crate::store::Store::guard_voters`]).
pub type VoterGuard = Arc<dyn Fn(u64, &[u64]) -> Option<String> + Send + Sync>;

pub struct Storage {
    /// The Raft log, which also stores the vote and the disk's identity.
    pub log: LogStore,
    pub state: StateHandle,
    pub snapshots: Arc<Snapshots>,
    /// The lock on the data directory, held while the replica runs.
    pub _lock: File,
}

pub struct Replica {
    /// This replica's member id and cluster id.
    pub naming: Naming,
    pub config: StoreConfig,
    pub raft: Raft,
    pub proposals: ProposalQueue,
    pub storage: Storage,
    /// This member's identity in handshakes, and the information that it has received from peers.
    pub endpoint: Arc<Endpoint>,
    pub checksums: Arc<Checksums>,
    /// The newest leader that has sent a message, and whether it is still connected.
    pub leader_link: Arc<LeaderLink>,
    /// Connections for ordinary requests to peers.
    pub clients: RpcClients,
    /// Connections for the proposals that must not delay renewals and reads ([`Lane::is_bulky`]).
    pub bulk_clients: RpcClients,
    /// Connections for pulses, votes and heartbeats, which must not wait behind proposals.
    pub election_clients: Arc<RpcClients>,
    /// Connections for messages between controllers, thousands of which may wait seconds for a response.
    pub relay_clients: RpcClients,
    pub relay_handler: OnceLock<RelayHandler>,
    pub next_claims: OnceLock<NextClaimSource>,
    pub channel_handler: OnceLock<ChannelHandler>,
    pub voter_guard: OnceLock<VoterGuard>,
    pub election: Arc<Election>,
    pub probes: Probes,
    pub stamper: Arc<Stamper>,
    pub disk: Arc<DiskFitness>,
    pub applied: watch::Receiver<AppliedTo>,
    pub leader: watch::Sender<Option<LeaderInfo>>,
    /// True once the cluster is formed and has had any [format level raise](crate::migration) that it needs.
    pub formed: AtomicBool,
    /// Serializes membership changes.
    pub changing: tokio::sync::Mutex<()>,
    pub life: Lifetime,
}

/// Returns true if member `id` has acknowledged a heartbeat of this term that was sent within `recent`.
pub fn has_answered<C: RaftTypeConfig<NodeId = u64, Term = u64>>(
    metrics: &RaftMetrics<C>,
    endpoint: &Endpoint,
    id: u64,
    recent: Duration,
) -> bool {
    let at = metrics.heartbeat.as_ref().and_then(|beats| beats.get(&id).copied().flatten());
    at.is_some_and(|at| at.into_inner().elapsed() <= recent)
        && endpoint.confirmations.has_accepted(id, metrics.current_term)
}

/// Returns whether this member leads with a quorum. Also checks the last acknowledgement's age, because the
/// election's view may be stale after a long pause of the process.
pub fn leads_with_quorum<C: RaftTypeConfig<NodeId = u64>>(
    metrics: &RaftMetrics<C>,
    election: &Election,
) -> bool {
    let is_recent =
        metrics.last_quorum_acked.is_none_or(|at| at.into_inner().elapsed() <= election.timing.lease());
    let is_alone = metrics.membership_config.voter_ids().count() <= 1;
    [metrics.current_leader, election.leader()] == [Some(election.me); 2] && (is_recent || is_alone)
}

/// Waits until a quorum has acknowledged this newly elected leader. openraft refuses proposals until then,
/// and a follower's retry would cost another round trip.
pub async fn until_acknowledged<E: Elector>(elector: &E, within: Duration) {
    let is_settled = |now: &RaftMetrics<E::Config>| {
        now.last_quorum_acked.is_some()
            || !now.state.is_leader()
            || now.membership_config.voter_ids().count() <= 1
    };
    let mut metrics = elector.raft().metrics();
    if !is_settled(&metrics.borrow_watched()) {
        // Ignore a timeout: openraft then refuses the proposal itself.
        let _ = E::Config::timeout(
            within.min(elector.election().timing.response()),
            metrics.wait_until(is_settled),
        )
        .await;
    }
}

pub fn answer_to<C: RaftTypeConfig<R = Response>>(
    written: Result<ClientWriteResponse<C>, RaftError<C, ClientWriteError<C>>>,
) -> Result<Answer, ProposeRefusal> {
    let unknown = |why: String| Err(ProposeRefusal::Unknown(why));
    match written {
        Ok(written) => match written.data.0 {
            Some(applied) => Ok(Answer {
                outcome: applied.outcome,
                replayed: applied.replayed,
                index: written.log_id.index,
                cluster_time_ms: applied.cluster_time_ms,
            }),
            None => unknown("the entry has no answer".into()),
        },
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => Err(ProposeRefusal::NotLeader),
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
            unknown("the leader changed after the entry was appended".into())
        }
        Err(error) => unknown(error.to_string()),
    }
}

/// Waits up to `deadline` for a queued proposal. `written` yields `None` if the replica stops first.
pub async fn until_applied(
    written: impl Future<Output = Option<ClientWriteResult<TypeConfig>>>,
    deadline: Duration,
) -> Result<Answer, ProposeRefusal> {
    match tokio::time::timeout(deadline, written).await {
        Err(_) => {
            Err(ProposeRefusal::Unknown(format!("it was not applied within {} ms", deadline.as_millis())))
        }
        Ok(None) => Err(ProposeRefusal::Unknown("the leader has stopped".to_owned())),
        Ok(Some(written)) => answer_to(written.map_err(RaftError::APIError)),
    }
}

impl Replica {
    /// Returns an error message if the cluster's format level is too low for this replica to serve.
    pub fn old_level_error(&self) -> Option<String> {
        if self.formed.load(Ordering::Acquire) {
            return None;
        }
        // Ignore a read error here: `tasks::leader_duties` fails the replica for it.
        old_level(&View(&self.storage.state)).ok()?.map(why_not_serving)
    }

    pub fn id(&self) -> u64 {
        self.naming.member_id
    }

    pub fn metrics(&self) -> Metrics {
        self.raft.metrics().borrow_watched().clone()
    }

    /// Returns the current cluster time on this replica as the leader of `term`. A leader's clock starts only
    /// with its term's first entry, so the last applied entry's time serves as a lower bound.
    pub fn now_ms(&self, term: u64) -> u64 {
        self.stamper.now_ms(term).unwrap_or(0).max(self.applied.borrow().cluster_time_ms)
    }

    pub fn leads(&self, metrics: &Metrics) -> bool {
        metrics.current_leader == Some(self.id()) && metrics.state.is_leader()
    }

    /// Returns whether this replica leads with a quorum and is not handing over.
    pub fn takes_proposals(&self) -> bool {
        self.election.leader() == Some(self.id()) && !self.election.is_handing_over()
    }

    /// Returns whether member `id` has acknowledged a recent heartbeat. Meaningful only on the leader.
    pub fn answers(&self, metrics: &Metrics, id: u64) -> bool {
        self.answers_within(metrics, id, self.election.recent(id))
    }

    /// Returns whether member `id` is this replica, or has acknowledged a heartbeat sent within `recent`.
    pub fn answers_within(&self, metrics: &Metrics, id: u64, recent: Duration) -> bool {
        id == self.id() || has_answered(metrics, &self.endpoint, id, recent)
    }

    /// Returns whether member `id` responds. Unlike [`Self::answers`], tolerates a short stall.
    pub fn is_in_touch(&self, metrics: &Metrics, id: u64) -> bool {
        self.answers_within(metrics, id, self.election.recent(id) * IN_TOUCH_FACTOR)
    }

    pub fn removed(&self) -> Option<String> {
        self.endpoint
            .membership
            .dismissed()
            .then(|| format!("member {} was removed from the cluster", self.id()))
    }

    /// Returns the reason if this replica has failed, was removed, has diverged or is stopping.
    pub fn stopped(&self) -> Option<String> {
        if let Some(why) = self.life.failure().or_else(|| self.removed()) {
            return Some(why);
        }
        if self.checksums.is_stopped() {
            return Some("its state differs from the majority's".to_owned());
        }
        self.life.cancel.is_cancelled().then(|| "it is stopping".to_owned())
    }

    fn node(&self, member: u64) -> Option<Member> {
        self.raft.metrics().borrow_watched().membership_config.membership().get_node(&member).cloned()
    }

    /// Returns the RPC client for `target`, or `None` if it is not in the current membership.
    pub fn client(&self, target: u64) -> Option<Arc<RpcClient>> {
        Some(self.clients.get(target, self.node(target)?))
    }

    /// Like [`Self::client`], but picks the connection for a proposal's lane and size.
    pub fn client_for(&self, lane: Lane, bytes: usize, target: u64) -> Option<Arc<RpcClient>> {
        let clients = if lane.is_bulky(bytes) { &self.bulk_clients } else { &self.clients };
        Some(clients.get(target, self.node(target)?))
    }

    pub fn relay_client(&self, target: u64) -> Option<Arc<RpcClient>> {
        Some(self.relay_clients.get(target, self.node(target)?))
    }

    /// Encodes a proposal at this replica's applied format level, which is never above the cluster's.
    pub fn encode(&self, proposal: &Proposal) -> Bytes {
        encode_at(proposal, self.endpoint.membership.format_level()).into()
    }

    /// Proposes locally, bypassing admission checks, and waits until the entry is applied. `anchor_ms` is the
    /// initial cluster time, for the entry that forms the cluster.
    pub async fn write_entry(
        &self,
        command: Command,
        anchor_ms: Option<u64>,
        deadline: Duration,
    ) -> Result<Answer, ProposeRefusal> {
        let proposal = self.encode(&Proposal { command, idempotency: None });
        let proposed = Proposed::new(proposal, self.stamper.clone(), anchor_ms);
        until_applied(self.proposals.propose(proposed, None, None), deadline).await
    }

    /// Stops all tasks and Raft, then flushes the state.
    pub async fn stop(&self) {
        self.life.cancel.cancel();
        self.life.tasks.close();
        self.life.tasks.wait().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the replica did not stop cleanly");
        }
        let log = self.storage.log.clone();
        let state = self.storage.state.clone();
        let closed = tokio::task::spawn_blocking(move || {
            log.stop();
            state.make_durable()
        });
        match closed.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => {
                tracing::warn!(%error, "failed to flush the state at shutdown; the log will be replayed")
            }
            Err(error) => tracing::warn!(%error, "closing the databases failed"),
        }
    }
}

impl Elector for Replica {
    type Config = TypeConfig;
    type Machine = StateMachine;

    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn election(&self) -> &Election {
        &self.election
    }

    fn may_lead(&self) -> bool {
        self.disk.may_lead() && self.stopped().is_none()
    }

    async fn exchange(&self, member: u64, pulse: Pulse) -> Option<Pulse> {
        let client = self.election_clients.get(member, self.node(member)?);
        client.exchange(pulse, self.election.timing.response()).await
    }

    async fn probe(&self, member: u64, bytes: usize) -> Option<Duration> {
        self.probes.send(&self.endpoint, member, self.node(member)?, bytes).await
    }

    async fn ask_to_lead(&self, request: TransferLeaderRequest<TypeConfig>) -> bool {
        let to = *request.to_node_id();
        let Some(node) = self.node(to) else { return false };
        let client = self.election_clients.get(to, node);
        let within = self.election.timing.response();
        matches!(client.request(&Request::from(&request), within).await, Ok(Reply::Transferred(Ok(()))))
    }
}

impl Follower for Replica {
    fn link(&self) -> &LeaderLink {
        &self.leader_link
    }

    async fn is_refused_by(&self, member: u64, within: Duration) -> bool {
        let Some(node) = self.node(member) else { return false };
        let client = self.election_clients.get(member, node);
        tokio::time::timeout(within, client.is_refused()).await.unwrap_or(false)
    }
}
