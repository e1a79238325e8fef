//! The queue of state reports that no controller has acknowledged yet. Does no IO.
//!
//! A state below `ready` is held back for up to [`HOLD_MS`], and the backend's next states join its
//! [`BackendReport`]. So a quick start takes one message and one acknowledgement.
//!
//! Invariants:
//!
//! 1. Reports are sent in the order in which they were made, except that a held one is overtaken by those of other
//!    backends. A new session starts again with the oldest.
//! 2. A report is dropped only once it is acknowledged, or the drone has moved to another cluster.
//! 3. At most [`IN_FLIGHT_MAX`] reports are in flight. The number that waits is bounded by the number of backends: each
//!    makes at most one report for each status.
//! 4. The cost of a call depends on the reports that it sends or drops, not on the queue's length.
//! 5. At most [`REPEATED_MAX`] reports are resent per [`RESEND_MS`]. A session loses no messages, so a late
//!    acknowledgement nearly always means overload, which resending makes worse.

use crate::tables::{Schedule, Table};
use holdfast_api::drone::{BackendEvent, BackendReport, MessageFromDrone};
use holdfast_api::{BackendState, BackendStatus};
use std::collections::BTreeSet;

pub const RESEND_MS: i64 = 2_000;
/// How long states below `ready` are held back, so that they can be batched with later ones.
pub const HOLD_MS: i64 = 50;
/// The number of unacknowledged reports at which the drone defers new spawns: eight for each backend.
pub const WAITING_MAX: usize = 8 * crate::admission::BACKENDS_MAX;
pub const IN_FLIGHT_MAX: usize = 512;
const REPEATED_MAX: usize = 16;

#[derive(Debug, Default)]
pub struct Outbox {
    last_id: i64,
    waiting: Table<i64, BackendReport>,
    /// Reports that are held back for their backends' next states, with the time to send them anyway.
    held: Schedule<i64>,
    /// Reports that are ready but not yet sent in this session.
    unsent: BTreeSet<i64>,
    /// Reports sent in this session, with the time to resend them.
    in_flight: Schedule<i64>,
    by_backend: Table<String, BTreeSet<i64>>,
    /// The remaining budget of resends, and when it is refilled.
    repetitions: Option<(usize, i64)>,
}

impl Outbox {
    /// Queues a backend's state as of `now_ms`. Reports are numbered from 1.
    pub fn push(&mut self, backend_id: &str, state: BackendState, now_ms: i64, token: Option<u64>) {
        let may_wait = state.status() < BackendStatus::Ready;
        if let Some(report) = self.held_id(backend_id).and_then(|event_id| self.waiting.get_mut(&event_id)) {
            report.earlier.push(std::mem::replace(&mut report.event.state, state));
            report.held_ms += now_ms.abs_diff(std::mem::replace(&mut report.event.timestamp, now_ms));
            if !may_wait {
                self.release(backend_id, now_ms);
            }
            return;
        }
        self.last_id += 1;
        let event_id = self.last_id;
        let event =
            BackendEvent { event_id, backend_id: backend_id.to_owned(), state, timestamp: now_ms, token };
        self.waiting.insert(event_id, event.into());
        if may_wait {
            self.held.set(&event_id, Some(now_ms.saturating_add(HOLD_MS)));
        } else {
            self.unsent.insert(event_id);
        }
        self.by_backend.entry(backend_id.to_owned()).or_default().insert(event_id);
    }

    /// Returns the id of the backend's report that is held back for batching, which can only be its newest.
    fn held_id(&self, backend_id: &str) -> Option<i64> {
        self.by_backend.get(backend_id)?.last().copied().filter(|event_id| self.held.contains(event_id))
    }

    /// Stops holding back the backend's report for batching, so that it is sent next.
    pub fn release(&mut self, backend_id: &str, now_ms: i64) {
        if let Some(event_id) = self.held_id(backend_id) {
            self.end_hold(event_id, now_ms);
        }
    }

    fn end_hold(&mut self, event_id: i64, now_ms: i64) {
        self.held.set(&event_id, None);
        self.unsent.insert(event_id);
        if let Some(report) = self.waiting.get_mut(&event_id) {
            report.held_ms += now_ms.abs_diff(report.event.timestamp);
        }
    }

    pub fn acknowledged(&mut self, event_id: i64) -> Option<BackendEvent> {
        let event = self.take(event_id)?;
        self.by_backend.remove_member(&event.backend_id, &event_id);
        Some(event)
    }

    fn take(&mut self, event_id: i64) -> Option<BackendEvent> {
        self.unsent.remove(&event_id);
        self.held.set(&event_id, None);
        self.in_flight.set(&event_id, None);
        self.waiting.remove(&event_id).map(|report| report.event)
    }

    pub fn session_lost(&mut self) {
        self.unsent.extend(self.in_flight.take_all());
    }

    pub fn forget(&mut self, backend_id: &str) {
        for event_id in self.by_backend.remove(backend_id).unwrap_or_default() {
            self.take(event_id);
        }
    }

    /// Returns true if the backend has an unacknowledged report.
    pub fn holds(&self, backend_id: &str) -> bool {
        self.by_backend.contains(backend_id)
    }

    pub fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_MAX
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns the reports that are due, oldest first, and marks them as in flight.
    pub fn flush(&mut self, now_ms: i64) -> Vec<MessageFromDrone> {
        while let Some(event_id) = self.held.pop_due(now_ms) {
            self.end_hold(event_id, now_ms);
        }
        let mut due: BTreeSet<i64> = std::iter::from_fn(|| self.in_flight.pop_due(now_ms)).collect();
        if !due.is_empty() {
            let again_at = now_ms.saturating_add(RESEND_MS);
            let (left, until) =
                self.repetitions.filter(|(_, until)| now_ms < *until).unwrap_or((REPEATED_MAX, again_at));
            while due.len() > left
                && let Some(event_id) = due.pop_last()
            {
                self.in_flight.set(&event_id, Some(again_at));
            }
            self.repetitions = Some((left - due.len(), until));
        }
        while self.in_flight.len() + due.len() < IN_FLIGHT_MAX
            && let Some(event_id) = self.unsent.pop_first()
        {
            due.insert(event_id);
        }
        for event_id in &due {
            self.in_flight.set(event_id, Some(now_ms.saturating_add(RESEND_MS)));
        }
        let mut messages = Vec::with_capacity(due.len());
        for report in due.iter().filter_map(|event_id| self.waiting.get(event_id).cloned()) {
            if report.held_ms > 0 || !report.earlier.is_empty() {
                messages.push(MessageFromDrone::BackendReport(report));
            } else {
                messages.push(MessageFromDrone::BackendEvent(report.event));
            }
        }
        messages
    }

    /// Returns when [`Outbox::flush`] next has a report to send, which may be in the past.
    pub fn next_wake(&self) -> Option<i64> {
        if !self.unsent.is_empty() && self.in_flight.len() < IN_FLIGHT_MAX {
            return Some(i64::MIN);
        }
        self.in_flight.next().into_iter().chain(self.held.next()).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flushed(outbox: &mut Outbox, now: i64) -> Vec<i64> {
        let id = |message| match message {
            MessageFromDrone::BackendEvent(event) => event.event_id,
            other => panic!("{other:?}"),
        };
        outbox.flush(now).into_iter().map(id).collect()
    }

    /// A state that is not held back.
    fn ready() -> BackendState {
        BackendState::Ready { address: ([127, 0, 0, 1], 1).into() }
    }

    fn three() -> Outbox {
        let mut outbox = Outbox::default();
        for backend in ["ba-1", "ba-1", "ba-2"] {
            outbox.push(backend, ready(), 0, Some(7));
        }
        outbox
    }

    #[test]
    fn reports_are_sent_in_order_once_and_again_after_the_time_out() {
        let mut outbox = three();
        assert_eq!(flushed(&mut outbox, 0), [1, 2, 3]);
        assert_eq!(flushed(&mut outbox, RESEND_MS - 1), [0i64; 0]);
        assert_eq!(outbox.next_wake(), Some(RESEND_MS));
        assert_eq!(outbox.acknowledged(2).map(|e| e.event_id), Some(2));
        assert_eq!(outbox.acknowledged(2), None);
        assert_eq!(flushed(&mut outbox, RESEND_MS), [1, 3]);
    }

    #[test]
    fn a_new_session_gets_everything_again() {
        let mut outbox = three();
        flushed(&mut outbox, 0);
        outbox.acknowledged(1);
        outbox.session_lost();
        assert_eq!(flushed(&mut outbox, 1), [2, 3]);
    }

    #[test]
    fn no_more_reports_than_the_window_are_in_flight() {
        let mut outbox = Outbox::default();
        for _ in 0..IN_FLIGHT_MAX + 2 {
            outbox.push("ba", ready(), 0, None);
        }
        assert_eq!(flushed(&mut outbox, 0).len(), IN_FLIGHT_MAX);
        outbox.acknowledged(1);
        assert_eq!(flushed(&mut outbox, 1), [IN_FLIGHT_MAX as i64 + 1]);
    }

    #[test]
    fn few_reports_are_repeated_and_each_gets_its_turn() {
        let mut outbox = Outbox::default();
        for now in 0..100 {
            outbox.push("ba", ready(), now, None);
            flushed(&mut outbox, now);
        }
        let mut repeated = Vec::new();
        for round in 1..=7 {
            let times = round * RESEND_MS..(round + 1) * RESEND_MS;
            let sent: Vec<i64> = times.flat_map(|now| flushed(&mut outbox, now)).collect();
            assert!(sent.len() <= REPEATED_MAX, "{sent:?}");
            repeated
                .extend(sent.iter().filter_map(|id| outbox.acknowledged(*id)).map(|event| event.event_id));
        }
        assert_eq!(repeated, Vec::from_iter(1..=100));
    }

    #[test]
    fn a_forgotten_backend_leaves_the_others() {
        let mut outbox = three();
        outbox.forget("ba-1");
        assert!(!outbox.holds("ba-1") && outbox.holds("ba-2"));
        assert_eq!(flushed(&mut outbox, 0), [3]);
    }
}
