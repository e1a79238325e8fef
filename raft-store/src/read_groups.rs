//! Batches linearizable reads, so that they share one confirmation of leadership by a quorum.
//!
//! A confirmation proves that its index covers every entry committed before it began. It therefore serves all
//! reads that arrived earlier, but no later read. If none is in flight, a read starts one without waiting.

use crate::raft::proposal_queue::GROUP_WAIT_MAX;
use crate::transport::wire::ReadIndexReply;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::RaftTypeConfig;
use openraft::type_config::TypeConfigExt;
use tokio::sync::{mpsc, oneshot};

type Reader = oneshot::Sender<Option<ReadIndexReply>>;

/// The sender of the read queue. The queue has one item per waiting read, and drains within `GROUP_WAIT_MAX`.
#[derive(Clone)]
pub struct ReadQueue(mpsc::UnboundedSender<Reader>);

/// The receiving end of the queue, which batches reads and has the leader confirm each batch.
pub struct ReadGroups(mpsc::UnboundedReceiver<Reader>);

pub fn read_queue() -> (ReadQueue, ReadGroups) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (ReadQueue(sender), ReadGroups(receiver))
}

impl ReadQueue {
    /// Waits for a read index that the leader confirms after this call. `None` on failure or shutdown.
    pub async fn confirmed(&self) -> Option<ReadIndexReply> {
        let (reader, result) = oneshot::channel();
        self.0.send(reader).ok()?;
        result.await.ok()?
    }
}

impl ReadGroups {
    /// Calls `confirm`, which needs its own timeout, once per batch of reads until all senders are dropped.
    pub async fn run<C: RaftTypeConfig, F: Future<Output = Option<ReadIndexReply>> + Send>(
        mut self,
        confirm: impl Fn() -> F,
    ) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            let first = tokio::select! {
                biased;
                Some(()) = in_flight.next() => continue,
                first = self.0.recv() => first,
            };
            let Some(first) = first else { return };
            if !in_flight.is_empty() {
                // Wait only briefly for the previous batch, since the leader may be distant or silent.
                let _ = C::timeout(GROUP_WAIT_MAX, in_flight.next()).await;
            }
            // Yield, so that more reads can join this batch, and the previous batch's readers can respond.
            tokio::task::yield_now().await;
            let group = self.group_of(first);
            let confirmation = confirm();
            in_flight.push(async move { respond(group, confirmation.await) });
        }
    }

    fn group_of(&mut self, first: Reader) -> Vec<Reader> {
        let waiting = self.0.len();
        let mut group = Vec::with_capacity(1 + waiting);
        group.push(first);
        group.extend((0..waiting).map_while(|_| self.0.try_recv().ok()));
        group
    }
}

fn respond(group: Vec<Reader>, at: Option<ReadIndexReply>) {
    for reader in group {
        let _ = reader.send(at);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::types::TypeConfig;
    use futures::FutureExt;
    use tokio::task::{JoinHandle, yield_now};
    use tokio::time::Instant;

    /// A queue whose confirmations the test completes in place of the leader.
    struct Leader {
        queue: ReadQueue,
        asked: mpsc::UnboundedReceiver<oneshot::Sender<u64>>,
    }

    impl Leader {
        fn start() -> Self {
            let (queue, groups) = read_queue();
            let (ask, asked) = mpsc::unbounded_channel();
            tokio::spawn(groups.run::<TypeConfig, _>(move || {
                let (confirmation, index) = oneshot::channel();
                ask.send(confirmation).unwrap();
                index.map(|index| Some(ReadIndexReply { index: index.ok()?, term: 1, now_ms: 0 }))
            }));
            Self { queue, asked }
        }

        /// Returns once the read is queued.
        async fn read(&self) -> JoinHandle<Option<u64>> {
            let queue = self.queue.clone();
            let read = tokio::spawn(async move { Some(queue.confirmed().await?.index) });
            yield_now().await;
            read
        }
    }

    #[tokio::test(start_paused = true)]
    async fn reads_that_arrive_during_a_confirmation_share_the_next_one() {
        let mut leader = Leader::start();
        let early = leader.read().await;
        let first = leader.asked.recv().await.unwrap();
        let late = [leader.read().await, leader.read().await, leader.read().await];
        assert!(leader.asked.is_empty());
        first.send(1).unwrap();
        assert_eq!(early.await.unwrap(), Some(1));
        yield_now().await;
        assert!(
            late.iter().all(|read| !read.is_finished()),
            "a read has joined a confirmation that had begun"
        );
        leader.asked.recv().await.unwrap().send(2).unwrap();
        for read in late {
            assert_eq!(read.await.unwrap(), Some(2));
        }
        assert!(leader.asked.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_lone_read_does_not_wait_and_a_stuck_confirmation_holds_up_no_other() {
        let mut leader = Leader::start();
        let began = Instant::now();
        let stuck = leader.read().await;
        let first = leader.asked.recv().await.unwrap();
        assert_eq!(Instant::now(), began);
        let next = leader.read().await;
        leader.asked.recv().await.unwrap().send(2).unwrap();
        assert_eq!(next.await.unwrap(), Some(2));
        assert!(began.elapsed() <= 2 * GROUP_WAIT_MAX);
        drop(first);
        assert_eq!(stuck.await.unwrap(), None);
    }
}
