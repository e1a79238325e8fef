//! Queues and prioritises messages to a drone ([`holdfast_link::flow_control`]).
//!
//! Renewal responses go straight to the socket's [`Outbox`]. Other messages wait for the flow-control window,
//! where small ones overtake spawns.

use crate::websocket::{BUSY_BYTES, BUSY_MESSAGES, End, Outbox};
use axum::extract::ws::Message;
use holdfast_link::flow_control::{Frame, Lane, Outgoing, SendQueue};
use std::time::Instant;
use tokio::sync::mpsc;

/// Total queued bytes at which the session applies backpressure.
const ALL_LANES_BYTES_MAX: usize = 6 * BUSY_BYTES;
/// The drone counts as gone after this many one-second ticks in which it reads none of the queued messages.
const STALLED_TICKS_MAX: u64 = 5;
/// The stall timeout grows by one tick per this many unconfirmed bytes, because a drone cannot answer a ping
/// until it has read the whole message ahead of it.
const BYTES_PER_TICK_MIN: u64 = 2 * 1024;

#[derive(Debug)]
pub struct DroneOutbox {
    socket: Outbox,
    queue: SendQueue,
    /// Whether the drone supports messages split into parts.
    pub has_parts: bool,
    /// Bytes that the drone had confirmed at the last tick.
    confirmed_bytes: u64,
    stalled_ticks: u64,
}

impl DroneOutbox {
    /// Creates an outbox. If messages cannot be split (`has_parts`), large spawns wait for `release_large`.
    pub fn new(out: mpsc::Sender<Message>, has_parts: bool) -> Self {
        let mut queue = SendQueue::new(has_parts);
        queue.hold_large(!has_parts);
        Self { socket: Outbox::new(out), queue, has_parts, confirmed_bytes: 0, stalled_ticks: 0 }
    }

    /// Stops holding back large spawn messages. Call this once the session's first renewals are done.
    pub fn release_large(&mut self) {
        self.queue.hold_large(false);
    }

    /// Adds a message that overtakes all others.
    pub fn push_urgent(&mut self, text: String) -> Result<(), End> {
        self.queue.count_urgent(text.len(), Instant::now());
        self.socket.push(Message::text(text))
    }

    pub fn push(&mut self, message: Outgoing) {
        self.queue.push(message);
    }

    pub fn ping(&mut self) {
        self.queue.ping();
    }

    pub fn pong(&mut self, payload: &[u8]) {
        self.queue.pong(payload, Instant::now());
    }

    pub fn flush(&mut self) -> Result<(), End> {
        let now = Instant::now();
        while let Some(frame) = self.queue.next(now) {
            self.socket.push(match frame {
                Frame::Text(text) => Message::text(text),
                Frame::Part(part) => Message::binary(part),
                Frame::Ping(payload) => Message::Ping(payload.into()),
            })?;
        }
        self.socket.flush()
    }

    /// Waits until the writer can take a queued message. Never resolves if none is queued.
    pub async fn room(&self) -> Result<(), End> {
        if self.socket.is_empty() { std::future::pending().await } else { self.socket.room().await }
    }

    pub fn clear(&mut self) {
        self.socket.clear();
        self.queue = SendQueue::new(self.has_parts);
    }

    /// Returns true if the socket is too backed up even for renewal responses.
    pub fn is_congested(&self) -> bool {
        self.socket.is_busy()
    }

    /// Returns true if an earlier renewal response is still in transit.
    pub fn is_jammed(&self) -> bool {
        self.queue.is_jammed(Instant::now())
    }

    /// Returns true if the session should start no more work, except renewals, until the queues drain.
    pub fn is_busy(&self) -> bool {
        self.is_congested() || self.is_full(Lane::FIRST) || self.queue.waiting_bytes() >= ALL_LANES_BYTES_MAX
    }

    pub fn is_full(&self, lane: Lane) -> bool {
        let (messages, bytes) = self.queue.waiting(lane);
        messages >= BUSY_MESSAGES || bytes >= BUSY_BYTES
    }

    /// Returns the backends whose actions are still in transit.
    pub fn underway(&self) -> impl Iterator<Item = &str> {
        self.queue.underway()
    }

    /// Fails if the drone has stopped reading. Call this once per tick.
    pub fn check_progress(&mut self) -> Result<(), End> {
        let before = std::mem::replace(&mut self.confirmed_bytes, self.queue.confirmed_bytes());
        let is_waiting = !self.socket.is_empty() || self.queue.waiting_bytes() > 0;
        self.stalled_ticks =
            if is_waiting && before == self.confirmed_bytes { self.stalled_ticks + 1 } else { 0 };
        if self.stalled_ticks > STALLED_TICKS_MAX + self.queue.unconfirmed_bytes() / BYTES_PER_TICK_MIN {
            tracing::warn!("closing the session: the drone stopped reading");
            return Err(End::Gone);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spawn(bytes: usize) -> Outgoing {
        Outgoing { bytes: vec![b' '; bytes], lane: Lane::of_size(bytes), ..Outgoing::default() }
    }

    #[test]
    fn many_large_spawns_stop_neither_renewals_nor_small_actions() {
        let (out, _writer) = mpsc::channel(128);
        let mut outbox = DroneOutbox::new(out, true);
        while !outbox.is_full(Lane::of_size(240 * 1024)) {
            outbox.push(spawn(240 * 1024));
        }
        assert!(!outbox.is_busy());
        while !outbox.is_busy() {
            outbox.push(spawn(100));
        }
        outbox.flush().unwrap();
        assert!(!outbox.is_congested());
    }

    #[test]
    fn the_time_to_read_grows_with_the_bytes_that_are_underway() {
        for (has_parts, ticks) in [(true, 7), (false, 125)] {
            let (out, _writer) = mpsc::channel(128);
            let mut outbox = DroneOutbox::new(out, has_parts);
            outbox.release_large();
            assert!((0..1000).all(|_| outbox.check_progress().is_ok()), "nothing waits");
            outbox.push(spawn(240 * 1024));
            outbox.push(spawn(240 * 1024));
            outbox.flush().unwrap();
            assert_eq!((0..1000).take_while(|_| outbox.check_progress().is_ok()).count(), ticks);
        }
    }
}
