//! Gathers a client's concurrent calls into batches, which `sharing` sends. `R` is the result of a call.

use bytes::Bytes;
use holdfast_api::batch::CALLS_MAX;
use holdfast_members::ClusterRef;
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::runtime;
use tokio::sync::oneshot;

/// Maximum JSON size of one batch's calls. A controller throttles a body above 64 KiB.
pub(crate) const BATCH_BYTES_MAX: usize = 63 * 1024;
/// Maximum batches in flight per queue. Further calls wait, which makes the next batch larger.
const SENDERS_MAX: usize = 2;
/// A batch of up to this many calls is not split between the tasks that send batches.
const UNSPLIT_CALLS: usize = 16;

#[derive(Debug)]
pub(crate) struct QueuedCall<R> {
    /// The call's JSON, as an element of the batch's `calls`.
    pub(crate) json: Vec<u8>,
    /// The call's request body, if it is a lock acquisition.
    pub(crate) acquisition: Option<Bytes>,
    pub(crate) timeout: Duration,
    /// Delivers the call's result. If this sender is dropped, the caller sends the call unbatched.
    pub(crate) result: oneshot::Sender<R>,
}

/// A client's batch queues. A queue lives only while calls use it, so a live one implies a concurrent call.
#[derive(Debug)]
pub(crate) struct BatchQueues<R>(Mutex<Vec<Weak<BatchQueue<R>>>>);

impl<R> BatchQueues<R> {
    pub(crate) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the queue for `cluster` on `runtime`, and whether another call is using it.
    pub(crate) fn join(&self, cluster: ClusterRef, runtime: runtime::Id) -> (Arc<BatchQueue<R>>, bool) {
        let mut queues = self.0.lock();
        let mut in_use = queues.iter().filter_map(Weak::upgrade);
        if let Some(queue) = in_use.find(|queue| queue.cluster == cluster && queue.runtime == runtime) {
            return (queue, true);
        }
        let state = Mutex::new(QueueState { calls: VecDeque::new(), senders: 0, is_gathering: false });
        let queue = Arc::new(BatchQueue { cluster, runtime, state, contended: Mutex::default() });
        queues.retain(|queue| queue.strong_count() > 0);
        queues.push(Arc::downgrade(&queue));
        (queue, false)
    }
}

#[derive(Debug)]
pub(crate) struct BatchQueue<R> {
    pub(crate) cluster: ClusterRef,
    /// The tokio runtime that made the calls and sends their batches. Other runtimes may be idle or gone.
    runtime: runtime::Id,
    state: Mutex<QueueState<R>>,
    /// The body of the last batched lock request that had to wait for its key. Identical ones are sent alone.
    pub(crate) contended: Mutex<Option<Bytes>>,
}

#[derive(Debug)]
struct QueueState<R> {
    calls: VecDeque<QueuedCall<R>>,
    senders: usize,
    /// Whether a sender task is about to call [`BatchQueue::take`].
    is_gathering: bool,
}

impl<R> BatchQueue<R> {
    /// Returns a batch size that splits the calls among the sender tasks, so that client and controller can
    /// work in parallel. Each call holds an `Arc` of the queue, so `strong_count` counts the calls.
    fn calls_per_sender(self: &Arc<Self>) -> usize {
        (Arc::strong_count(self) / SENDERS_MAX).clamp(UNSPLIT_CALLS, CALLS_MAX)
    }

    /// Queues a call. Returns true if the caller must spawn a task to send batches.
    pub(crate) fn push(self: &Arc<Self>, call: QueuedCall<R>) -> bool {
        let mut state = self.state.lock();
        state.calls.push_back(call);
        let is_left_over = !state.is_gathering || state.calls.len() > self.calls_per_sender();
        let needs_sender = is_left_over && state.senders < SENDERS_MAX;
        if needs_sender {
            state.senders += 1;
            state.is_gathering = true;
        }
        needs_sender
    }

    /// Records that a sender is about to take a batch, so that new calls do not start another sender.
    pub(crate) fn begin_gathering(&self) {
        self.state.lock().is_gathering = true;
    }

    /// Dequeues the next batch, skipping cancelled calls. On `None`, the calling sender task must exit.
    pub(crate) fn take(self: &Arc<Self>) -> Option<Vec<QueuedCall<R>>> {
        let mut state = self.state.lock();
        state.is_gathering = false;
        let calls_max = if state.senders > 1 { self.calls_per_sender() } else { CALLS_MAX };
        let mut batch = Vec::with_capacity(state.calls.len().min(calls_max));
        let mut bytes = 0;
        while batch.len() < calls_max
            && let Some(call) = state.calls.pop_front_if(|call| bytes + call.json.len() <= BATCH_BYTES_MAX)
        {
            if !call.result.is_closed() {
                bytes += call.json.len();
                batch.push(call);
            }
        }
        if batch.is_empty() {
            state.senders -= 1;
            return None;
        }
        Some(batch)
    }
}
