use crate::raft::lanes::Slot;
use openraft::raft::responder::Responder;
use openraft::type_config::alias::LogIdOf;
use openraft::{OptionalSend, RaftTypeConfig};
use tokio::sync::oneshot;

/// Sends the result of an entry to its proposer.
pub struct ProposalResponder<T> {
    pub result: oneshot::Sender<T>,
    /// Dropped when the entry is committed or abandoned.
    pub until_commit: Option<oneshot::Sender<()>>,
    /// The proposal's share of its lane's byte limit. It is held until the entry is applied or abandoned,
    /// even if the proposer was cancelled.
    pub _slot: Option<Slot>,
}

impl<C: RaftTypeConfig, T: OptionalSend + 'static> Responder<C, T> for ProposalResponder<T> {
    fn on_commit(&mut self, _: LogIdOf<C>) {
        self.until_commit = None;
    }

    fn on_complete(self, result: T) {
        let _ = self.result.send(result);
    }
}
