//! Classifies a backend's run by its state history: ready, failed, short-lived, and so on.

use super::limits::CRASH_MS;
use super::records::BackendRecord;
use holdfast_types::{BackendState, BackendStatus, StartCause, TerminationReason};

impl BackendRecord {
    pub fn has_ended(&self) -> bool {
        self.state().status() == BackendStatus::Terminated
    }

    pub fn changed_at_ms(&self) -> u64 {
        self.history.last().map_or(0, |(at_ms, _)| *at_ms)
    }

    pub fn ready_at_ms(&self) -> Option<u64> {
        let ready = self.history.iter().find(|(_, state)| state.status() == BackendStatus::Ready);
        ready.map(|(at_ms, _)| *at_ms)
    }

    /// Returns true if the backend was ever ready, even if a later report overtook the `ready` report.
    pub fn was_ready(&self) -> bool {
        self.history.iter().any(|(_, state)| match state {
            BackendState::Terminating { last_status, .. }
            | BackendState::HardTerminating { last_status, .. }
            | BackendState::Terminated { last_status, .. } => *last_status == BackendStatus::Ready,
            state => state.status() == BackendStatus::Ready,
        })
    }

    pub fn exited_cleanly(&self) -> bool {
        matches!(
            self.state(),
            BackendState::Terminated { termination: None, reason: None, exit_code: Some(0), .. }
        )
    }

    /// Returns true if the backend exited or failed a check, and no operator, limit or lost drone ended it.
    pub fn ended_by_itself(&self) -> bool {
        let is_swept = matches!(self.termination_asked, Some((_, TerminationReason::Swept)));
        match self.state() {
            BackendState::Terminated { reason, .. } => {
                !is_swept && *reason != Some(TerminationReason::Swept) && !self.was_interrupted()
            }
            _ => false,
        }
    }

    pub fn was_stopped_with_its_drone(&self) -> bool {
        self.termination_asked.is_none()
            && matches!(self.state(), BackendState::Terminated { reason: Some(TerminationReason::Swept), .. })
    }

    /// Returns true if the backend was started by an alarm or changed one, and exited with 0, however soon.
    pub fn is_finished_job(&self) -> bool {
        self.exited_cleanly() && (self.was_started_by_alarm() || self.alarm_sequence.is_some())
    }

    pub(crate) fn was_started_by_alarm(&self) -> bool {
        self.start.as_ref().is_some_and(|start| start.cause == StartCause::Alarm)
    }

    /// Returns true if the start succeeded: the backend became ready, or finished an alarm's work first.
    pub fn start_succeeded(&self) -> bool {
        self.was_ready() || self.is_finished_job()
    }

    /// Returns true if the backend exited or failed a check, except for a clean exit after a good start.
    pub fn has_failed(&self) -> bool {
        self.ended_by_itself() && !(self.start_succeeded() && self.exited_cleanly())
    }

    /// Returns true if the backend exited or failed within [`CRASH_MS`]. An exit with 0 does not count if the
    /// backend was started by an alarm or changed one.
    pub fn was_short_lived(&self) -> bool {
        self.ended_by_itself()
            && !self.is_finished_job()
            && self.changed_at_ms().saturating_sub(self.scheduled_at_ms()) < CRASH_MS
    }

    /// Counts the key's consecutive short-lived backends up to this one. A run of [`CRASH_MS`] resets it.
    pub fn crashes(&self, now_ms: u64) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.crashes);
        match self.state().status() {
            BackendStatus::Terminated if self.was_short_lived() => before.saturating_add(1),
            BackendStatus::Terminated => 0,
            _ if now_ms.saturating_sub(self.scheduled_at_ms()) < CRASH_MS => before,
            _ => 0,
        }
    }

    /// Counts the key's consecutive backends, up to this one, that never became ready.
    pub fn never_ready(&self) -> u32 {
        let before = self.start.as_ref().map_or(0, |start| start.never_ready);
        if self.start_succeeded() { 0 } else { before.saturating_add(u32::from(!self.was_start_aborted())) }
    }

    /// Returns true if an operator, a time limit or a drone shutdown ended the backend before it was ready.
    pub fn was_start_aborted(&self) -> bool {
        (self.termination_asked.is_some() || self.was_stopped_with_its_drone()) && !self.was_ready()
    }

    pub fn template_version(&self) -> Option<u64> {
        self.template.as_ref().map(|template| template.version)
    }

    /// Returns true if anyone may rely on the backend's file writes: it was ready, exited with 0, or changed
    /// its alarm. The last two count because a backend that only runs an alarm's job never becomes ready.
    pub(crate) fn may_have_served(&self) -> bool {
        self.was_ready() || self.exited_cleanly() || self.alarm_sequence.is_some()
    }
}
