//! Connections between controllers, as openraft uses them. What a connection carries, and whether there is one, is decided
//! by the world (`world::peers`) with the hello and the checks of `raft-store`.

use super::state::Snapshot;
use super::{Owner, Simulated};
use crate::runtime::SimRuntime;
use crate::world::later;
use bytes::Bytes;
use futures::{Stream, StreamExt, stream};
use holdfast_raft_store::Answer as StoreAnswer;
use holdfast_raft_store::simulated::{
    APPENDS_IN_FLIGHT_MAX, Election, Endpoint, LearnerGate, Member, Moment, ProposeRefusal, Pulse,
    ReadIndexReply, TypeConfig, Vote, predicted_response,
};
use openraft::OptionalSend;
use openraft::async_runtime::{AsyncRuntime, Select2};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;

/// How soon a learner that was made a voter gets what waited for it, if no request comes.
const PROMOTION_POLL: Duration = Duration::from_millis(50);
/// How long a snapshot may be in flight.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30);

/// A request of one controller to another.
#[derive(Debug, Clone)]
pub enum Ask {
    /// A heartbeat, or with a turn one of the appends of a connection.
    Append(AppendEntriesRequest<Simulated>, Option<Turn>),
    Vote(VoteRequest<Simulated>),
    PreVote(VoteRequest<Simulated>),
    Transfer(TransferLeaderRequest<Simulated>),
    Snapshot(Vote, Arc<Snapshot>),
    Propose(Bytes, Duration),
    ReadIndex,
    /// Only opens a connection.
    Connect,
    Pulse(u64, Pulse),
    /// A probe of so many bytes.
    Probe(usize),
}

/// Keeps the appends of one connection in order, as TCP does, although the network reorders and loses messages.
#[derive(Debug, Clone)]
pub struct Turn(Arc<Mutex<Option<BeforeAndOwn>>>);

type BeforeAndOwn = (Option<oneshot::Receiver<()>>, oneshot::Sender<()>);

impl Turn {
    /// The turn after `last`, which it replaces.
    fn after(last: &mut Option<oneshot::Receiver<()>>) -> Self {
        let (taken, next) = oneshot::channel();
        Self(Arc::new(Mutex::new(Some((last.replace(next), taken)))))
    }

    /// Waits until the append before this one is handled. False if that was lost. A duplicate waits for nothing.
    pub async fn comes(self) -> bool {
        let turn = self.0.lock().take();
        let Some((before, taken)) = turn else { return true };
        if let Some(before) = before
            && before.await.is_err()
        {
            return false;
        }
        let _ = taken.send(());
        true
    }
}

/// The answer to it.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "there are few at a time")]
pub enum Answer {
    Append(AppendResult<Simulated>),
    Vote(VoteResponse<Simulated>),
    Transferred(bool),
    Installed(Vote),
    Proposed(Result<StoreAnswer, ProposeRefusal>),
    ReadIndex(Option<ReadIndexReply>),
    Connected,
    Pulse(Pulse),
    Probe,
    /// The peer could not handle it.
    Failed(String),
}

/// Why a request was not sent if no process listens, or a firewall says so.
pub const REFUSED: &str = "the connection is refused";

/// There is no answer.
#[derive(Debug, Clone)]
pub enum AskError {
    /// It never left the sender.
    NotSent(String),
    /// It may have arrived.
    NoAnswer(String),
}

pub type Reply = oneshot::Sender<Result<Answer, AskError>>;

/// Sends a request, and waits for its answer.
pub async fn ask(
    from: Owner,
    target: u64,
    node: &Member,
    ask: Ask,
    within: Duration,
) -> Result<Answer, AskError> {
    let (reply, answered) = oneshot::channel();
    let node = node.clone();
    later(move |world| world.ask_peer(from, target, node, ask, reply));
    match SimRuntime::timeout(within, answered).await {
        Ok(Ok(answer)) => answer,
        Ok(Err(_)) => Err(AskError::NoAnswer("the connection broke".to_owned())),
        Err(_) => Err(AskError::NoAnswer("it took too long".to_owned())),
    }
}

type C = Simulated;

/// Makes the connections of a member.
pub struct Links {
    pub owner: Owner,
    pub endpoint: Arc<Endpoint>,
    pub election: Arc<Election>,
    /// Whether a follower that lacks what it has acknowledged is dismissed.
    pub notices_losses: bool,
}

impl RaftNetworkFactory<C> for Links {
    type Network = Link;

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> Link {
        Link { is_pipelined: false, ..self.new_client(target, node).await }
    }

    async fn new_client(&mut self, target: u64, node: &Member) -> Link {
        Link {
            is_pipelined: true,
            owner: self.owner,
            endpoint: self.endpoint.clone(),
            election: self.election.clone(),
            notices_losses: self.notices_losses,
            target,
            node: node.clone(),
        }
    }
}

pub struct Link {
    is_pipelined: bool,
    owner: Owner,
    endpoint: Arc<Endpoint>,
    election: Arc<Election>,
    notices_losses: bool,
    target: u64,
    node: Member,
}

fn network(error: impl ToString) -> RPCError<C> {
    RPCError::Network(NetworkError::from_string(error))
}

fn unexpected(answer: &Answer) -> RPCError<C> {
    network(format!("the answer was {answer:?}"))
}

impl Link {
    async fn ask(&self, request: Ask, within: Duration) -> Result<Answer, RPCError<C>> {
        match ask(self.owner, self.target, &self.node, request, within).await {
            Ok(Answer::Failed(why)) => Err(network(why)),
            Ok(answer) => Ok(answer),
            Err(AskError::NotSent(why)) => Err(RPCError::Unreachable(Unreachable::from_string(why))),
            Err(AskError::NoAnswer(why)) => Err(network(why)),
        }
    }

    async fn append(&self, request: AppendEntriesRequest<C>, turn: Option<Turn>, within: Duration) -> Item {
        let term = request.vote.leader_id.term;
        let prev = request.prev_log_id;
        let last = request.last_log_id();
        let sent = Moment { term, number: self.endpoint.confirmations.next_number() };
        match self.ask(Ask::Append(request, turn), within).await? {
            Answer::Append(response) => {
                match &response {
                    Ok(_) => {
                        self.endpoint.contacts.acknowledged(
                            self.target,
                            term,
                            last.map_or(0, |last| last.index),
                        );
                    }
                    Err(AppendError::Conflict { .. })
                        if self.notices_losses
                            && self.endpoint.contacts.has_lost(
                                self.target,
                                term,
                                prev.map_or(0, |prev| prev.index),
                            ) =>
                    {
                        let why = "it lacks what it has acknowledged";
                        return Err(RPCError::Unreachable(Unreachable::from_string(why)));
                    }
                    _ => {}
                }
                if !matches!(response, Err(AppendError::HigherVote(_))) {
                    self.endpoint.confirmations.record(self.target, sent);
                }
                Ok(match response {
                    // The peer protocol carries no hint.
                    Err(AppendError::Conflict { log_id, .. }) => {
                        Err(AppendError::Conflict { log_id, hint: None })
                    }
                    other => other,
                })
            }
            other => Err(unexpected(&other)),
        }
    }
}

fn real(request: AppendEntriesRequest<C>) -> AppendEntriesRequest<TypeConfig> {
    let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
    AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }
}

fn simulated(request: AppendEntriesRequest<TypeConfig>) -> AppendEntriesRequest<C> {
    let AppendEntriesRequest { vote, prev_log_id, entries, leader_commit } = request;
    AppendEntriesRequest { vote, prev_log_id, entries, leader_commit }
}

/// The appends of one connection, behind the gate that learners have.
struct Pipeline<'s, S> {
    link: &'s Link,
    input: S,
    gate: LearnerGate,
    passed: VecDeque<AppendEntriesRequest<C>>,
    has_ended: bool,
}

impl<S: Stream<Item = AppendEntriesRequest<C>> + Unpin + Send> Pipeline<'_, S> {
    async fn next(&mut self) -> Option<AppendEntriesRequest<C>> {
        loop {
            if let Some(request) = self.passed.pop_front() {
                return Some(request);
            }
            if self.has_ended {
                return None;
            }
            let next = if self.gate.is_holding() {
                match SimRuntime::select2(self.input.next(), SimRuntime::sleep(PROMOTION_POLL)).await {
                    Select2::First(next) => Some(next),
                    Select2::Second(()) => None,
                }
            } else {
                Some(self.input.next().await)
            };
            let to_voter = self.link.endpoint.membership.is_voter(self.link.target);
            match next {
                Some(Some(request)) => {
                    let requests = self.gate.offer(real(request), to_voter);
                    self.passed.extend(requests.into_iter().map(simulated));
                }
                waited => {
                    self.has_ended = waited.is_some();
                    self.passed.extend(self.gate.release(to_voter).map(simulated));
                }
            }
        }
    }
}

type Item = Result<AppendResult<C>, RPCError<C>>;

impl<'s, S: Stream<Item = AppendEntriesRequest<C>> + Unpin + Send + 's> Pipeline<'s, S> {
    /// The responses in order, up to the first that is no success.
    async fn responses(mut self) -> BoxStream<'s, Item> {
        let link = self.link;
        let Some(first) = self.next().await else { return Box::pin(stream::empty()) };
        if let Some(known) = predicted_response(&first, link.target, &link.election, &link.endpoint) {
            return Box::pin(stream::iter([Ok(known)]));
        }
        self.passed.push_front(first);
        let appends = stream::unfold((self, None), move |(mut this, mut turns)| async move {
            let request = this.next().await?;
            let turn = Turn::after(&mut turns);
            let append: BoxFuture<'s, Item> =
                Box::pin(link.append(request, Some(turn), link.election.timing.lease()));
            Some((append, (this, turns)))
        });
        let responses: BoxStream<'s, Item> = Box::pin(appends.buffered(APPENDS_IN_FLIGHT_MAX));
        Box::pin(stream::unfold(Some(responses), |responses| async move {
            let mut responses = responses?;
            let item = responses.next().await?;
            let continues = matches!(item, Ok(Ok(_)));
            Some((item, continues.then_some(responses)))
        }))
    }
}

impl RaftNetworkV2<C> for Link {
    type SnapshotData = Arc<super::state::Image>;

    async fn append_entries(&mut self, request: AppendEntriesRequest<C>, option: RPCOption) -> Item {
        self.append(request, None, option.hard_ttl()).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, Item>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        if !self.is_pipelined {
            return stream_append_sequential(self, input, option);
        }
        let pipeline = Pipeline {
            link: &*self,
            input,
            gate: LearnerGate::default(),
            passed: VecDeque::new(),
            has_ended: false,
        };
        Box::pin(async move { Ok(pipeline.responses().await) })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        let term = request.vote.leader_id.term;
        match self.ask(Ask::Vote(request), option.hard_ttl()).await? {
            Answer::Vote(response) => {
                if response.vote_granted {
                    self.endpoint.confirmations.record_vote(self.target, term, response.last_log_id);
                }
                Ok(response)
            }
            other => Err(unexpected(&other)),
        }
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        match self.ask(Ask::PreVote(request), option.hard_ttl()).await? {
            Answer::Vote(response) => Ok(response),
            other => Err(unexpected(&other)),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let term = vote.leader_id.term;
        let sending = self.ask(Ask::Snapshot(vote, Arc::new(snapshot)), SNAPSHOT_TIMEOUT);
        match SimRuntime::select2(sending, cancel).await {
            Select2::First(Ok(Answer::Installed(vote))) => {
                self.endpoint.contacts.acknowledged(self.target, term, index);
                Ok(SnapshotResponse::new(vote))
            }
            Select2::First(Ok(other)) => Err(unexpected(&other).into()),
            Select2::First(Err(error)) => Err(error.into()),
            Select2::Second(closed) => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        match self.ask(Ask::Transfer(request), option.hard_ttl()).await? {
            Answer::Transferred(true) => Ok(Ok(())),
            other => Err(unexpected(&other)),
        }
    }
}
