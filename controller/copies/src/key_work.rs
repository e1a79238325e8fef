//! Shares a [`KeyState`] between tasks, which can wait for each other's operations in a cancel-safe way.

use crate::key_state::{Completion, KeyState};
use parking_lot::Mutex;
use std::sync::Arc;
use tokio::sync::Notify;

#[derive(Default)]
pub(crate) struct KeyWork {
    pub state: Mutex<KeyState>,
    step_ended: Notify,
}

/// An operation that a task has begun on a [`KeyState`].
pub(crate) enum KeyStep {
    Proposal,
    Completion(Completion),
    Collection,
}

pub(crate) struct KeyPermit(Arc<KeyWork>, KeyStep);

impl KeyWork {
    /// Calls `attempt` until it succeeds, again each time another operation on the key ends. Cancel-safe.
    pub async fn wait_for<T>(&self, mut attempt: impl FnMut(&mut KeyState) -> Option<T>) -> T {
        loop {
            let ended = self.step_ended.notified();
            if let Some(result) = attempt(&mut self.state.lock()) {
                return result;
            }
            ended.await;
        }
    }

    pub fn permit(self: &Arc<Self>, begun: KeyStep) -> KeyPermit {
        KeyPermit(self.clone(), begun)
    }
}

impl Drop for KeyPermit {
    fn drop(&mut self) {
        let Self(work, step) = self;
        match step {
            KeyStep::Proposal => work.state.lock().release_proposer(),
            KeyStep::Completion(completion) => work.state.lock().end_completion(*completion),
            KeyStep::Collection => work.state.lock().end_collection(),
        }
        work.step_ended.notify_waiters();
    }
}
