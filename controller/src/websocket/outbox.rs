//! Buffers a socket's outgoing messages, in order, until its writer takes them.
//!
//! ```text
//!   session ──push──▶ [ waiting ] ──flush──▶ (channel) ──▶ writer ═══▶ socket
//! ```
//!
//! One log entry can produce thousands of responses at once, far more than the channel holds. An overflow of
//! the outbox ends the session, which avoids that by starting no work while [`Outbox::is_busy`].

use super::end::End;
use axum::extract::ws::Message;
use std::collections::VecDeque;
use tokio::sync::mpsc;

pub const WAITING_MAX: usize = 24 * 1024;
/// Number of queued messages at which the session applies backpressure.
pub const BUSY_MESSAGES: usize = 1024;
/// Number of queued bytes at which the session applies backpressure.
pub const BUSY_BYTES: usize = 8 * 1024 * 1024;

fn bytes_of(message: &Message) -> usize {
    match message {
        Message::Text(text) => text.len(),
        Message::Binary(bytes) | Message::Ping(bytes) | Message::Pong(bytes) => bytes.len(),
        Message::Close(_) => 0,
    }
}

#[derive(Debug)]
pub struct Outbox {
    out: mpsc::Sender<Message>,
    waiting: VecDeque<Message>,
    waiting_bytes: usize,
}

impl Outbox {
    pub fn new(out: mpsc::Sender<Message>) -> Self {
        Self { out, waiting: VecDeque::new(), waiting_bytes: 0 }
    }

    /// Queues a message. Fails if [`WAITING_MAX`] messages are already queued.
    pub fn push(&mut self, message: Message) -> Result<(), End> {
        if self.waiting.len() >= WAITING_MAX {
            tracing::warn!(waiting = self.waiting.len(), "closing the WebSocket: its send queue is full");
            return Err(End::Gone);
        }
        self.waiting_bytes += bytes_of(&message);
        self.waiting.push_back(message);
        Ok(())
    }

    /// Moves messages to the channel while it has room. Fails if the connection's writer has ended.
    pub fn flush(&mut self) -> Result<(), End> {
        while !self.waiting.is_empty() {
            let permit = match self.out.try_reserve() {
                Ok(permit) => permit,
                Err(mpsc::error::TrySendError::Full(())) => break,
                Err(mpsc::error::TrySendError::Closed(())) => return Err(End::Gone),
            };
            if let Some(message) = self.waiting.pop_front() {
                self.waiting_bytes -= bytes_of(&message);
                permit.send(message);
            }
        }
        Ok(())
    }

    /// Waits until the channel has room. Fails if the connection's writer has ended.
    pub async fn room(&self) -> Result<(), End> {
        self.out.reserve().await.map(drop).map_err(|_| End::Gone)
    }

    pub fn clear(&mut self) {
        self.waiting.clear();
        self.waiting_bytes = 0;
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns true if the session should start no more work until the queue drains.
    pub fn is_busy(&self) -> bool {
        self.waiting.len() >= BUSY_MESSAGES || self.waiting_bytes >= BUSY_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(at: usize) -> Message {
        Message::Text(at.to_string().into())
    }

    #[tokio::test]
    async fn messages_wait_in_order_while_the_drone_takes_them() {
        let (out, mut queue) = mpsc::channel(8);
        let mut outbox = Outbox::new(out);
        for at in 0..WAITING_MAX {
            outbox.push(text(at)).unwrap();
        }
        assert!(outbox.is_busy());
        for at in 0..WAITING_MAX {
            outbox.room().await.unwrap();
            outbox.flush().unwrap();
            assert_eq!(queue.recv().await, Some(text(at)));
        }
        outbox.flush().unwrap();
        assert!(outbox.is_empty() && !outbox.is_busy() && outbox.waiting_bytes == 0);
    }

    #[test]
    fn only_the_bound_or_the_writers_end_ends_a_session() {
        let (out, queue) = mpsc::channel(1);
        let mut outbox = Outbox::new(out);
        for at in 0..WAITING_MAX {
            outbox.push(text(at)).unwrap();
        }
        assert_eq!(outbox.push(text(0)), Err(End::Gone));
        outbox.flush().unwrap();
        outbox.flush().unwrap();
        drop(queue);
        assert_eq!(outbox.flush(), Err(End::Gone));
    }

    #[test]
    fn a_few_large_messages_make_an_outbox_busy() {
        let (out, _queue) = mpsc::channel(1);
        let mut outbox = Outbox::new(out);
        outbox.push(Message::Text("x".repeat(BUSY_BYTES).into())).unwrap();
        assert!(outbox.is_busy());
    }
}
