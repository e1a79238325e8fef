//! Buffers a backend's output until a save of its files that began afterwards has succeeded.
//!
//! ```text
//!   push ──▶ uncovered ──cover──▶ waits for a save ──▶ saved ──▶ poll_next
//! ```
//!
//! A gate is a FIFO of opaque pieces. Its owner keeps reading from the backend during a save, as long as
//! [`Gate::has_room`], so that a download moves megabytes with each save.

use crate::backend::Backend;
use crate::saves::{NotSaved, Saves, Wait, Writer};
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

/// Bytes that each response may buffer regardless of shared limits, so slow clients cannot block others.
pub(crate) const ASSURED_BYTES: usize = 64 * 1024;
const GATE_BYTES_MAX: usize = 4 << 20;
/// The buffer limit of all gates of one backend. A gate below [`ASSURED_BYTES`] is exempt.
const BACKEND_BYTES_MAX: usize = 16 << 20;
/// The buffer limit of all gates of the proxy. A gate below [`ASSURED_BYTES`] is exempt.
const PROXY_BYTES_MAX: usize = 256 << 20;
/// The approximate memory overhead charged per buffered piece of output, which also bounds their number.
const PIECE_BYTES: usize = 256;
/// An empty gate shrinks to this capacity, so that a quiet connection uses little memory.
const QUIET_PIECES: usize = 8;

pub(crate) struct Gate<T> {
    /// The buffered pieces, oldest first, each with the bytes charged for it.
    pieces: VecDeque<(T, usize)>,
    bytes: usize,
    /// How many of the oldest pieces may be sent, because the file save that they waited for has succeeded.
    saved: usize,
    /// The pending waits for a file save, each with the number of pieces that it will release.
    waits: VecDeque<(Wait, usize)>,
    /// How many of the newest pieces of output are not yet waiting for a save of the backend's files.
    uncovered: usize,
    uncovered_bytes: usize,
    saves: Arc<Saves>,
    writer: Arc<Writer>,
    backend: Arc<Backend>,
}

impl<T> Gate<T> {
    pub(crate) fn new(saves: Arc<Saves>, writer: Arc<Writer>, backend: Arc<Backend>) -> Self {
        Self {
            pieces: VecDeque::new(),
            bytes: 0,
            saved: 0,
            waits: VecDeque::new(),
            uncovered: 0,
            uncovered_bytes: 0,
            saves,
            writer,
            backend,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pieces.is_empty()
    }

    pub(crate) fn uncovered_bytes(&self) -> usize {
        self.uncovered_bytes
    }

    /// Returns whether another piece may be read. If not, retry after [`Self::poll_next`] frees space.
    pub(crate) fn has_room(&self) -> bool {
        self.bytes < ASSURED_BYTES
            || (self.bytes < GATE_BYTES_MAX
                && self.backend.held_bytes.load(Relaxed) < BACKEND_BYTES_MAX
                && self.saves.held_bytes.load(Relaxed) < PROXY_BYTES_MAX)
    }

    pub(crate) fn push(&mut self, piece: T, data_bytes: usize) {
        let bytes = data_bytes + PIECE_BYTES;
        self.pieces.push_back((piece, bytes));
        self.uncovered += 1;
        self.uncovered_bytes += bytes;
        self.bytes += bytes;
        self.backend.held_bytes.fetch_add(bytes, Relaxed);
        self.saves.held_bytes.fetch_add(bytes, Relaxed);
    }

    /// Makes the pieces pushed since the last call wait for the next save of the backend's files.
    pub(crate) fn cover(&mut self) {
        let count = std::mem::take(&mut self.uncovered);
        self.uncovered_bytes = 0;
        match self.waits.back_mut() {
            Some((last, covered)) if self.saves.is_next(last) => *covered += count,
            _ => self.waits.push_back((self.saves.wait(&self.writer), count)),
        }
    }

    /// Polls the oldest pending save. If there is none, returns `Pending` without a waker. An error is final.
    pub(crate) fn poll_save(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), NotSaved>> {
        let Some((wait, covered)) = self.waits.front_mut() else { return Poll::Pending };
        ready!(wait.poll(cx))?;
        self.saved += *covered;
        self.waits.pop_front();
        Poll::Ready(Ok(()))
    }

    /// Returns the oldest piece once its save has succeeded. Registers no waker if no save is awaited.
    pub(crate) fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Result<T, NotSaved>> {
        while self.saved == 0 {
            ready!(self.poll_save(cx))?;
        }
        let Some((piece, bytes)) = self.pieces.pop_front() else { return Poll::Pending };
        self.saved -= 1;
        self.release(bytes);
        if self.pieces.is_empty() {
            self.pieces.shrink_to(QUIET_PIECES);
            self.waits.shrink_to(QUIET_PIECES);
        }
        Poll::Ready(Ok(piece))
    }

    fn release(&mut self, bytes: usize) {
        self.bytes -= bytes;
        self.backend.held_bytes.fetch_sub(bytes, Relaxed);
        self.saves.held_bytes.fetch_sub(bytes, Relaxed);
    }
}

impl<T> Drop for Gate<T> {
    fn drop(&mut self) {
        self.release(self.bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::future::poll_fn;

    fn saves() -> Arc<Saves> {
        Arc::new(Saves::new(30_000, Arc::default()))
    }

    fn backend() -> Arc<Backend> {
        Arc::new(Backend::new("ba-1".into(), "127.0.0.1:1".parse().unwrap()))
    }

    fn gate(saves: &Arc<Saves>, backend: &Arc<Backend>) -> Gate<u8> {
        let writer = Arc::new(Writer { backend: backend.id.clone(), save_token: 7 });
        Gate::new(saves.clone(), writer, backend.clone())
    }

    /// The gate of a client that reads nothing, from a backend that never stops sending.
    fn full(saves: &Arc<Saves>, backend: &Arc<Backend>) -> Gate<u8> {
        let mut gate = gate(saves, backend);
        while gate.has_room() {
            gate.push(0, ASSURED_BYTES - PIECE_BYTES);
        }
        gate
    }

    #[test]
    fn a_thousand_streams_of_one_backend_stay_within_its_bound_and_leave_room_for_others() {
        let saves = saves();
        let busy = backend();
        let gates: Vec<_> = (0..1_000).map(|_| full(&saves, &busy)).collect();
        assert!(gates.iter().all(|gate| (ASSURED_BYTES..=GATE_BYTES_MAX).contains(&gate.bytes)));
        assert!(busy.held_bytes.load(Relaxed) <= BACKEND_BYTES_MAX + gates.len() * ASSURED_BYTES);
        assert_eq!(full(&saves, &backend()).bytes, GATE_BYTES_MAX);
        drop(gates);
        assert_eq!([busy.held_bytes.load(Relaxed), saves.held_bytes.load(Relaxed)], [0, 0]);
    }

    #[test]
    fn a_thousand_backends_stay_within_the_bound_of_the_proxy() {
        let saves = saves();
        let gates: Vec<_> = (0..1_000).map(|_| full(&saves, &backend())).collect();
        assert!(gates.iter().all(|gate| gate.bytes >= ASSURED_BYTES));
        assert!(saves.held_bytes.load(Relaxed) <= PROXY_BYTES_MAX + gates.len() * ASSURED_BYTES);
    }

    #[tokio::test]
    async fn the_pieces_that_arrive_during_a_save_share_the_next_across_gates() {
        let saves = saves();
        let backend = backend();
        let mut gates = [gate(&saves, &backend), gate(&saves, &backend)];
        let mut rounds = Vec::new();
        for (round, pieces) in [(1, 0..1), (2, 1..4)] {
            for piece in pieces.clone() {
                for gate in &mut gates {
                    gate.push(piece, 1);
                    gate.cover();
                }
            }
            assert_eq!(saves.take_requests().len(), usize::from(round == 1));
            rounds.push((round, pieces));
        }
        for (round, pieces) in rounds {
            saves.responded(round, true);
            for gate in &mut gates {
                for piece in pieces.clone() {
                    assert_eq!(poll_fn(|cx| gate.poll_next(cx)).await, Ok(piece));
                }
                tokio::task::yield_now().await;
                assert!(poll_fn(|cx| Poll::Ready(gate.poll_next(cx))).await.is_pending());
            }
            assert_eq!(saves.take_requests().len(), usize::from(round == 1));
        }
        assert_eq!(backend.held_bytes.load(Relaxed), 0);
    }
}
