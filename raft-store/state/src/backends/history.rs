//! What a backend's states say about its program and its drone.

use super::limits::CRASH_MS;
use super::records::BackendRecord;
use holdfast_types::{BackendState, BackendStatus, StartCause, TerminationReason};

impl BackendRecord {
    /// When it became ready.
    pub fn ready_at_ms(&self) -> Option<u64> {
        let ready = self.history.iter().find(|(_, state)| state.status() == BackendStatus::Ready);
        ready.map(|(at_ms, _)| *at_ms)
    }

    /// Whether it was ever ready, also if that report was overtaken by a later one.
    pub fn was_ready(&self) -> bool {
        self.history.iter().any(|(_, state)| match state {
            BackendState::Terminating { last_status, .. }
            | BackendState::HardTerminating { last_status, .. }
            | BackendState::Terminated { last_status, .. } => *last_status == BackendStatus::Ready,
            state => state.status() == BackendStatus::Ready,
        })
    }

    /// Whether it has exited by itself with code 0.
    pub fn exited_cleanly(&self) -> bool {
        matches!(
            self.state(),
            BackendState::Terminated { termination: None, reason: None, exit_code: Some(0), .. }
        )
    }

    /// Whether the backend ended by itself or by a check, not by an operator, a time limit or a lost drone.
    pub fn ended_unasked(&self) -> bool {
        let is_swept = matches!(self.termination_asked, Some((_, TerminationReason::Swept)));
        match self.state() {
            BackendState::Terminated { reason, .. } => {
                !is_swept && *reason != Some(TerminationReason::Swept) && !self.was_interrupted()
            }
            _ => false,
        }
    }

    /// Whether its drone has ended it in order to shut down.
    pub fn was_stopped_with_its_drone(&self) -> bool {
        self.termination_asked.is_none()
            && matches!(self.state(), BackendState::Terminated { reason: Some(TerminationReason::Swept), .. })
    }

    /// Whether it was started by an alarm or has changed one, and has exited with 0. That is a success, however soon it came.
    pub fn is_finished_job(&self) -> bool {
        self.exited_cleanly() && (self.was_started_by_alarm() || self.alarm_sequence.is_some())
    }

    pub(crate) fn was_started_by_alarm(&self) -> bool {
        self.start.as_ref().is_some_and(|start| start.cause == StartCause::Alarm)
    }

    /// Whether its start has worked: it became ready, or has finished its job before that.
    pub fn has_worked(&self) -> bool {
        self.was_ready() || self.is_finished_job()
    }

    /// Whether it has ended unasked, and other than by a clean exit after its start had worked.
    pub fn has_failed(&self) -> bool {
        self.ended_unasked() && !(self.has_worked() && self.exited_cleanly())
    }

    /// Whether it has ended unasked within [`CRASH_MS`], with whatever exit code, and is no finished job.
    pub fn was_short_lived(&self) -> bool {
        let ended_at_ms = self.history.last().map_or(0, |(at_ms, _)| *at_ms);
        self.ended_unasked()
            && !self.is_finished_job()
            && ended_at_ms.saturating_sub(self.scheduled_at_ms()) < CRASH_MS
    }

    /// How many of its key's backends in a row, up to this one, were short-lived. One that has lived for [`CRASH_MS`] ends the row.
    pub fn crashes(&self, now_ms: u64) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.crashes);
        match self.state().status() {
            BackendStatus::Terminated if self.was_short_lived() => before.saturating_add(1),
            BackendStatus::Terminated => 0,
            _ if now_ms.saturating_sub(self.scheduled_at_ms()) < CRASH_MS => before,
            _ => 0,
        }
    }

    /// How many of its key's backends in a row, up to this one, have not become ready.
    pub fn never_ready(&self) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.never_ready);
        if self.has_worked() { 0 } else { before.saturating_add(u32::from(!self.was_cut_short())) }
    }

    /// Whether an operator, a time limit or its drone's shutdown ended it before it was ready. That start might have worked.
    pub fn was_cut_short(&self) -> bool {
        (self.termination_asked.is_some() || self.was_stopped_with_its_drone()) && !self.was_ready()
    }

    /// The version of the template that it was started from.
    pub fn template_version(&self) -> Option<u64> {
        self.template.as_ref().map(|template| template.version)
    }
}

impl BackendRecord {
    /// Whether anyone may rely on the backend's writes. A job never becomes ready, so its exit code or an
    /// alarm shows that it has done work.
    pub(crate) fn may_have_served(&self) -> bool {
        self.was_ready() || self.exited_cleanly() || self.alarm_sequence.is_some()
    }
}
