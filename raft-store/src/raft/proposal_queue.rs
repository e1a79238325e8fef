//! Group commit for the leader: proposals that arrive while others are being committed go to openraft together.
//!
//! openraft appends and replicates what it gets at once. Under load that is a few entries at a time, and each time costs a
//! message to every follower, its answer, and a dozen context switches. A proposal that finds no group in flight does not wait.
//!
//! A log takes entries faster than the state does. Without a bound on those that wait to be applied, an overloaded leader would
//! apply only entries whose proposers have timed out and proposed again. So proposals wait here, where they can still be dropped.

use crate::raft::responder::ProposalResponder;
use crate::raft::types::{Proposed, TypeConfig};
use openraft::errors::ForwardToLeader;
use openraft::raft::ClientWriteResult;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{mpsc, oneshot};

/// Proposals that are taken in at once. [`crate::in_flight`] bounds those that wait.
const QUEUE_MAX: usize = 4096;
/// A group ends once it is so large: about 5,000 renewals or 600 acquisitions. It must be applied long before proposers time out.
const GROUP_BYTES: usize = 128 << 10;
/// Longest time for which a group holds up the next. So groups overlap where commits are slow, and a leader that was deposed
/// with a group in flight still refuses the next one.
pub const GROUP_WAIT_MAX: Duration = Duration::from_millis(5);

/// A group of so many proposals shows that there is load, so that more are likely on their way.
const BUSY_GROUP_PROPOSALS: usize = 5;

pub type Responder = ProposalResponder<ClientWriteResult<TypeConfig>>;
type Queued = (Proposed, oneshot::Sender<ClientWriteResult<TypeConfig>>);

/// A group that openraft has. Each channel is closed at that point.
struct Written {
    committed: oneshot::Receiver<()>,
    applied: oneshot::Receiver<()>,
}

impl Written {
    fn is_committed(&mut self) -> bool {
        self.committed.try_recv() == Err(TryRecvError::Closed)
    }
}

/// The proposers' end of the queue.
pub struct ProposalQueue(mpsc::Sender<Queued>);

/// openraft's end of the queue.
pub struct Groups(mpsc::Receiver<Queued>);

pub fn proposal_queue() -> (ProposalQueue, Groups) {
    let (sender, receiver) = mpsc::channel(QUEUE_MAX);
    (ProposalQueue(sender), Groups(receiver))
}

impl ProposalQueue {
    /// Waits for openraft's result. `None` if the replica has stopped meanwhile, with or without the entry in its log.
    pub async fn propose(&self, proposed: Proposed) -> Option<ClientWriteResult<TypeConfig>> {
        let (sender, result) = oneshot::channel();
        if self.0.send((proposed, sender)).await.is_err() {
            return Some(Err(ForwardToLeader::empty().into()));
        }
        result.await.ok()
    }
}

impl Groups {
    /// Passes all proposals to `write`, in order, until that returns `false`. `wait_max`: see [`GROUP_WAIT_MAX`]. Unless this
    /// replica `leads`, nothing waits for the state: if it is deposed, openraft refuses the proposals at once.
    pub async fn run<F: Future<Output = bool>>(
        mut self,
        wait_max: Duration,
        leads: impl Fn() -> bool,
        mut write: impl FnMut(Proposed, Responder) -> F,
    ) {
        let (mut waiting, mut written) = (Vec::new(), VecDeque::<Written>::new());
        while !waiting.is_empty() || self.0.recv_many(&mut waiting, QUEUE_MAX).await > 0 {
            waiting.extend(std::iter::from_fn(|| self.0.try_recv().ok()).take(QUEUE_MAX));
            // A proposer that has timed out no longer counts for the bound on bytes in flight.
            waiting.retain(|(_, result)| !result.is_closed());
            if !leads() {
                written.clear();
            }
            // One committed group may be applied while the next is replicated. Applying depends on no other member.
            if written.iter_mut().take(2).map(Written::is_committed).eq([true, true]) {
                if tokio::time::timeout(wait_max, &mut written[0].applied).await.is_ok() {
                    written.pop_front();
                }
                continue;
            }
            let Some(last) = last_of_group(&waiting) else { continue };
            let ((until_commit, mut committed), (until_applied, applied)) =
                (oneshot::channel(), oneshot::channel());
            let mut signals = Some((until_commit, until_applied));
            for (at, (proposed, result)) in waiting.drain(..=last).enumerate() {
                let (until_commit, _until_applied) = signals.take_if(|_| at == last).unzip();
                if !write(proposed, Responder { result, until_commit, _until_applied }).await {
                    return;
                }
            }
            let is_in_time = tokio::time::timeout(wait_max, &mut committed).await.is_ok();
            written.push_back(Written { committed, applied });
            if is_in_time && waiting.is_empty() && last + 1 >= BUSY_GROUP_PROPOSALS {
                yield_to_proposers().await;
            }
        }
    }
}

/// Lets openraft pass on what it has committed, and then lets threads run that wait for this core. If cores are scarce, they
/// have proposals that would just miss the next group. With a free core this returns at once. Beside threads that never
/// block it takes a turn of the scheduler.
async fn yield_to_proposers() {
    tokio::task::yield_now().await;
    std::thread::yield_now();
}

/// Where the next group ends, unless nothing waits.
fn last_of_group(waiting: &[Queued]) -> Option<usize> {
    let mut bytes = 0;
    let fills = |(proposed, _): &Queued| {
        bytes += proposed.bytes.len();
        bytes >= GROUP_BYTES
    };
    waiting.iter().position(fills).or(waiting.len().checked_sub(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::{CommittedLeader, LogId};
    use bytes::Bytes;
    use futures::FutureExt;
    use openraft::errors::ClientWriteError;
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use tokio::task::JoinHandle;

    /// Longer than any test.
    const NEVER: Duration = Duration::from_secs(3600);

    /// A queue whose proposals the test gets in place of openraft.
    struct Leader {
        queue: Arc<ProposalQueue>,
        written: mpsc::UnboundedReceiver<(Proposed, Responder)>,
        is_deposed: Arc<AtomicBool>,
    }

    impl Leader {
        fn start(wait_max: Duration) -> Self {
            let ((queue, groups), (write, written)) = (proposal_queue(), mpsc::unbounded_channel());
            let is_deposed = Arc::new(AtomicBool::new(false));
            let seen = is_deposed.clone();
            let leads = move || !seen.load(Ordering::Relaxed);
            tokio::spawn(groups.run(wait_max, leads, move |proposed, responder| {
                std::future::ready(write.send((proposed, responder)).is_ok())
            }));
            Self { queue: Arc::new(queue), written, is_deposed }
        }

        /// Returns once the proposal is queued, and the queue has done what it can. The task says whether there was a result.
        async fn propose(&self, number: u8) -> JoinHandle<bool> {
            let (queue, proposed) = (self.queue.clone(), Proposed::decoded(Bytes::from(vec![number]), None));
            let task = tokio::spawn(async move { queue.propose(proposed).await.is_some() });
            tokio::task::yield_now().await;
            task
        }

        async fn next(&mut self) -> (u8, Responder) {
            let (proposed, responder) = self.written.recv().await.unwrap();
            (proposed.bytes[0], responder)
        }

        /// Each group is applied when its responder is dropped.
        async fn commit_two_groups(&mut self) -> Vec<Responder> {
            let mut unapplied = Vec::new();
            for number in 1..=2 {
                self.propose(number).await;
                let (_, mut responder) = self.next().await;
                commit(&mut responder);
                unapplied.push(responder);
            }
            unapplied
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
    async fn proposals_wait_while_two_committed_groups_are_not_applied() {
        let mut leader = Leader::start(NEVER);
        let mut unapplied = leader.commit_two_groups().await;
        let given_up = leader.propose(3).await;
        given_up.abort();
        assert!(given_up.await.is_err());
        leader.propose(4).await;
        assert!(leader.next().now_or_never().is_none());
        drop(unapplied.remove(0));
        assert_eq!(leader.next().await.0, 4);
    }

    #[tokio::test]
    async fn a_deposed_leader_does_not_wait_for_its_state() {
        let mut leader = Leader::start(GROUP_WAIT_MAX);
        let _unapplied = leader.commit_two_groups().await;
        leader.propose(3).await;
        leader.is_deposed.store(true, Ordering::Relaxed);
        assert_eq!(leader.next().await.0, 3);
    }

    #[test]
    fn a_group_ends_with_the_proposal_that_fills_it() {
        let last = |sizes: &[usize]| {
            let queued =
                |size: &usize| (Proposed::decoded(Bytes::from(vec![0; *size]), None), oneshot::channel().0);
            last_of_group(&sizes.iter().map(queued).collect::<Vec<_>>())
        };
        assert_eq!([last(&[]), last(&[1, 1]), last(&[1, GROUP_BYTES - 1, 1])], [None, Some(1), Some(1)]);
        assert_eq!(last(&[2 * GROUP_BYTES, 1]), Some(0));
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
        let refused = leader.queue.propose(Proposed::decoded(Bytes::new(), None)).await;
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
