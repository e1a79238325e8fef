//! Group commit for the leader: proposals that arrive during a commit go to openraft together.
//!
//! openraft replicates each proposal at once, which costs a round trip to every follower and a dozen context
//! switches for every few entries. If no group is in flight, a proposal does not wait.

use crate::raft::lanes::Slot;
use crate::raft::responder::ProposalResponder;
use crate::raft::types::{Proposed, TypeConfig};
use openraft::errors::ForwardToLeader;
use openraft::raft::ClientWriteResult;
use std::cell::RefCell;
use std::time::Duration;
use tokio::sync::{mpsc, oneshot};

/// The queue's capacity, which exceeds the proposals that all [lanes](crate::raft::lanes) can admit.
const QUEUE_MAX: usize = 4096;
/// The longest time that a group of proposals waits for the previous group to commit. The limit lets groups
/// overlap if commits are slow, and lets a deposed leader refuse new proposals while its last group hangs.
pub const GROUP_WAIT_MAX: Duration = Duration::from_millis(5);

/// After a group of at least this many proposals, the queue expects more, and yields so that they can arrive.
const BUSY_GROUP_PROPOSALS: usize = 5;

pub type Responder = ProposalResponder<ClientWriteResult<TypeConfig>>;
pub type Queued = (Proposed, Responder);

tokio::task_local! {
    /// The proposals that [`ProposalQueue::gather`] is buffering on this thread.
    static GATHERED: RefCell<Vec<Queued>>;
}

pub fn is_gathering() -> bool {
    GATHERED.try_with(|_| ()).is_ok()
}

/// The proposers' end of the queue. Proposals that are sent together are committed together.
pub struct ProposalQueue(mpsc::Sender<Vec<Queued>>);

pub struct Groups(mpsc::Receiver<Vec<Queued>>);

pub fn proposal_queue() -> (ProposalQueue, Groups) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (ProposalQueue(sender), Groups(receiver))
}

impl ProposalQueue {
    /// Queues a proposal and waits for its result. Returns `None` if the replica stops first; the entry may
    /// then be in its log. `behind` is a second proposal, which is appended right after this one.
    pub async fn propose(
        &self,
        proposed: Proposed,
        slot: Option<Slot>,
        behind: Option<Queued>,
    ) -> Option<ClientWriteResult<TypeConfig>> {
        let (sender, result) = oneshot::channel();
        let responder = Responder { result: sender, until_commit: None, _slot: slot };
        let mut queued = std::iter::once((proposed, responder)).chain(behind);
        if GATHERED.try_with(|gathered| gathered.borrow_mut().extend(&mut queued)).is_err() {
            self.send(queued.collect());
        }
        result.await.ok()
    }

    /// Runs `poll`, then queues everything that it proposed as one message, so that the proposals share one
    /// commit. `poll` must not propose to another replica's queue.
    pub fn gather<T>(&self, poll: impl FnOnce() -> T) -> T {
        let (polled, gathered) =
            GATHERED.sync_scope(RefCell::default(), || (poll(), GATHERED.with(RefCell::take)));
        if !gathered.is_empty() {
            self.send(gathered);
        }
        polled
    }

    /// Queues the proposals, or refuses them as not done if the queue is full or closed.
    fn send(&self, queued: Vec<Queued>) {
        let Err(refused) = self.0.try_send(queued) else { return };
        for (_, responder) in refused.into_inner() {
            let _ = responder.result.send(Err(ForwardToLeader::empty().into()));
        }
    }
}

impl Groups {
    /// Passes proposals to `write` in order, until `write` returns false. Each group of proposals waits at
    /// most `wait_max` for the previous group to commit.
    pub async fn run<F: Future<Output = bool>>(
        mut self,
        wait_max: Duration,
        mut write: impl FnMut(Proposed, Responder) -> F,
    ) {
        let mut messages = Vec::new();
        let mut group = Vec::new();
        while self.0.recv_many(&mut messages, QUEUE_MAX).await > 0 {
            group.extend(messages.drain(..).flatten());
            group.retain(|(_, responder)| !responder.result.is_closed());
            let (count, (until_commit, committed)) = (group.len(), oneshot::channel());
            let Some((_, last)) = group.last_mut() else { continue };
            last.until_commit = Some(until_commit);
            for (proposed, responder) in group.drain(..) {
                if !write(proposed, responder).await {
                    return;
                }
            }
            if tokio::time::timeout(wait_max, committed).await.is_ok() && count >= BUSY_GROUP_PROPOSALS {
                yield_to_proposers().await;
            }
        }
    }
}

/// Yields to openraft's task and then to other threads, so that on a busy CPU their proposals join the next
/// group. This takes no time if no thread is waiting for a core, and otherwise up to one time slice.
async fn yield_to_proposers() {
    tokio::task::yield_now().await;
    std::thread::yield_now();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::lanes::{Budget, Lane};
    use crate::raft::types::{CommittedLeader, LogId};
    use bytes::Bytes;
    use futures::FutureExt;
    use openraft::errors::ClientWriteError;
    use std::sync::Arc;
    use tokio::task::JoinHandle;

    /// Longer than any test.
    const NEVER: Duration = Duration::from_secs(3600);

    /// A queue whose proposals the test gets in place of openraft.
    struct Leader {
        queue: Arc<ProposalQueue>,
        written: mpsc::UnboundedReceiver<(Proposed, Responder)>,
        windows: Budget,
    }

    impl Leader {
        fn start(wait_max: Duration) -> Self {
            let ((queue, groups), (write, written)) = (proposal_queue(), mpsc::unbounded_channel());
            tokio::spawn(groups.run(wait_max, move |proposed, responder| {
                std::future::ready(write.send((proposed, responder)).is_ok())
            }));
            Self { queue: Arc::new(queue), written, windows: Budget::new([8; 5]) }
        }

        /// Returns once the proposal is queued, and the queue has done what it can. The task says whether there was a result.
        async fn propose(&self, number: u8) -> JoinHandle<bool> {
            let (queue, proposed) = (self.queue.clone(), Proposed::decoded(Bytes::from(vec![number]), None));
            let slot = self.windows.try_take(Lane::Requests, 1);
            let task = tokio::spawn(async move { queue.propose(proposed, slot, None).await.is_some() });
            tokio::task::yield_now().await;
            task
        }

        async fn next(&mut self) -> (u8, Responder) {
            let (proposed, responder) = self.written.recv().await.unwrap();
            (proposed.bytes[0], responder)
        }
    }

    fn commit(responder: &mut Responder) {
        let id = LogId { leader_id: CommittedLeader::new(1), index: 1 };
        openraft::raft::responder::Responder::<TypeConfig, _>::on_commit(responder, id);
    }

    #[tokio::test]
    async fn proposals_wait_for_the_commit_of_the_last_one_of_a_group() {
        let mut leader = Leader::start(NEVER);
        leader.propose(1).await;
        let (_, mut first) = leader.next().await;
        leader.propose(2).await;
        leader.propose(3).await;
        assert!(leader.next().now_or_never().is_none());
        commit(&mut first);
        let ((two, mut second), (three, mut third)) = (leader.next().await, leader.next().await);
        commit(&mut second);
        leader.propose(4).await;
        assert!(leader.next().now_or_never().is_none());
        drop(first);
        commit(&mut third);
        assert_eq!((two, three, leader.next().await.0), (2, 3, 4));
    }

    #[tokio::test]
    async fn a_proposal_behind_another_does_not_wait_for_its_commit() {
        let mut leader = Leader::start(NEVER);
        let [release, claim] = [1, 2].map(|number| Proposed::decoded(Bytes::from(vec![number]), None));
        let (result, _claimed) = oneshot::channel();
        let behind = (claim, Responder { result, until_commit: None, _slot: None });
        let queue = leader.queue.clone();
        tokio::spawn(async move { queue.propose(release, None, Some(behind)).await.is_some() });
        let (one, _uncommitted) = leader.next().await;
        assert_eq!((one, leader.next().now_or_never().unwrap().0), (1, 2));
    }

    #[test]
    fn gathered_proposals_reach_the_queue_together() {
        let (queue, Groups(mut messages)) = proposal_queue();
        let proposals = [(); 3].map(|()| queue.propose(Proposed::decoded(Bytes::new(), None), None, None));
        let mut all = futures::future::join_all(proposals);
        assert!(queue.gather(|| (&mut all).now_or_never()).is_none());
        assert_eq!((messages.try_recv().unwrap().len(), messages.len()), (3, 0));
    }

    #[tokio::test]
    async fn an_entry_keeps_its_slot_until_it_is_applied() {
        let mut leader = Leader::start(NEVER);
        let hung_up = leader.propose(1).await;
        let (_, mut responder) = leader.next().await;
        hung_up.abort();
        assert!(hung_up.await.is_err());
        commit(&mut responder);
        assert_eq!(leader.windows.taken_bytes(), 1024);
        drop(responder);
        assert_eq!(leader.windows.taken_bytes(), 0);
    }

    #[tokio::test]
    async fn a_group_that_is_never_committed_does_not_stop_the_next() {
        let mut leader = Leader::start(GROUP_WAIT_MAX);
        leader.propose(1).await;
        let _stuck = leader.next().await;
        leader.propose(2).await;
        assert_eq!(leader.next().await.0, 2);
    }

    #[tokio::test]
    async fn proposers_get_no_result_once_openraft_has_stopped() {
        let mut leader = Leader::start(NEVER);
        let in_flight = leader.propose(1).await;
        let waiting = leader.propose(2).await;
        leader.written.close();
        drop(leader.next().await);
        assert!(!in_flight.await.unwrap() && !waiting.await.unwrap());
        let refused = leader.queue.propose(Proposed::decoded(Bytes::new(), None), None, None).await;
        assert!(
            matches!(refused, Some(Err(ClientWriteError::ForwardToLeader(_)))),
            "it is certainly not done"
        );
    }

    #[tokio::test]
    async fn a_proposal_that_no_one_waits_for_is_not_appended() {
        let mut leader = Leader::start(NEVER);
        leader.propose(1).await;
        let first = leader.next().await;
        let given_up = leader.propose(2).await;
        given_up.abort();
        assert!(given_up.await.is_err());
        drop(first);
        leader.propose(3).await;
        assert_eq!(leader.next().await.0, 3);
    }
}
