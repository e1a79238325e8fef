//! Implements openraft's network traits over the peer transport.

use crate::cluster_view::checksums::Checksums;
use crate::election::shared::Election;
use crate::raft::types::{Member, TypeConfig, Vote};
use crate::snapshot::build::SnapshotOf;
use crate::snapshot::send::SnapshotSender;
use crate::snapshot::store::{SnapshotData, Snapshots};
use crate::transport::client::{RpcClient, RpcClients, RpcError, connect};
use crate::transport::confirmations::Moment;
use crate::transport::contacts::Problem;
use crate::transport::empty_append_delay::{CommitWaiters, EMPTY_APPEND_DELAY, EmptyAppendDelay};
use crate::transport::endpoint::Endpoint;
use crate::transport::frames::{APPENDS_IN_FLIGHT_MAX, Frames, is_sending};
use crate::transport::known_prefix::predicted_response;
use crate::transport::learner_gate::{LearnerGate, PROMOTION_POLL};
use crate::transport::spares::Spares;
use crate::transport::wire::{Append, AppendReply, Mode, Reply, Request, StreamReply, VoteAsk};
use bytes::Bytes;
use futures::{Sink, SinkExt, Stream, StreamExt, stream};
use holdfast_tables::codec::{decode, encode};
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use std::future::Future;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;

type C = TypeConfig;
type StreamItem = Result<AppendResult<C>, RPCError<C>>;

#[derive(Clone)]
pub struct PeerFactory {
    pub endpoint: Arc<Endpoint>,
    pub checksums: Arc<Checksums>,
    pub hurries: Arc<CommitWaiters>,
    pub snapshots: Arc<Snapshots>,
    /// The connections for status messages (pulses), votes and heartbeats. They are shared and kept open by
    /// the pulses, because openraft creates a new client for each vote and each term.
    pub elections: Arc<RpcClients>,
    pub spares: Arc<Spares>,
    pub election: Arc<Election>,
}

impl PeerFactory {
    fn client(&self, target: u64, node: &Member) -> PeerNetwork {
        let rpc = self.elections.get(target, node.clone());
        PeerNetwork { rpc, shared: self.clone(), target, node: node.clone(), pipelined: true }
    }
}

impl RaftNetworkFactory<C> for PeerFactory {
    type Network = PeerNetwork;

    async fn new_client(&mut self, target: u64, node: &Member) -> PeerNetwork {
        self.client(target, node)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &Member) -> PeerNetwork {
        // Use the RPC connection, so that heartbeats do not wait behind entries.
        PeerNetwork { pipelined: false, ..self.client(target, node) }
    }
}

pub struct PeerNetwork {
    rpc: Arc<RpcClient>,
    shared: PeerFactory,
    target: u64,
    node: Member,
    pipelined: bool,
}

fn network(error: impl ToString) -> RPCError<C> {
    RPCError::Network(NetworkError::from_string(error))
}

fn unreachable(error: impl ToString) -> RPCError<C> {
    RPCError::Unreachable(Unreachable::from_string(error))
}

impl PeerNetwork {
    async fn ask(&self, request: &Request, timeout: Duration) -> Result<Reply, RPCError<C>> {
        match self.rpc.request(request, timeout).await {
            Ok(Reply::Failed(why)) => Err(network(why)),
            Ok(reply) => Ok(reply),
            Err(RpcError::NotSent(why)) => Err(unreachable(why)),
            Err(RpcError::NoAnswer(why)) => Err(network(why)),
        }
    }

    async fn pipeline<'s, S>(&'s self, mut input: S) -> Result<BoxStream<'s, StreamItem>, RPCError<C>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        let PeerFactory { endpoint, hurries, spares, election, .. } = &self.shared;
        let target = self.target;
        let Some(first) = input.next().await else { return Ok(Box::pin(stream::empty())) };
        if let Some(known) = predicted_response(&first, target, election, endpoint) {
            return Ok(Box::pin(stream::iter([Ok(known)])));
        }
        let input = stream::iter([first]).chain(input);
        let node = self.node.clone();
        let frames = spares.take(endpoint, target, &node).await.map_err(unreachable)?;
        let socket = frames.get_ref().socket().as_raw_fd();
        let (sink, replies) = frames.split();
        let (under_way, sent) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let hurry = hurries.of(target);
        let for_gate = endpoint.clone();
        let to_voter = move || for_gate.membership.is_voter(target);
        let for_numbers = endpoint.clone();
        let next_number = move || for_numbers.confirmations.next_number();
        let writes = write_appends(input, sink, under_way, hurry, EMPTY_APPEND_DELAY, to_voter, next_number);
        let writer = AbortOnDropHandle::new(tokio::spawn(writes));
        let state = Pipeline { sent, replies, socket, endpoint: endpoint.clone(), target, writer };
        Ok(Box::pin(stream::unfold(Some((state, node)), move |state| async move {
            let (mut state, node) = state?;
            let Some(sent) = state.sent.recv().await else {
                // The stream has ended. Keep its connection, since openraft often opens the next at once.
                let frames = state.replies.reunite(state.writer.await.ok()??).ok()?;
                spares.put(target, node, frames);
                return None;
            };
            let item = match sent {
                Ok(sent) => state.next_reply(sent, election).await,
                Err(error) => Err(network(error)),
            };
            let continues = matches!(item, Ok(Ok(_)));
            Some((item, continues.then_some((state, node))))
        })))
    }
}

struct Pipeline {
    /// The send time of each request that awaits a reply, in order.
    sent: mpsc::Receiver<Result<Moment, String>>,
    replies: stream::SplitStream<Frames>,
    /// The socket's descriptor, which `replies` keeps open.
    socket: RawFd,
    endpoint: Arc<Endpoint>,
    target: u64,
    writer: AbortOnDropHandle<Option<stream::SplitSink<Frames, Bytes>>>,
}

impl Pipeline {
    async fn next_reply(&mut self, sent: Moment, election: &Election) -> StreamItem {
        let mut timeout = election.timing.lease();
        let mut next = tokio::time::timeout(timeout, self.replies.next()).await;
        if next.is_err() {
            // Wait longer. A retry on a new connection would repeat TCP's slow start, and time out too.
            let more = election.timing.transfer(election.round_trip(self.target)) - timeout;
            (timeout, next) = (timeout + more, tokio::time::timeout(more, self.replies.next()).await);
        }
        // Keep waiting while the socket is still sending a large append over a slow link. A retry would be
        // just as slow and time out again, so the member would never catch up.
        let more = election.timing.probe();
        while next.is_err() && is_sending(self.socket, more) {
            (timeout, next) = (timeout + more, tokio::time::timeout(more, self.replies.next()).await);
        }
        let reply: StreamReply = match next {
            Err(_) => {
                let waited_ms = timeout.as_millis();
                return Err(network(format!("an append was not answered within {waited_ms} ms")));
            }
            Ok(None) => return Err(network("the append connection was closed")),
            Ok(Some(Err(error))) => return Err(network(error)),
            Ok(Some(Ok(frame))) => decode(&frame).map_err(network)?,
        };
        let term = sent.term;
        match &reply {
            StreamReply::Matching(Some(upto)) => {
                self.endpoint.contacts.acknowledged(self.target, term, upto.index)
            }
            StreamReply::Conflict(at) if self.endpoint.contacts.has_lost(self.target, term, at.index) => {
                return Err(unreachable(Problem::LostAcknowledged));
            }
            _ => {}
        }
        if matches!(reply, StreamReply::Matching(_) | StreamReply::Conflict(_)) {
            self.endpoint.confirmations.record(self.target, sent);
        }
        Ok(reply.into())
    }
}

enum Next {
    Request(AppendEntriesRequest<C>),
    End,
    /// Send the delayed empty append, which carries only the commit index.
    HeldLong,
    /// Check whether the target has become a voter. If so, held-back uncommitted entries may be sent to it.
    LookAgain,
}

/// Writes append requests until `input` ends, and returns the sink unless it has failed. `hold_for` and
/// `hurry` control the [`EmptyAppendDelay`], and `to_voter` the [`LearnerGate`].
async fn write_appends<S, W>(
    mut input: S,
    mut sink: W,
    under_way: mpsc::Sender<Result<Moment, String>>,
    hurry: Arc<Notify>,
    hold_for: Duration,
    to_voter: impl Fn() -> bool,
    next_number: impl Fn() -> u64,
) -> Option<W>
where
    S: Stream<Item = AppendEntriesRequest<C>> + Unpin,
    W: Sink<Bytes, Error = io::Error> + Unpin,
{
    let mut gate = LearnerGate::default();
    let mut hold = EmptyAppendDelay::default();
    let mut held_long = std::pin::pin!(tokio::time::sleep(Duration::ZERO));
    loop {
        let held = hold.is_holding();
        let next = tokio::select! {
            // Poll `input` first: a new append has the commit index, making a delayed empty one redundant.
            biased;
            request = input.next() => request.map_or(Next::End, Next::Request),
            () = hurry.notified(), if held => Next::HeldLong,
            () = &mut held_long, if held => Next::HeldLong,
            () = tokio::time::sleep(PROMOTION_POLL), if gate.is_holding() => Next::LookAgain,
        };
        let ended = matches!(next, Next::End);
        let mut requests = match next {
            Next::Request(request) => hold.offer_all(gate.offer(request, to_voter())),
            Next::LookAgain | Next::End => hold.offer_all(gate.release(to_voter())),
            Next::HeldLong => hold.release().into_iter().collect(),
        };
        if ended {
            requests.extend(hold.release());
        }
        if hold.is_holding() && !held {
            held_long.as_mut().reset(Instant::now() + hold_for);
        }
        for request in &requests {
            if let Err(why) = write_append(request, next_number(), &mut sink, &under_way).await {
                let _ = under_way.send(Err(why)).await;
                return None;
            }
        }
        if ended {
            return Some(sink);
        }
    }
}

async fn write_append(
    request: &AppendEntriesRequest<C>,
    number: u64,
    sink: &mut (impl Sink<Bytes, Error = io::Error> + Unpin),
    under_way: &mpsc::Sender<Result<Moment, String>>,
) -> Result<(), String> {
    let encoded = encode(&Append::of(request).map_err(|e| e.to_string())?);
    under_way
        .send(Ok(Moment { term: request.vote.leader_id.term, number }))
        .await
        .map_err(|_| "no one reads the answers".to_owned())?;
    sink.send(Bytes::from(encoded)).await.map_err(|e| e.to_string())
}

impl RaftNetworkV2<C> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<C>,
        option: RPCOption,
    ) -> Result<AppendResult<C>, RPCError<C>> {
        let request = Request::Append(Append::of(&rpc).map_err(network)?);
        let term = rpc.vote.leader_id.term;
        let Endpoint { confirmations, contacts, .. } = &*self.shared.endpoint;
        let sent = Moment { term, number: confirmations.next_number() };
        let reply = match self.ask(&request, option.hard_ttl()).await? {
            Reply::Append(reply) => reply,
            other => return Err(network(format!("an append was answered with {other:?}"))),
        };
        // A conflict means lost data if the follower had already acknowledged the entry `prev_log_id`.
        let prev = rpc.prev_log_id.map_or(0, |prev| prev.index);
        if matches!(reply, AppendReply::Conflict) && contacts.has_lost(self.target, term, prev) {
            return Err(unreachable(Problem::LostAcknowledged));
        }
        if !matches!(reply, AppendReply::HigherVote(_)) {
            confirmations.record(self.target, sent);
        }
        reply
            .into_result(&rpc)
            .ok_or_else(|| network("an append without a previous entry was said to conflict"))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, StreamItem>, RPCError<C>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + OptionalSend + Unpin + 'static,
    {
        if self.pipelined {
            let this = &*self;
            Box::pin(this.pipeline(input))
        } else {
            stream_append_sequential(self, input, option)
        }
    }

    async fn vote(&mut self, rpc: VoteRequest<C>, option: RPCOption) -> Result<VoteResponse<C>, RPCError<C>> {
        // Ask the voter to ignore the leader lease. This is not disruptive: a member stands for election only
        // if a quorum has lost its leader, or if the leader hands over.
        let ask = VoteAsk { leadership_transfer: true, ..VoteAsk::from(&rpc) };
        match self.ask(&Request::Vote(ask.clone()), option.hard_ttl()).await? {
            Reply::Vote(reply) => {
                if reply.granted {
                    let last_log_id = reply.last_log_id.map(Into::into);
                    self.shared.endpoint.confirmations.record_vote(self.target, ask.vote.term, last_log_id);
                }
                Ok(reply.into())
            }
            other => Err(network(format!("a vote was answered with {other:?}"))),
        }
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<C>,
        option: RPCOption,
    ) -> Result<VoteResponse<C>, RPCError<C>> {
        match self.ask(&Request::PreVote(VoteAsk::from(&rpc)), option.hard_ttl()).await? {
            Reply::Vote(reply) => Ok(reply.into()),
            other => Err(network(format!("a pre-vote was answered with {other:?}"))),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        let PeerFactory { endpoint, checksums, snapshots, .. } = &self.shared;
        let send = async {
            let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
            checksums
                .confirm(index)
                .await
                .map_err(|e| StreamingError::Network(NetworkError::from_string(e)))?;
            let connection = connect(endpoint, self.target, &self.node, Mode::Snapshot)
                .await
                .map_err(|e| StreamingError::Unreachable(Unreachable::from_string(e)))?;
            let contacts = &endpoint.contacts;
            let transfers = &snapshots.transfers;
            let sender = SnapshotSender { target: self.target, contacts, checksums, transfers };
            let sent = sender.send(connection.frames, vote, &snapshot).await;
            let its_vote = sent.map_err(|e| StreamingError::Network(NetworkError::from_string(e)))?;
            contacts.acknowledged(self.target, vote.leader_id.term, index);
            Ok(SnapshotResponse::new(its_vote))
        };
        tokio::select! {
            sent = send => sent,
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<C>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<C>, RPCError<C>> {
        match self.ask(&Request::from(&req), option.hard_ttl()).await? {
            Reply::Transferred(Ok(())) => Ok(Ok(())),
            Reply::Transferred(Err(why)) => Err(network(why)),
            other => Err(network(format!("a transfer was answered with {other:?}"))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::empty_append_delay::tests::append;
    use futures::channel::mpsc::{UnboundedReceiver, UnboundedSender, unbounded};

    /// Longer than any test.
    const NEVER: Duration = Duration::from_secs(3600);

    struct Connection {
        requests: UnboundedSender<AppendEntriesRequest<C>>,
        frames: UnboundedReceiver<Bytes>,
        hurry: Arc<Notify>,
        _under_way: mpsc::Receiver<Result<Moment, String>>,
    }

    fn connection(hold_for: Duration) -> Connection {
        connection_to(hold_for, true)
    }

    fn connection_to(hold_for: Duration, voter: bool) -> Connection {
        let (requests, input) = unbounded();
        let (sink, frames) = unbounded();
        let (under_way, sent) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let hurry = Arc::new(Notify::new());
        let sink = sink.sink_map_err(io::Error::other);
        tokio::spawn(write_appends(input, sink, under_way, hurry.clone(), hold_for, move || voter, || 0));
        Connection { requests, frames, hurry, _under_way: sent }
    }

    impl Connection {
        fn ask(&self, request: AppendEntriesRequest<C>) {
            self.requests.unbounded_send(request).unwrap();
        }

        /// Number of entries and commit index of the next frame.
        async fn next(&mut self) -> Option<(usize, u64)> {
            let append: Append = decode(&self.frames.next().await?).unwrap();
            let request = append.into_request().unwrap();
            Some((request.entries.len(), request.leader_commit.map_or(0, |id| id.index)))
        }
    }

    #[tokio::test]
    async fn a_held_commit_index_goes_with_the_next_entry_or_after_its_delay() {
        let mut lone = connection(EMPTY_APPEND_DELAY);
        lone.ask(append(4, 5, 4));
        assert_eq!(lone.next().await, Some((1, 4)));
        lone.ask(append(5, 5, 5));
        assert_eq!(lone.next().await, Some((0, 5)));
        let mut busy = connection(NEVER);
        busy.ask(append(4, 5, 4));
        busy.ask(append(5, 5, 5));
        busy.ask(append(5, 6, 5));
        assert_eq!((busy.next().await, busy.next().await), (Some((1, 4)), Some((1, 5))));
    }

    #[tokio::test]
    async fn a_held_commit_index_is_sent_when_a_caller_waits_for_it() {
        let mut connection = connection(NEVER);
        connection.ask(append(4, 5, 4));
        assert_eq!(connection.next().await, Some((1, 4)));
        connection.ask(append(5, 5, 5));
        connection.hurry.notify_one();
        assert_eq!(connection.next().await, Some((0, 5)));
        // A notification that comes before it is held counts too.
        connection.hurry.notify_one();
        connection.ask(append(5, 6, 5));
        assert_eq!(connection.next().await, Some((1, 5)));
        connection.ask(append(6, 6, 6));
        assert_eq!(connection.next().await, Some((0, 6)));
    }

    /// A new leader's first request to a learner is a probe with its own uncommitted blank entry, and ends at once.
    #[tokio::test]
    async fn a_probe_brings_a_learner_nothing_uncommitted() {
        let mut connection = connection_to(EMPTY_APPEND_DELAY, false);
        connection.ask(append(4, 6, 5));
        connection.requests.close_channel();
        assert_eq!(connection.next().await, Some((1, 5)));
        assert_eq!(connection.next().await, None);
    }

    #[tokio::test]
    async fn nothing_held_is_lost_when_the_requests_end() {
        let mut connection = connection(NEVER);
        connection.ask(append(4, 5, 4));
        connection.ask(append(5, 5, 5));
        connection.requests.close_channel();
        assert_eq!(connection.next().await, Some((1, 4)));
        assert_eq!(connection.next().await, Some((0, 5)));
        assert_eq!(connection.next().await, None);
    }
}
