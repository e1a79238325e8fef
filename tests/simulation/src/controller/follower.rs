//! What the elections of `raft-store` need of a controller.

use super::Controller;
use crate::raft::{Answer, Ask, AskError, REFUSED, Raft, Simulated, StateMachine, ask};
use crate::runtime::boot_ms;
use holdfast_raft_store::simulated::{DiskSample, DiskWaits, Election, Elector, Follower, LeaderLink, Pulse};
use openraft::raft::TransferLeaderRequest;
use std::time::Duration;

/// Longer than the elections wait for a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(600);

impl Controller {
    async fn ask(&self, member: u64, request: Ask) -> Option<Answer> {
        ask(self.owner, member, &self.node(member)?, request, self.election.timing.response()).await.ok()
    }
}

impl Elector for Controller {
    type Config = Simulated;
    type Machine = StateMachine;

    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn election(&self) -> &Election {
        &self.election
    }

    fn may_lead(&self) -> bool {
        let waits = DiskWaits { log_ms: self.log.syncing_ms(), state_ms: None };
        let mut disk = self.disk.lock();
        disk.judge(DiskSample { now_ms: boot_ms(), free: None, waits }).is_none() && self.stopped().is_none()
    }

    async fn exchange(&self, member: u64, pulse: Pulse) -> Option<Pulse> {
        match self.ask(member, Ask::Pulse(self.owner.member, pulse)).await? {
            Answer::Pulse(response) => Some(response),
            _ => None,
        }
    }

    async fn probe(&self, member: u64, bytes: usize) -> Option<Duration> {
        let sent_ms = boot_ms();
        let answer = ask(self.owner, member, &self.node(member)?, Ask::Probe(bytes), PROBE_TIMEOUT).await;
        matches!(answer, Ok(Answer::Probe)).then(|| Duration::from_millis(boot_ms() - sent_ms))
    }

    async fn ask_to_lead(&self, request: TransferLeaderRequest<Simulated>) -> bool {
        matches!(
            self.ask(*request.to_node_id(), Ask::Transfer(request)).await,
            Some(Answer::Transferred(true))
        )
    }
}

impl Follower for Controller {
    fn link(&self) -> &LeaderLink {
        &self.leader_link
    }

    async fn is_refused_by(&self, member: u64, within: Duration) -> bool {
        let Some(node) = self.node(member) else { return false };
        let answer = ask(self.owner, member, &node, Ask::Connect, within).await;
        let is_refused = matches!(answer, Err(AskError::NotSent(why)) if why == REFUSED);
        if is_refused {
            *self.refused_by.lock() = self.leader_link.disconnected().0;
        }
        is_refused
    }
}
