//! Writes the drone's messages to the session, by priority.
//!
//! Renewals and heartbeats are sent at once. Reports, acknowledgements and lists are sent in order as the
//! send window allows. Output and usage metrics are sent only while nothing else is queued.

use super::{End, QUEUE_MAX};
use futures::SinkExt;
use futures::stream::SplitSink;
use holdfast_agent::{DroneClock, RenewalWait};
use holdfast_api::bulk::{self, Bulk};
use holdfast_api::drone::{BackendReport, Heartbeat, MessageFromDrone};
use holdfast_api::exec::CHUNK_BYTES_MAX;
use holdfast_api::files_socket::{FilesQuery, Numbered};
use holdfast_api::{BackendStatus, DroneCondition};
use holdfast_link::discovery::{Message, Socket, frame, send};
use holdfast_link::flow_control::{Frame, Lane, Outgoing, SendQueue};
use parking_lot::Mutex;
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

const PING_INTERVAL: Duration = Duration::from_secs(1);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);
const FLUSH_MAX: usize = 64;

pub(super) struct Writer<'a> {
    pub(super) clock: DroneClock,
    pub(super) renewal_wait: &'a Mutex<RenewalWait>,
    pub(super) heartbeat_every: Duration,
    pub(super) messages: mpsc::Receiver<MessageFromDrone>,
    pub(super) output: mpsc::Receiver<MessageFromDrone>,
    pub(super) pongs: watch::Receiver<Vec<u8>>,
    pub(super) condition: watch::Receiver<DroneCondition>,
    pub(super) backlog: Backlog,
}

impl Writer<'_> {
    pub(super) async fn run(mut self, mut sink: SplitSink<Socket, Message>, stop: &CancellationToken) -> End {
        let mut heartbeats = interval(self.heartbeat_every);
        heartbeats.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut pings = interval(PING_INTERVAL);
        pings.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut taken = Vec::with_capacity(FLUSH_MAX);
        let backlog = &mut self.backlog;
        loop {
            let is_idle = backlog.queue.waiting_bytes() == 0;
            tokio::select! {
                count = self.messages.recv_many(&mut taken, FLUSH_MAX) => {
                    if count == 0 || backlog.queue.waiting(Lane::FIRST).0 > QUEUE_MAX {
                        return End::Full;
                    }
                    if taken.iter().any(|message| matches!(message, MessageFromDrone::RenewKeys(_))) {
                        self.renewal_wait.lock().requested(self.clock.now_ms());
                    }
                    taken.drain(..).for_each(|message| backlog.push(message));
                }
                Some(output) = self.output.recv(), if is_idle => backlog.push(output),
                () = std::future::ready(()), if is_idle && !backlog.usage.is_empty() => backlog.queue_usage(),
                Ok(()) = self.pongs.changed() => backlog.queue.pong(&self.pongs.borrow_and_update(), Instant::now()),
                Ok(()) = self.condition.changed() => {
                    backlog.push(MessageFromDrone::Condition(self.condition.borrow_and_update().clone()));
                }
                _ = heartbeats.tick() => {
                    backlog.push(MessageFromDrone::Heartbeat(Heartbeat { local_time: self.clock.now_ms() }));
                }
                _ = pings.tick() => backlog.queue.ping(),
                () = stop.cancelled() => {
                    // Before closing, send the queued messages, which include the backends' last states.
                    std::iter::from_fn(|| self.messages.try_recv().ok()).for_each(|message| backlog.push(message));
                    let rest = backlog.frames(SendQueue::next_past_window);
                    let _ = timeout(CLOSE_TIMEOUT, async { (send(&mut sink, rest).await, sink.close().await) }).await;
                    return End::Stopping;
                }
            }
            if let Err(error) = send(&mut sink, backlog.frames(SendQueue::next)).await {
                return error.into();
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Backlog {
    urgent: Vec<Message>,
    queue: SendQueue,
    /// The latest unsent metrics of each backend. On a slow link, newer metrics replace unsent ones.
    usage: BTreeMap<String, Value>,
    /// The backend whose metrics were sent last, for round-robin order.
    last_usage: String,
}

impl Backlog {
    pub(super) fn new() -> Self {
        Self { queue: SendQueue::new(true), ..Self::default() }
    }

    fn push(&mut self, message: MessageFromDrone) {
        let now = Instant::now();
        match message {
            // Drop a renewal while the controller is late in reading an earlier one. The agent retries it.
            MessageFromDrone::RenewKeys(_) if self.queue.is_jammed(now) => {}
            MessageFromDrone::Heartbeat(_) | MessageFromDrone::RenewKeys(_) => {
                self.urgent
                    .extend(frame(&message).inspect(|frame| self.queue.count_urgent(frame.len(), now)));
            }
            MessageFromDrone::BackendMetrics(figures) => {
                self.usage.insert(figures["backend_id"].as_str().unwrap_or_default().to_owned(), figures);
            }
            MessageFromDrone::BackendEvent(ref event)
            | MessageFromDrone::BackendReport(BackendReport { ref event, .. })
                if event.state.status() == BackendStatus::Terminated =>
            {
                // Drop the backend's unsent metrics. Sent after its end, they would stay at the controller.
                self.usage.remove(&event.backend_id);
                self.enqueue(message);
            }
            _ => self.enqueue(message),
        }
    }

    fn enqueue(&mut self, mut message: MessageFromDrone) {
        // Put saves and bulk output in lower-priority lanes, so that reports overtake them.
        let bulk_bytes = match &mut message {
            MessageFromDrone::FilesQuery(Numbered { body: FilesQuery::Commit(small), .. }) => {
                Some(small.manifest.len())
            }
            other => other.payload().map(|it| it.len()).filter(|bytes| *bytes > CHUNK_BYTES_MAX),
        };
        let lane = bulk_bytes.map_or(Lane::FIRST, Lane::of_size);
        match bulk::encode(message) {
            Ok(bytes) => self.queue.push(Outgoing { bytes, lane, ..Outgoing::default() }),
            Err(error) => warn!("cannot serialize a message to the controller: {error}"),
        }
    }

    /// Queues the metrics of the next backend in round-robin order.
    fn queue_usage(&mut self) {
        let later = self.usage.range(self.last_usage.clone()..).find(|(id, _)| **id != self.last_usage);
        let next = later.or(self.usage.first_key_value()).map(|(id, _)| id.clone());
        if let Some((id, figures)) = next.and_then(|id| self.usage.remove_entry(&id)) {
            self.last_usage = id;
            self.enqueue(MessageFromDrone::BackendMetrics(figures));
        }
    }

    /// Takes the urgent frames, followed by the frames that `next` yields from the queue.
    fn frames(&mut self, next: fn(&mut SendQueue, Instant) -> Option<Frame>) -> Vec<Message> {
        let now = Instant::now();
        let queued = std::iter::from_fn(|| next(&mut self.queue, now)).map(|frame| match frame {
            Frame::Text(text) => Message::text(text),
            Frame::Part(part) => Message::binary(part),
            Frame::Ping(payload) => Message::Ping(payload.into()),
        });
        self.urgent.drain(..).chain(queued).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::drone::{BackendsPage, ListedBackend, RenewKeysRequest};
    use serde_json::json;

    fn texts(frames: &[Message]) -> Vec<&str> {
        frames.iter().filter(|frame| frame.is_text()).map(|frame| frame.to_text().unwrap()).collect()
    }

    #[test]
    fn a_renewal_passes_a_long_list_and_a_burst_of_acknowledgements() {
        let mut backlog = Backlog::new();
        let listed = |at| ListedBackend { backend: format!("ba-{at}"), token: Some(7), state: None };
        let backends = (0..1024).map(listed).collect();
        backlog.push(MessageFromDrone::Backends(BackendsPage { backends, last: true }));
        for at in 0..1000 {
            backlog.push(MessageFromDrone::AckAction { action_id: format!("ak-{at}") });
        }
        let ahead: usize = backlog.frames(SendQueue::next).iter().map(Message::len).sum();
        assert!((1..6 * 1024).contains(&ahead), "{ahead} bytes");
        backlog.push(MessageFromDrone::RenewKeys(RenewKeysRequest { local_time: 1, keys: Vec::new() }));
        assert_eq!(texts(&backlog.frames(SendQueue::next)), [r#"{"RenewKeys":{"local_time":1,"keys":[]}}"#]);
        assert_eq!(texts(&backlog.frames(SendQueue::next_past_window)).len(), 1000);
    }

    #[test]
    fn newer_figures_replace_older_ones_and_backends_take_turns() {
        let mut backlog = Backlog::new();
        let mut sent = Vec::new();
        for round in 0..4 {
            for id in ["a", "b", "c"] {
                backlog.push(MessageFromDrone::BackendMetrics(json!({"backend_id": id, "mem_used": round})));
            }
            backlog.queue_usage();
            for text in texts(&backlog.frames(SendQueue::next)) {
                let figures = &serde_json::from_str::<Value>(text).unwrap()["BackendMetrics"];
                sent.push(format!("{}{}", figures["backend_id"].as_str().unwrap(), figures["mem_used"]));
            }
        }
        assert_eq!(sent, ["a0", "b1", "c2", "a3"]);
    }
}
