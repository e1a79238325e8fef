//! Ends backends for controllers, the lease, a liveness check or the drone's own stop. A controller's request
//! is durable before it is acknowledged. After the drain, each repetition reaches the guard.

use super::{ACTIONS_PER_BACKEND_MAX, Agent, Effect, End, Phase};
use crate::backend_state::Lifecycle;
use crate::journal::EndNote;
use holdfast_api::{TerminationKind, TerminationReason};
use holdfast_types::planted::{Bug, planted};
use tracing::{debug, warn};

impl Agent {
    /// A controller asks for an end.
    pub(super) fn terminate(
        &mut self,
        action_id: String,
        id: &str,
        kind: TerminationKind,
        reason: TerminationReason,
        now: i64,
    ) {
        if !self.backends.contains(id) {
            debug!(backend = id, "asked to end a backend that is not here");
            // A deferred spawn may come again. If there is no room to remember the end, it is resent too.
            if self.admission.end_first(id, reason, self.longest_lease(), now) {
                self.acknowledge(action_id);
            }
            return;
        }
        if kind == TerminationKind::Soft {
            self.begin_drain(id, i64::MAX, now);
        }
        let end = End { kind, reason, kill_at: self.grace_until(id, now) };
        if !self.end(id, end, now) {
            self.deliver_again(id);
        }
        let Some(backend) = self.backends.get_mut(id) else { return };
        let is_durable = backend.noted.durable.is_some_and(|noted| noted >= kind);
        if matches!(backend.phase, Phase::Over) || is_durable || planted(Bug::TerminateAcknowledgedEarly) {
            self.acknowledge(action_id);
            return;
        }
        if !backend.end_acks.iter().any(|(known, _)| *known == action_id) {
            if backend.end_acks.len() >= ACTIONS_PER_BACKEND_MAX {
                return;
            }
            backend.end_acks.push((action_id, kind));
        }
        self.note_end(id, kind, reason, end.kill_at);
    }

    /// A backend has failed its liveness check: it is terminated with its grace period. Clients know no
    /// [`TerminationReason`] for that, so `problem` becomes the message.
    pub(super) fn not_live(&mut self, id: &str, problem: String, now: i64) {
        let watched = self.backends.get_mut(id).filter(|backend| matches!(backend.phase, Phase::Watched));
        if watched.and_then(|backend| backend.lifecycle.as_mut()).is_some_and(|life| life.blame(problem)) {
            let (kind, reason) = (TerminationKind::Soft, TerminationReason::InternalError);
            let kill_at = self.grace_until(id, now);
            self.end(id, End { kind, reason, kill_at }, now);
            // Without the note, a drone that adopts the backend would attribute the end to a client.
            self.note_end(id, kind, reason, kill_at);
        }
    }

    /// Makes an end durable, unless one is being made durable just now, or there is no directory for it yet. Nor while the
    /// directory is unread: it may hold the note of a harder end.
    fn note_end(&mut self, id: &str, kind: TerminationKind, reason: TerminationReason, kill_at: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if backend.noted.writing || matches!(backend.phase, Phase::Preparing { .. } | Phase::Unread) {
            return;
        }
        backend.noted.writing = true;
        // Why it was ended first is what is reported.
        let reason = backend.lifecycle.as_ref().and_then(Lifecycle::end_reason).unwrap_or(reason);
        let kill_boot_ms = self.clock.to_boot_ms(kill_at);
        let note = EndNote { boot_id: self.boot_id.clone(), kind, reason, kill_boot_ms };
        self.effects.push(Effect::NoteEnd { backend: id.to_owned(), note });
    }

    /// Handles the write of an end note. A failure is retried when the controllers repeat the action.
    pub(super) fn end_noted(&mut self, id: &str, kind: Option<TerminationKind>, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        backend.noted.writing = false;
        let Some(kind) = kind else {
            warn!(backend = id, "its end is not durable, so it is not acknowledged before it is carried out");
            if self.stopping.is_some() {
                // No controller would repeat this end to the next drone, so the guard must know of it.
                self.finish_drain(id, now);
            }
            return;
        };
        backend.noted.durable = backend.noted.durable.max(Some(kind));
        self.settle_end_acks(id);
    }

    /// Acknowledges the ends that are durable, and notes the hardest of the others.
    pub(super) fn settle_end_acks(&mut self, id: &str) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        let (noted, end) = (backend.noted.durable, backend.end);
        let is_covered =
            |asked| noted.is_some_and(|noted| asked <= noted || planted(Bug::SoftNoteCoversHardEnd));
        let asked = std::mem::take(&mut backend.end_acks).into_iter();
        let (durable, rest): (Vec<_>, Vec<_>) = asked.partition(|(_, asked)| is_covered(*asked));
        backend.end_acks = rest;
        let harder = backend.end_acks.iter().map(|(_, asked)| *asked).max();
        for (action_id, _) in durable {
            self.acknowledge(action_id);
        }
        match (harder, end) {
            (Some(TerminationKind::Soft), Some(End { reason, kill_at, .. })) => {
                self.note_end(id, TerminationKind::Soft, reason, kill_at);
            }
            (Some(harder), _) => self.note_end(id, harder, TerminationReason::External, i64::MAX),
            (None, _) => {}
        }
    }

    /// Begins an end, or makes one harder. False if there is nothing to begin.
    pub(super) fn end(&mut self, id: &str, end: End, now: i64) -> bool {
        let Some(backend) = self.backends.get_mut(id) else { return false };
        if !backend.is_alive() {
            return false;
        }
        let Some(lifecycle) = &mut backend.lifecycle else {
            // Carried out once its record is known or durable.
            let before = backend.end;
            backend.end = Some(match before {
                Some(before) if before.kind >= end.kind => before,
                Some(before) => End { reason: before.reason, ..end },
                None => end,
            });
            return true;
        };
        let changes = lifecycle.end(end.kind, end.reason);
        let begun = changes.end.is_some();
        if begun && backend.desired.is_none() {
            // Its guard has still to be told.
            backend.end = Some(end);
        }
        let connecting = matches!(backend.phase, Phase::Connecting);
        self.carry_out(id, changes, end.kill_at, now);
        if begun && connecting {
            self.set_greeting_timeout(id, now);
        }
        begun
    }

    /// An end that has begun is asked for again: the guard may have missed it.
    fn deliver_again(&mut self, id: &str) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if let Some(desired) = &mut backend.desired
            && desired.end.is_some()
        {
            desired.deliveries += 1;
            let desired = *desired;
            self.set_desired(id, desired);
        }
    }

    /// Begins the drains of a drone that stops. Their ends are noted: after a crash, the next drone would
    /// otherwise keep backends running that are reported as terminating.
    pub(super) fn drain_all(&mut self, now: i64) {
        let ids: Vec<String> = self.in_use().cloned().collect();
        for id in ids {
            self.begin_drain(&id, i64::MAX, now);
            if self.drains.until(&id).is_some() {
                self.note_end(
                    &id,
                    TerminationKind::Soft,
                    TerminationReason::Swept,
                    self.grace_until(&id, now),
                );
            }
        }
    }

    /// Ends all backends. `kill_at`: when those are killed that have a longer grace.
    pub(super) fn end_all(
        &mut self,
        kind: TerminationKind,
        reason: TerminationReason,
        kill_at: i64,
        now: i64,
    ) {
        let ids: Vec<String> = self.in_use().cloned().collect();
        for id in ids {
            let kill_at = kill_at.min(self.grace_until(&id, now));
            self.end(&id, End { kind, reason, kill_at }, now);
        }
    }
}
