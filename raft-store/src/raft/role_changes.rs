//! Watches for changes of a member's vote, role, leader and membership.

use openraft::async_runtime::watch::{RecvError, WatchReceiver};
use openraft::metrics::RaftServerMetrics;
use openraft::storage::RaftStateMachine;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Raft, RaftTypeConfig};

/// A watch on openraft's server metrics that ignores the last leader contact, which every append changes.
pub struct RoleChanges<C: RaftTypeConfig> {
    metrics: WatchReceiverOf<C, RaftServerMetrics<C>>,
    seen: Option<RaftServerMetrics<C>>,
}

impl<C: RaftTypeConfig> RoleChanges<C> {
    pub fn of<SM: RaftStateMachine<C>>(raft: &Raft<C, SM>) -> Self {
        Self { metrics: raft.server_metrics(), seen: None }
    }

    /// Waits for a change since the last call that returned. Fails once openraft has stopped.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            self.metrics.changed().await?;
            let mut now = RaftServerMetrics::clone(&*self.metrics.borrow_watched());
            now.last_leader_contact = None;
            if self.seen.as_ref() != Some(&now) {
                self.seen = Some(now);
                return Ok(());
            }
        }
    }
}
