//! Batches the first attempts of concurrent acquires, releases and connects into one `POST /ctrl/batch`.
//!
//! Batches are sent by a separate task, so that cancelling one caller does not cancel the others.

use crate::batch_queue::{BATCH_BYTES_MAX, BatchQueue, QueuedCall};
use crate::transport::{
    Attempt, Body, Call, Destination, MISDIRECTED_STATUS, Reply, SharedAttempt, Transport, refusal,
};
use bytes::Bytes;
use holdfast_api::batch::{BatchResponse, CallResult, SEND_ALONE_STATUS};
use holdfast_api::boot_clock::boot_ms;
use reqwest::Method;
use std::future::poll_fn;
use std::mem::replace;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long batching is disabled after a batch was refused.
const FALLBACK_MS: u64 = 60_000;
/// The next batch is sent after this long even if the previous one is unanswered: its connection may be dead.
const STALL: Duration = Duration::from_millis(250);

type Queue = Arc<BatchQueue<SharedAttempt>>;

struct EndedBatch {
    url: String,
    attempt: Attempt,
    leader: Option<String>,
}

impl Transport {
    /// Makes the first attempt of `call` in a batch, or returns no attempt if it must be sent alone. The
    /// caller keeps the returned queue until its call ends, so that overlapping calls know to batch.
    pub(crate) async fn share(
        self: &Arc<Self>,
        call: &Call,
        limit: Duration,
    ) -> (Option<SharedAttempt>, Option<Queue>) {
        let Some(verb) = call.batch_verb else { return (None, None) };
        let (queue, has_company) =
            self.batches.join(self.cluster_of(&call.destination), Handle::current().id());
        let acquisition = call.body.clone().filter(|_| verb == "acquire");
        let is_contended = acquisition.is_some() && *queue.contended.lock() == acquisition;
        let json = (has_company && !is_contended && !self.is_falling_back()).then(|| call_json(verb, call));
        let Some(json) = json.flatten() else { return (None, Some(queue)) };
        let (result, received) = oneshot::channel();
        if queue.push(QueuedCall { json, acquisition, timeout: limit, result }) {
            tokio::spawn(Arc::clone(self).send_batches(Arc::clone(&queue)));
        }
        let attempt = match timeout(limit, received).await {
            Ok(attempt) => attempt.ok(),
            Err(_) => self.first_url().map(|url| (url, Attempt::timed_out(limit))),
        };
        (attempt, Some(queue))
    }

    fn is_falling_back(&self) -> bool {
        let until_ms = self.alone_until_ms.load(Ordering::Relaxed);
        until_ms > 0 && boot_ms() < until_ms
    }

    fn fall_back(&self, why: &str) {
        tracing::debug!(why, "a batch was refused, so calls are sent alone for a minute");
        self.alone_until_ms.store(boot_ms() + FALLBACK_MS, Ordering::Relaxed);
    }

    async fn send_batches(self: Arc<Self>, queue: Queue) {
        loop {
            run_ready_tasks().await;
            let Some(calls) = queue.take() else { return };
            // Drop the calls, so that their callers send them unbatched. A lone call gains nothing from a
            // batch, and would occupy this task while it waits for a key.
            if calls.len() == 1 || self.is_falling_back() {
                continue;
            }
            let Some(url) = self.first_url() else { continue };
            let mut sent = Box::pin(Arc::clone(&self).send_batch(batch_of(&queue, &calls), url));
            let ended = timeout(STALL, &mut sent).await;
            queue.begin_gathering();
            if let Ok(ended) = ended {
                self.settle(&queue, calls, ended);
            } else {
                let transport = Arc::clone(&self);
                let queue = Arc::clone(&queue);
                tokio::spawn(async move { transport.settle(&queue, calls, sent.await) });
            }
        }
    }

    async fn send_batch(self: Arc<Self>, batch: Call, url: String) -> EndedBatch {
        let (attempt, leader) = self.attempt_while_healthy(&batch, &url, self.patience()).await;
        EndedBatch { url, attempt, leader }
    }

    /// Delivers each batched call's result, or drops the call's channel so that its caller resends it alone.
    fn settle(&self, queue: &Queue, calls: Vec<QueuedCall<SharedAttempt>>, ended: EndedBatch) {
        let EndedBatch { url, attempt, leader } = ended;
        match attempt.status() {
            // Another cluster responded. Let each caller resend its call, and decide whether to switch to it.
            Some(MISDIRECTED_STATUS) => return,
            // A gateway or a 0.7 controller rejects batches. Pause batching, but keep using this URL.
            Some(status @ 300..500) if !matches!(status, 408 | 429) => {
                return self.fall_back(&attempt.detail());
            }
            _ => self.record(&url, &attempt, leader.as_deref()),
        }
        if let Attempt::Answered(Reply { body: Body::Whole(body), .. }) = &attempt
            && let Ok(BatchResponse { results }) = serde_json::from_slice(body)
            && results.len() == calls.len()
        {
            for (call, result) in calls.into_iter().zip(results) {
                match result.status {
                    SEND_ALONE_STATUS => *queue.contended.lock() = call.acquisition,
                    // Retry the call alone, since only an unbatched request rereads the token file.
                    401 | 403 => {}
                    _ => drop(call.result.send((url.clone(), attempt_of(&result, body, &url, queue)))),
                }
            }
            return;
        }
        for call in calls {
            let _ = call.result.send((url.clone(), self.failure_of_call(&attempt)));
        }
    }

    /// Converts a batch that returned no results into the failed attempt to report for each call.
    fn failure_of_call(&self, batch: &Attempt) -> Attempt {
        match batch {
            Attempt::Refused(error, status, after_ms) => Attempt::Refused(error.clone(), *status, *after_ms),
            Attempt::NotConnected(detail) | Attempt::OtherCluster(detail) => {
                Attempt::NotConnected(detail.clone())
            }
            Attempt::Answered(_) => {
                let detail = "the response to a batch lacks a result for each call";
                self.fall_back(detail);
                Attempt::Lost(detail.to_owned())
            }
            Attempt::Lost(_) | Attempt::Garbled(_) | Attempt::NotOurs(..) => Attempt::Lost(batch.detail()),
        }
    }
}

fn batch_of(queue: &Queue, calls: &[QueuedCall<SharedAttempt>]) -> Call {
    let elements = Vec::from_iter(calls.iter().map(|call| call.json.as_slice())).join(&b',');
    let longest = calls.iter().map(|call| call.timeout).max().unwrap_or_default();
    Call {
        method: Method::POST,
        path: vec!["ctrl".to_owned(), "batch".to_owned()],
        body: Some([br#"{"calls":["#, elements.as_slice(), b"]}"].concat().into()),
        destination: Destination::Pinned(queue.cluster.clone()),
        attempt_ms: u64::try_from(longest.as_millis()).unwrap_or(u64::MAX),
        ..Call::default()
    }
}

/// Returns the JSON of `call` for a batch's `calls` array, unless it is too large to batch. The body is
/// copied byte for byte, since a retry under the same `Idempotency-Key` must have the same digest.
fn call_json(verb: &str, call: &Call) -> Option<Vec<u8>> {
    let body = call.body.as_deref()?;
    let mut json = Vec::with_capacity(body.len() + 96);
    for part in [b"{\"", verb.as_bytes(), b"\":", body] {
        json.extend_from_slice(part);
    }
    for (name, value) in [
        (r#","claim":"#, &call.claim),
        (r#","idempotency_key":"#, &call.idempotency_key),
        (r#","request_id":"#, &call.request_id),
    ] {
        if let Some(value) = value {
            json.extend_from_slice(name.as_bytes());
            serde_json::to_writer(&mut json, value).ok()?;
        }
    }
    json.extend_from_slice(if call.is_managed { br#","managed":true}"# } else { b"}" });
    (json.len() <= BATCH_BYTES_MAX / 2).then_some(json)
}

/// Converts one call's `result`, which must borrow from `response`, into an attempt.
fn attempt_of(result: &CallResult<'_>, response: &Bytes, url: &str, queue: &Queue) -> Attempt {
    let body = result.body.map_or_default(|body| response.slice_ref(body.get().as_bytes()));
    if (200..300).contains(&result.status) {
        let cluster = queue.cluster.clone();
        return Attempt::Answered(Reply { url: url.to_owned(), body: Body::Whole(body), cluster });
    }
    refusal(result.status, &body, result.retry_after, false)
}

/// Yields to the runtime's other ready tasks, so that their calls can join the batch. Unlike with
/// `yield_now`, another worker can steal this task if one of those tasks blocks the thread.
async fn run_ready_tasks() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}
