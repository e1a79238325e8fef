//! Proposals and reads on their way to the leader, as in `raft-store/src/{store,forwarding}.rs`.

use super::Controller;
use crate::invariants::observe;
use crate::raft::{Answer, Ask, AskError, ask};
use crate::runtime::{SimInstant, SimRuntime};
use bytes::Bytes;
use holdfast_raft_store::simulated::{ProposeRefusal, ReadIndexReply};
use holdfast_raft_store::{Answer as StoreAnswer, ProposeError};
use holdfast_state::log::{Command, Proposal};
use holdfast_tables::codec::encode_at;
use openraft::async_runtime::{AsyncRuntime, Instant, Select2};
use std::time::Duration;

/// The first wait for another leader; it doubles.
const LEADER_POLL_MIN: Duration = Duration::from_millis(10);
/// The longest.
const LEADER_POLL: Duration = Duration::from_millis(50);

/// Looks for the leader until a deadline.
struct Search {
    until: SimInstant,
    poll: Duration,
}

impl Search {
    fn new(within: Duration) -> Self {
        Self { until: SimInstant::now() + within, poll: LEADER_POLL_MIN }
    }

    fn left(&self) -> Duration {
        self.until - SimInstant::now()
    }

    async fn changed(&mut self) {
        SimRuntime::sleep(self.left().min(self.poll)).await;
        self.poll = (self.poll * 2).min(LEADER_POLL);
    }
}

/// Proposes a command through the leader, and waits until it is applied there.
pub async fn propose(
    controller: &Controller,
    command: Command,
    within: Duration,
) -> Result<StoreAnswer, ProposeError> {
    submit(controller, &Proposal { command, idempotency: None }, within).await
}

/// The same for a proposal that may have an idempotency key.
pub async fn submit(
    controller: &Controller,
    proposal: &Proposal,
    within: Duration,
) -> Result<StoreAnswer, ProposeError> {
    let bytes = Bytes::from(encode_at(proposal, controller.format_level()));
    let mut search = Search::new(within);
    loop {
        if let Some(why) = controller.stopped() {
            return Err(ProposeError::Stopped(why));
        }
        let left = search.left();
        if left.is_zero() {
            return Err(ProposeError::NoLeader);
        }
        match propose_at(controller, &bytes, left).await {
            Ok(reply) => return Ok(reply),
            Err(ProposeRefusal::Overloaded) => return Err(ProposeError::Overloaded),
            Err(ProposeRefusal::Unknown(why)) => return Err(ProposeError::OutcomeUnknown(why)),
            Err(ProposeRefusal::NotLeader) => search.changed().await,
        }
    }
}

async fn propose_at(
    controller: &Controller,
    proposal: &Bytes,
    within: Duration,
) -> Result<StoreAnswer, ProposeRefusal> {
    let leader = controller.leader().filter(|_| controller.due_raise().is_none());
    let leader = leader.ok_or(ProposeRefusal::NotLeader)?;
    if leader == controller.owner.member {
        return controller.propose_here(proposal.clone(), within).await;
    }
    let node = controller.node(leader).ok_or(ProposeRefusal::NotLeader)?;
    let request = Ask::Propose(proposal.clone(), within);
    let replaced = async {
        while controller.leader().is_none() || controller.election.outlook().borrow().heard.contains(&leader)
        {
            SimRuntime::sleep(LEADER_POLL).await;
        }
    };
    let answer = match SimRuntime::select2(ask(controller.owner, leader, &node, request, within), replaced)
        .await
    {
        Select2::First(answer) => answer,
        Select2::Second(()) => Err(AskError::NoAnswer("the leader fell silent and was replaced".to_owned())),
    };
    match answer {
        Ok(Answer::Proposed(result)) => result,
        Ok(other) => Err(ProposeRefusal::Unknown(format!("the leader answered {other:?}"))),
        Err(AskError::NotSent(_)) => Err(ProposeRefusal::NotLeader),
        Err(AskError::NoAnswer(why)) => Err(ProposeRefusal::Unknown(why)),
    }
}

/// Waits until this member has applied everything that was acknowledged before the call. `None` if no leader confirmed that
/// in time.
pub async fn read(controller: &Controller, within: Duration) -> Option<ReadIndexReply> {
    let at_least = observe(|it| it.answers_are_current.read_begins());
    let mut search = Search::new(within);
    loop {
        let left = search.left();
        if left.is_zero() || controller.stopped().is_some() {
            return None;
        }
        match SimRuntime::timeout(left, controller.reads.confirmed()).await {
            Ok(Some(at)) => {
                observe(|it| it.read_confirmed(at.index, at_least));
                if !controller.state.reaches(at.index, search.left()).await {
                    return None;
                }
                if controller.due_raise().is_some() {
                    search.changed().await;
                    continue;
                }
                let now_ms = at.now_ms.max(controller.state.cluster_time_ms());
                return Some(ReadIndexReply { now_ms, ..at });
            }
            _ => search.changed().await,
        }
    }
}

/// Has the known leader confirm a group of reads.
pub async fn confirm_reads(controller: &Controller) -> Option<ReadIndexReply> {
    let within = controller.election.timing.lease();
    SimRuntime::timeout(within, confirm(controller, within)).await.ok()?
}

async fn confirm(controller: &Controller, within: Duration) -> Option<ReadIndexReply> {
    let leader = controller.leader()?;
    if leader == controller.owner.member {
        return controller.read_index_here().await;
    }
    let node = controller.node(leader)?;
    match ask(controller.owner, leader, &node, Ask::ReadIndex, within).await {
        Ok(Answer::ReadIndex(at)) => at,
        _ => None,
    }
}
