//! Routes proposals and reads to the leader, which is either this replica or a peer.
//!
//! [`ProposeRefusal::NotLeader`] is definite: nothing was done, and the caller can try another leader.

use crate::api::{Answer, LeaderInfo, ProposeError};
use crate::election::shared::Election;
use crate::in_flight::{Admitted, forward, replaced};
use crate::next_claim::{NextClaim, ProposedClaim};
use crate::raft::lanes::Slot;
use crate::raft::proposal_queue::{Queued, Responder};
use crate::raft::types::Proposed;
use crate::replica::{Replica, until_acknowledged, until_applied};
use crate::transport::client::RpcError;
use crate::transport::confirmations::Moment;
use crate::transport::wire::{ProposeRefusal, ReadIndexReply, Reply, Request};
use bytes::Bytes;
use futures::FutureExt;
use holdfast_state::entry::{Outcome, Refusal};
use holdfast_state::log::Command;
use holdfast_types::backoff::Backoff;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::ReadPolicy;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

/// The timeout of the entry that gives a released lock to its next waiter. It is separate from the timeout of
/// the release request, which may have run out by then.
const NEXT_CLAIM_DEADLINE: Duration = Duration::from_secs(5);
/// The backoff between attempts to reach a leader. A leader change refuses requests for a few milliseconds.
const LEADER_POLL: Backoff = Backoff::from_ms(2, 50);

pub struct LeaderSearch {
    leader: watch::Receiver<Option<LeaderInfo>>,
    until: Instant,
    poll: Backoff,
}

impl LeaderSearch {
    pub fn new(replica: &Replica, deadline: Duration) -> Self {
        Self { leader: replica.leader.subscribe(), until: Instant::now() + deadline, poll: LEADER_POLL }
    }

    pub fn left(&self) -> Duration {
        self.until.saturating_duration_since(Instant::now())
    }

    pub fn known(&mut self) -> Option<u64> {
        self.leader.borrow_and_update().as_ref().map(|leader| leader.id)
    }

    /// Waits until the leader changes or the backoff elapses.
    pub async fn changed(&mut self) {
        let _ = tokio::time::timeout(self.left().min(self.poll.next_pause()), self.leader.changed()).await;
    }
}

/// Refuses a command that acquires a key if the replicas' checksums differ, even before the state records
/// that. Does not refuse a command that needs a higher format level, since this replica's level may be stale.
pub fn early_refusal(replica: &Replica, command: &Command) -> Option<Answer> {
    let refusal = replica.checksums.refusal()?;
    command.acquires().then(|| refused(replica, refusal))
}

/// Builds the response for a proposal that this replica refuses without sending it.
pub fn refused(replica: &Replica, refusal: Refusal) -> Answer {
    let applied = *replica.applied.borrow();
    Answer {
        outcome: Outcome::Refused(refusal),
        replayed: false,
        index: applied.index,
        cluster_time_ms: applied.cluster_time_ms,
    }
}

/// Returns an error message if this replica's disk is full or stuck, and waiting for another leader is
/// futile: either no time is `left`, or no other member has taken over within a leader lease.
pub fn unfit_disk_error(replica: &Replica, left: Duration) -> Option<String> {
    let why = replica.disk.unfit()?;
    let leads = replica.election.leader() == Some(replica.id());
    let timeout = replica.election.timing.lease();
    (left.is_zero() || (leads && replica.disk.unfit_for() > timeout)).then(|| why.to_string())
}

/// Proposes through `leader`, which may be this replica. `proposal` is the encoding of `command`.
pub async fn propose_at(
    replica: &Replica,
    leader: u64,
    command: &Command,
    proposal: &Bytes,
    admitted: &Admitted<'_>,
    deadline: Duration,
) -> Result<Answer, ProposeRefusal> {
    let (slot, deadline) =
        admitted.slot((replica.id(), leader), replica.leader.subscribe(), deadline).await?;
    if leader == replica.id() {
        return propose_here(replica, command, proposal.clone(), slot, deadline).await;
    }
    let Some(client) = replica.client_for(admitted.lane, proposal.len(), leader) else {
        return Err(ProposeRefusal::NotLeader);
    };
    let deadline_ms = u64::try_from(deadline.as_millis()).unwrap_or(u64::MAX);
    let request = Request::Propose { proposal: proposal.to_vec(), deadline_ms };
    let election = replica.election.clone();
    // Box the future, or it would enlarge every proposal's future on the leader too.
    let request = Box::pin(async move {
        tokio::select! {
            biased;
            answer = client.request(&request, deadline) => answer,
            () = until_leader_lost(&election, leader) => Err(RpcError::NoAnswer("the leader was replaced".into())),
        }
    });
    match forward(slot, replaced(replica.leader.subscribe(), leader), request).await? {
        Ok(Reply::Proposed(result)) => result,
        Ok(other) => Err(ProposeRefusal::Unknown(format!("the leader answered {other:?}"))),
        Err(RpcError::NotSent(_)) => Err(ProposeRefusal::NotLeader),
        Err(RpcError::NoAnswer(why)) => Err(ProposeRefusal::Unknown(why)),
    }
}

/// Resolves once another member leads, and the old `leader` has gone silent or the response timeout has
/// passed. The extra wait lets a leader that handed over, and is still reachable, answer pending requests.
async fn until_leader_lost(election: &Election, leader: u64) {
    let mut outlook = election.outlook();
    // The wait cannot fail, since the channel's sender lives as long as `election`.
    let _ = outlook.wait_for(|now| now.leader.is_some_and(|id| id != leader)).await;
    let silent = outlook.wait_for(|now| !now.heard.contains(&leader));
    let _ = tokio::time::timeout(election.timing.response(), silent).await;
}

async fn propose_here(
    replica: &Replica,
    command: &Command,
    proposal: Bytes,
    slot: Slot,
    deadline: Duration,
) -> Result<Answer, ProposeRefusal> {
    // Refuse until the cluster is formed: the command that forms it sets cluster time, so it must be first.
    if !replica.formed.load(Ordering::Acquire)
        || !replica.disk.may_lead()
        || replica.checksums.is_stopped()
        || !replica.takes_proposals()
    {
        return Err(ProposeRefusal::NotLeader);
    }
    until_acknowledged(replica, deadline).await;
    if let Some(refused) = early_refusal(replica, command) {
        return Ok(refused);
    }
    let proposed = Proposed::new(proposal, replica.stamper.clone(), None);
    until_applied(
        replica.proposals.propose(proposed, Some(slot), next_waiter_claim(replica, command)),
        deadline,
    )
    .await
}

/// If `command` releases a lock that a client waits for, returns a log entry that acquires it for the client.
fn next_waiter_claim(replica: &Replica, command: &Command) -> Option<Queued> {
    let NextClaim { proposal, proposed } = replica.next_claims.get()?(command)?;
    if replica.checksums.refusal().is_some() {
        return None;
    }
    let (result, written) = oneshot::channel();
    let answer = async {
        until_applied(written.map(Result::ok), NEXT_CLAIM_DEADLINE).await.map_err(|refusal| match refusal {
            ProposeRefusal::NotLeader => ProposeError::NoLeader,
            ProposeRefusal::Overloaded => ProposeError::Overloaded,
            ProposeRefusal::Unknown(why) => ProposeError::OutcomeUnknown(why),
        })
    };
    proposed.send(ProposedClaim { at: Instant::now(), answer: answer.boxed() }).ok()?;
    let entry = Proposed::new(replica.encode(&proposal), replica.stamper.clone(), None);
    // Bypass the limit on proposals in flight. The release counts towards it, and adds only this one entry.
    Some((entry, Responder { result, until_commit: None, _slot: None }))
}

/// Asks the leader to confirm a group of reads. Returns `None` if the leader is unknown, silent or replaced.
pub async fn confirm_reads(replica: &Replica) -> Option<ReadIndexReply> {
    let leader = replica.leader.borrow().as_ref()?.id;
    let timeout = replica.election.timing.lease();
    tokio::select! {
        biased;
        at = read_index_at(replica, leader, timeout) => at,
        () = replaced(replica.leader.subscribe(), leader) => None,
        () = tokio::time::sleep(timeout) => None,
    }
}

/// Gets a read index from `leader`, which may be this replica.
pub async fn read_index_at(replica: &Replica, leader: u64, timeout: Duration) -> Option<ReadIndexReply> {
    if leader == replica.id() {
        return read_index_here(replica).await;
    }
    match replica.client(leader)?.request(&Request::ReadIndex, timeout).await {
        Ok(Reply::ReadIndex(at)) => at,
        _ => None,
    }
}

pub async fn read_index_here(replica: &Replica) -> Option<ReadIndexReply> {
    // Refuse reads while stepping down as leader, because a read would make openraft send heartbeats.
    let leads = replica.election.leader() == Some(replica.id());
    if !leads || replica.disk.is_stuck() || replica.checksums.is_stopped() {
        return None;
    }
    let number = replica.endpoint.confirmations.next_number();
    let linearizer = replica.raft.get_read_linearizer(ReadPolicy::ReadIndex).await.ok()?;
    let log_id = *linearizer.read_log_id().log_id();
    let term = log_id.leader_id.term;
    if !is_confirmed(replica, Moment { term, number }).await {
        return None;
    }
    let now_ms = replica.now_ms(term);
    Some(ReadIndexReply { index: log_id.index, term, now_ms })
}

/// Waits for a quorum to acknowledge this leader after `since`, and returns whether one did.
async fn is_confirmed(replica: &Replica, since: Moment) -> bool {
    let (term, membership) = {
        let metrics = replica.raft.metrics();
        let now = metrics.borrow_watched();
        (now.current_term, now.membership_config.clone())
    };
    if term != since.term {
        return false;
    }
    let me = replica.id();
    tokio::select! {
        biased;
        () = replica.endpoint.confirmations.quorum(me, since, membership.get_joint_config()) => true,
        () = replaced(replica.leader.subscribe(), me) => false,
        () = tokio::time::sleep(replica.election.timing.response()) => false,
    }
}
