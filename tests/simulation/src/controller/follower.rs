//! What the early election of `raft-store` needs of a controller.

use super::Controller;
use crate::raft::{Answer, Ask, AskError, REFUSED, Raft, Simulated, StateMachine, ask};
use holdfast_raft_store::simulated::{Follower, LeaderLink, Leadership, Witness};
use std::time::Duration;

impl Follower for Controller {
    type Config = Simulated;
    type Machine = StateMachine;

    fn raft(&self) -> &Raft {
        &self.raft
    }

    fn link(&self) -> &LeaderLink {
        &self.directory.leader
    }

    fn may_lead(&self) -> bool {
        self.stopped().is_none()
    }

    async fn is_refused_by(&self, member: u64, within: Duration) -> bool {
        let Some(node) = self.node(member) else { return false };
        let answer = ask(self.owner, member, &node, Ask::Connect, within).await;
        matches!(answer, Err(AskError::NotSent(why)) if why == REFUSED)
    }

    async fn ask_witness(&self, member: u64, leader: Leadership, within: Duration) -> Option<Witness> {
        match ask(self.owner, member, &self.node(member)?, Ask::LeaderGone(leader), within).await {
            Ok(Answer::LeaderGone(witness)) => witness,
            _ => None,
        }
    }
}
