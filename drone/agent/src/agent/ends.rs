//! Terminates backends for a controller, an expiring lease, a failed liveness check or the drone's shutdown.
//! A controller's request is made durable before it is acknowledged.

use super::{ACTIONS_PER_BACKEND_MAX, Agent, Effect, End, Phase};
use crate::backend_state::Lifecycle;
use crate::journal::EndNote;
use holdfast_api::{TerminationKind, TerminationReason};
use tracing::{debug, warn};

impl Agent {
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
            // Acknowledge only if the termination is remembered, since a deferred spawn may still arrive.
            if self.admission.remember_early_end(id, reason, self.longest_lease(), now) {
                self.acknowledge(action_id);
            }
            return;
        }
        if kind == TerminationKind::Soft {
            self.begin_drain(id, i64::MAX, now);
        }
        let end = End { kind, reason, kill_at: self.grace_until(id, now) };
        if !self.end(id, end, now) {
            self.resend_termination(id);
        }
        let Some(backend) = self.backends.get_mut(id) else { return };
        let is_durable = backend.noted.durable.is_some_and(|noted| noted >= kind);
        if matches!(backend.phase, Phase::Over) || is_durable {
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

    /// Gracefully terminates a backend that has failed its liveness check. The reported reason is
    /// `InternalError`, since there is no more specific one, and the message is `problem`.
    pub(super) fn not_live(&mut self, id: &str, problem: String, now: i64) {
        let watched = self.backends.get_mut(id).filter(|backend| matches!(backend.phase, Phase::Watched));
        if watched.and_then(|backend| backend.lifecycle.as_mut()).is_some_and(|life| life.blame(problem)) {
            let (kind, reason) = (TerminationKind::Soft, TerminationReason::InternalError);
            let kill_at = self.grace_until(id, now);
            self.end(id, End { kind, reason, kill_at }, now);
            // Store the reason, or after a restart the drone would report that a client asked for the end.
            self.note_end(id, kind, reason, kill_at);
        }
    }

    /// Records a termination on disk. Does nothing while an earlier write runs, or before the backend's
    /// directory is created, or read after a restart: it may already record a harder termination.
    fn note_end(&mut self, id: &str, kind: TerminationKind, reason: TerminationReason, kill_at: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if backend.noted.writing || matches!(backend.phase, Phase::Preparing { .. } | Phase::Unread) {
            return;
        }
        backend.noted.writing = true;
        // Keep the reason of the first termination.
        let reason = backend.lifecycle.as_ref().and_then(Lifecycle::end_reason).unwrap_or(reason);
        let kill_boot_ms = self.clock.to_boot_ms(kill_at);
        let note = EndNote { boot_id: self.boot_id.clone(), kind, reason, kill_boot_ms };
        self.effects.push(Effect::NoteEnd { backend: id.to_owned(), note });
    }

    /// Handles the result of recording a termination. A failed write is retried when the action is resent.
    pub(super) fn end_noted(&mut self, id: &str, kind: Option<TerminationKind>, now: i64) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        backend.noted.writing = false;
        let Some(kind) = kind else {
            warn!(backend = id, "cannot persist the termination: acknowledging it once it is carried out");
            if self.stopping.is_some() {
                // Send SIGTERM now: the termination is not on disk, so a restarted drone would not send it.
                self.finish_drain(id, now);
            }
            return;
        };
        backend.noted.durable = backend.noted.durable.max(Some(kind));
        self.settle_end_acks(id);
    }

    /// Acknowledges the termination requests that are on disk, and persists the most forceful of the rest.
    pub(super) fn settle_end_acks(&mut self, id: &str) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        let (noted, end) = (backend.noted.durable, backend.end);
        let is_covered = |asked| noted.is_some_and(|noted| asked <= noted);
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

    /// Begins or escalates a termination. Returns false if the backend is gone or already ending that way.
    pub(super) fn end(&mut self, id: &str, end: End, now: i64) -> bool {
        let Some(backend) = self.backends.get_mut(id) else { return false };
        if !backend.is_alive() {
            return false;
        }
        let Some(lifecycle) = &mut backend.lifecycle else {
            // Hold the termination request back until the backend's journal has been read or written.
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
            // Store the request until the guard is connected.
            backend.end = Some(end);
        }
        let connecting = matches!(backend.phase, Phase::Connecting);
        self.carry_out(id, changes, end.kill_at, now);
        if begun && connecting {
            self.set_greeting_timeout(id, now);
        }
        begun
    }

    /// Resends a termination that is in progress to the guard, which may have missed it.
    fn resend_termination(&mut self, id: &str) {
        let Some(backend) = self.backends.get_mut(id) else { return };
        if let Some(desired) = &mut backend.desired
            && desired.end.is_some()
        {
            desired.deliveries += 1;
            let desired = *desired;
            self.set_desired(id, desired);
        }
    }

    /// Starts draining all backends at shutdown. Records each termination on disk, so that after a crash the
    /// next drone does not keep backends running that are reported as terminating.
    pub(super) fn drain_all(&mut self, now: i64) {
        let ids: Vec<String> = self.in_use().cloned().collect();
        for id in ids {
            self.begin_drain(&id, i64::MAX, now);
            if self.drains.until(&id).is_some() {
                let kill_at = self.grace_until(&id, now);
                self.note_end(&id, TerminationKind::Soft, TerminationReason::Swept, kill_at);
            }
        }
    }

    /// Terminates all backends. `kill_at` caps their grace periods.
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
