//! The server for connections from other members.

use crate::checksums::accept::accept_if_leader;
use crate::election::run::Elector;
use crate::format_level::raise_if_leader;
use crate::forwarding::{propose_at, read_index_here};
use crate::in_flight::InFlight;
use crate::membership::changes::change_if_leader;
use crate::raft::lanes::Lane;
use crate::raft::lease::vote_despite_lease;
use crate::raft::types::{LogId, TypeConfig, Vote};
use crate::replica::Replica;
use crate::rocksdb::open_files;
use crate::snapshot::messages::SnapshotReply;
use crate::snapshot::receive::{SnapshotReceiver, receive_header};
use crate::system::disk_space::is_write_refused;
use crate::transport::contradiction::{contradicts, snapshot_contradicts};
use crate::transport::empty_append_delay::CommitWaiters;
use crate::transport::frames::{APPENDS_IN_FLIGHT_MAX, Frames, reply, rpc_frame, write_queued};
use crate::transport::leader_link::Leadership;
use crate::transport::opening::Openings;
use crate::transport::wire::{
    Append, Greeting, Mode, Opening, OpeningReply, ProposeRefusal, Reply, Request, StreamReply,
};
use bytes::Bytes;
use futures::{FutureExt, SinkExt, StreamExt};
use holdfast_state::log::Proposal;
use holdfast_tables::codec::{decode, encode};
use holdfast_tls::tcp;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest};
use openraft::storage::Snapshot;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

/// Most requests in flight on one RPC connection.
const REQUESTS_IN_FLIGHT_MAX: usize = 4096;

pub struct PeerServer {
    pub replica: Arc<Replica>,
    /// The admission limits, which forwarded proposals share with local ones.
    pub in_flight: Arc<InFlight>,
    pub hurries: Arc<CommitWaiters>,
    pub receiver: SnapshotReceiver,
    pub openings: Openings,
}

impl PeerServer {
    pub async fn run(self: Arc<Self>, listener: TcpListener, cancel: CancellationToken) {
        let permits = Arc::new(Semaphore::new(
            usize::try_from(open_files::peers(open_files::limit())).unwrap_or(usize::MAX),
        ));
        loop {
            let report = |error| tracing::warn!(%error, "a peer's connection can't be accepted");
            let (stream, from) = tokio::select! {
                accepted = tcp::accept(&listener, report) => accepted,
                () = cancel.cancelled() => return,
            };
            let Ok(permit) = permits.clone().try_acquire_owned() else {
                tracing::warn!(%from, "too many peer connections; refused one");
                continue;
            };
            let this = self.clone();
            let cancel = cancel.clone();
            tokio::spawn(async move {
                tokio::select! {
                    result = this.serve(stream, from) => {
                        if let Err(error) = result {
                            tracing::debug!(%from, %error, "a peer connection ended");
                        }
                    }
                    () = cancel.cancelled() => {}
                }
                drop(permit);
            });
        }
    }

    async fn serve(self: &Arc<Self>, stream: TcpStream, from: SocketAddr) -> io::Result<()> {
        let (mut frames, greeting) = self.openings.receive(stream, from).await?;
        let endpoint = &self.replica.endpoint;
        let Greeting { versions, content: opening, .. } = &greeting;
        let hello = match opening {
            Opening::Hello(hello) => hello,
            // This process already has a member id, so respond with that instead of accepting another.
            Opening::Identify | Opening::Bind(_) => {
                let mut naming = self.replica.naming.clone();
                let members = self.replica.metrics().membership_config;
                if members.membership().nodes().next().is_some() {
                    // Omit the arguments of the finished `cluster init`, or the caller might rerun it.
                    naming.founding = None;
                }
                let identity = endpoint.me.disk.identity;
                let identified = OpeningReply::Identified { identity, naming: Some(naming) };
                return reply(&mut frames, Greeting::new(identified)).await;
            }
        };
        let now = hello.starts.last();
        match endpoint.welcome(versions, hello, frames.get_ref().certificate()) {
            Ok(welcome) => {
                endpoint.sightings.saw(hello.from, from.ip());
                reply(&mut frames, endpoint.greeting(welcome)).await?;
            }
            Err(refusal) => {
                let mut response = Greeting::new(OpeningReply::Refused(refusal.clone()));
                if hello.cluster_id != endpoint.me.cluster_id {
                    endpoint.other_clusters.refuse(hello, &greeting.extensions, &mut response);
                }
                reply(&mut frames, response).await?;
                return Err(io::Error::other(refusal));
            }
        }
        let _open = self.replica.leader_link.opened(hello.from);
        let certificate = frames.get_ref().certificate().cloned();
        let served = async {
            match hello.mode {
                Mode::Rpc => self.serve_rpc(frames, hello.from).await,
                Mode::Append => self.serve_append(frames).await,
                Mode::Snapshot => self.serve_snapshot(frames, hello.from).await,
                // `into_inner` drops the read buffer, which is empty: the peer waits for our welcome.
                Mode::Channel => match self.replica.channel_handler.get() {
                    Some(handler) => handler(frames.into_inner()).map(Ok).await,
                    None => Err(io::Error::other("no controller serves here yet")),
                },
            }
        };
        tokio::select! {
            // Poll the certificate check first. It also records the addresses in the peer's greeting, which
            // must happen even if the peer closes the connection at once.
            biased;
            refusal = endpoint.until_cert_rejected(hello, &greeting, certificate.as_ref()) => {
                Err(io::Error::other(refusal))
            }
            served = served => served,
            () = endpoint.membership.until_gone(hello.from) => Ok(()),
            () = endpoint.until_restarted(hello.from_identity, now) => Ok(()),
        }
    }

    async fn serve_rpc(self: &Arc<Self>, frames: Frames, from: u64) -> io::Result<()> {
        let (sink, mut stream) = frames.split();
        let (answers, answered) = mpsc::channel::<Bytes>(REQUESTS_IN_FLIGHT_MAX);
        let permits = Arc::new(Semaphore::new(REQUESTS_IN_FLIGHT_MAX));
        let reader = async {
            while let Some(frame) = stream.next().await {
                let frame = frame?;
                let Some((id, body)) = frame.split_first_chunk::<8>() else {
                    return Err(io::Error::other("a request without an id"));
                };
                let id = u64::from_le_bytes(*id);
                let request: Request = decode(body).map_err(io::Error::other)?;
                let permit = permits.clone().acquire_owned().await.map_err(io::Error::other)?;
                let this = self.clone();
                let answers = answers.clone();
                tokio::spawn(async move {
                    let waits_to_apply = matches!(request, Request::Propose { .. } | Request::ReadIndex);
                    let body = encode(&this.handle(request, from).await);
                    // The peer now waits to apply an entry, so have replication send it the commit index at
                    // once. Skip non-members, since `hurries` allocates memory for each id.
                    if waits_to_apply && this.replica.endpoint.membership.member(from).is_some() {
                        this.hurries.of(from).notify_one();
                    }
                    let _ = answers.send(rpc_frame(id, &body)).await;
                    drop(permit);
                });
            }
            Ok(())
        };
        tokio::select! {
            result = reader => result,
            result = write_queued(sink, answered) => result,
        }
    }

    async fn handle(&self, request: Request, from: u64) -> Reply {
        let replica = &*self.replica;
        match request {
            Request::Append(append) => {
                let request = match self.accept_append(append) {
                    Ok(request) => request,
                    Err(error) => return Reply::Failed(error.to_string()),
                };
                match replica.raft.append_entries(request).await {
                    Ok(response) => {
                        if response.is_ok() {
                            replica.stamper.heard_of_leader();
                        }
                        Reply::Append(response.into())
                    }
                    Err(error) => Reply::Failed(error.to_string()),
                }
            }
            Request::Vote(ask) => {
                let voted = match ask.leadership_transfer || replica.election.is_free() {
                    true => vote_despite_lease(&replica.raft, ask.into()).await,
                    false => replica.raft.vote(ask.into()).await,
                };
                match voted {
                    Ok(response) => Reply::Vote(response.into()),
                    Err(error) => Reply::Failed(error.to_string()),
                }
            }
            Request::PreVote(ask) => match replica.raft.pre_vote(ask.into()).await {
                Ok(response) => Reply::Vote(response.into()),
                Err(error) => Reply::Failed(error.to_string()),
            },
            // Refuse a leadership transfer here: openraft would accept it even if this replica must not lead.
            Request::Transfer { .. } if !replica.may_lead() => {
                Reply::Transferred(Err("this replica must not lead".to_owned()))
            }
            Request::Transfer { from, to, last_log_id } => {
                let request = TransferLeaderRequest::new(from.into(), to, last_log_id.map(Into::into));
                Reply::Transferred(match replica.raft.handle_transfer_leader(request).await {
                    Ok(Ok(())) => Ok(()),
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(error) => Err(error.to_string()),
                })
            }
            Request::Propose { proposal, deadline_ms } => {
                // Keep undecodable proposals out of the log, where they would stop every replica.
                let command = match decode::<Proposal>(&proposal) {
                    Ok(decoded) => decoded.command,
                    Err(error) => return Reply::Failed(error.to_string()),
                };
                let Some(admitted) = self.in_flight.enter_from_peer(Lane::of(&command), proposal.len())
                else {
                    return Reply::Proposed(Err(ProposeRefusal::Overloaded));
                };
                let deadline = Duration::from_millis(deadline_ms);
                Reply::Proposed(
                    propose_at(replica, replica.id(), &command, &Bytes::from(proposal), &admitted, deadline)
                        .await,
                )
            }
            Request::ReadIndex => Reply::ReadIndex(read_index_here(replica).await),
            Request::ChangeMembers(change) => Reply::MembersChanged(change_if_leader(replica, change).await),
            Request::MayLead => Reply::MayLead(replica.may_lead()),
            Request::Unused => Reply::Unused,
            Request::Pulse(pulse) => Reply::Pulse(replica.election.respond(from, pulse)),
            Request::Probe(_) => Reply::Probe,
            Request::Relay(message) => match replica.relay_handler.get() {
                Some(handler) => Reply::Relayed(Some(handler(message).await)),
                None => Reply::Relayed(None),
            },
            Request::Checksums { from, published } => {
                Reply::Checksums(replica.checksums.exchange(from, published))
            }
            Request::AcceptChecksum { index, value } => {
                Reply::ChecksumAccepted(accept_if_leader(replica, index, value).await)
            }
            Request::RaiseFormatLevel { level } => {
                Reply::FormatLevelRaised(raise_if_leader(replica, level).await)
            }
        }
    }

    /// Notes the sender of `append` as a leader, and decodes its entries. Stops this replica if a current or
    /// newer leader contradicts the entries committed here.
    fn accept_append(&self, append: Append) -> io::Result<AppendEntriesRequest<TypeConfig>> {
        self.replica.leader_link.heard(Leadership { term: append.vote.term, id: append.vote.node });
        let request = append.into_request().map_err(io::Error::other)?;
        let ids = request.prev_log_id.into_iter().chain(request.entries.iter().map(|entry| entry.log_id));
        let committed = self.replica.storage.log.committed();
        self.check_leader(request.vote, contradicts(committed, ids), committed)?;
        Ok(request)
    }

    fn check_leader(&self, vote: Vote, contradicts: bool, committed: Option<LogId>) -> io::Result<()> {
        // Accept a consistent log. Also ignore a contradiction from a deposed leader, which is normal.
        if !contradicts || vote < self.replica.raft.metrics().borrow_watched().vote {
            return Ok(());
        }
        let why = format!(
            "the leader of term {} has another log than this replica up to {:?}, which is committed and applied here: \
             acknowledged entries were lost elsewhere. Stop all members and compare their logs",
            vote.leader_id.term, committed
        );
        self.replica.life.fail(why.clone());
        Err(io::Error::other(why))
    }

    async fn serve_append(&self, frames: Frames) -> io::Result<()> {
        let (mut sink, mut stream) = frames.split();
        let (requests, queue) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let mut results = std::pin::pin!(self.replica.raft.stream_append(ReceiverStream::new(queue)));
        let reader = async {
            while let Some(frame) = stream.next().await {
                let request = self.accept_append(decode(&frame?).map_err(io::Error::other)?)?;
                if requests.send(request).await.is_err() {
                    break;
                }
            }
            drop(requests);
            Ok::<(), io::Error>(())
        };
        let writer = async {
            while let Some(result) = results.next().await {
                let result = result.map_err(io::Error::other)?;
                if result.is_ok() {
                    self.replica.stamper.heard_of_leader();
                }
                sink.send(Bytes::from(encode(&StreamReply::from(result)))).await?;
            }
            Ok::<(), io::Error>(())
        };
        // If the reader ends first, the leader has stopped sending, so write the pending responses. If the
        // writer ends first, the leader has changed, so drop the remaining requests.
        let mut reader = std::pin::pin!(reader);
        let mut writer = std::pin::pin!(writer);
        tokio::select! {
            read = &mut reader => read.and(writer.await),
            written = &mut writer => written,
        }
    }

    async fn serve_snapshot(&self, mut frames: Frames, from: u64) -> io::Result<()> {
        let received = self.receive_snapshot(&mut frames, from).await;
        let reply = match received {
            Ok(reply) => reply,
            Err(error) => {
                tracing::warn!(from, %error, "failed to receive a snapshot");
                let why = error.to_string();
                if is_write_refused(&why) {
                    // Fail the replica, or the leader would keep resending a snapshot that cannot be stored.
                    self.replica.life.fail(format!("a snapshot cannot be stored: {why}"));
                }
                SnapshotReply::Failed(why)
            }
        };
        frames.send(Bytes::from(encode(&reply))).await
    }

    async fn receive_snapshot(&self, frames: &mut Frames, from: u64) -> io::Result<SnapshotReply> {
        let (header, meta) = receive_header(frames).await?;
        let vote: Vote = header.vote.into();
        let known = self.replica.raft.metrics().borrow_watched().vote;
        if known > vote {
            // The sender is a deposed leader. Respond with the newer vote, so that it steps down.
            return Ok(SnapshotReply::Installed(known.into()));
        }
        let committed = self.replica.storage.log.committed();
        self.check_leader(vote, snapshot_contradicts(committed, meta.last_log_id), committed)?;
        let Some(turn) = self.receiver.turns.enter(vote).await else {
            return Err(io::Error::other("a newer leader is sending a snapshot"));
        };
        let snapshot = self.receiver.receive(frames, from, &header, &meta, &turn.cancelled).await?;
        self.replica.stamper.heard_of_leader();
        let response = self
            .replica
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot })
            .await
            .map_err(io::Error::other)?;
        Ok(SnapshotReply::Installed(response.vote.into()))
    }
}
