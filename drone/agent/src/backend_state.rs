//! The state machine of one backend. It takes the runtime's observations and decisions to terminate, and
//! returns the states to report and the orders for the guard. Does no IO.
//!
//! Invariants:
//!
//! 1. Reported states only go forward in the order of [`BackendStatus`], each at most once.
//! 2. `terminated` is reported only on [`Observation::Gone`]: nothing of the backend is left.
//! 3. A termination is never cancelled. It can only escalate from soft to hard.

use crate::activity::ScanTarget;
use crate::clock::DroneClock;
use holdfast_api::backend::message;
use holdfast_api::{BackendState, BackendStatus, Deadlines, TerminationKind, TerminationReason};
use holdfast_types::guard::{EndNow, Report, Update};
use std::net::SocketAddr;

/// The exit code of a process that was killed by a signal is this plus the signal's number.
const SIGNAL_CODE: i32 = 128;

/// The message for a backend that was not started because of its deadline or a termination request.
pub(crate) const TOO_LATE: &str =
    "it was not started, because its key was to expire before, or its end was asked for";

/// The desired state of a backend. Each value supersedes the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Desired {
    /// The current deadlines, in drone time.
    pub deadlines: Deadlines,
    /// The termination in progress, if any. It is never cancelled.
    pub end: Option<TerminationKind>,
    /// The drone time at which a soft termination's grace period ends. The hard deadline may come first.
    pub kill_at: i64,
    /// The time that the lease allows for a kill to take effect, counted from the hard deadline.
    pub kill_ms: u64,
    /// The lease's ttl, which bounds how far ahead a deadline can be.
    pub expiry_ms: u64,
    /// The backend has passed its readiness check.
    pub ready: bool,
    /// Counts termination requests, so that a repeat also reaches the guard, which may have missed the first.
    pub deliveries: u64,
}

impl Desired {
    pub fn update(&self, clock: DroneClock) -> Update {
        Update {
            soft_boot_ms: clock.to_boot_ms(self.deadlines.soft_terminate_at),
            hard_boot_ms: clock.to_boot_ms(self.deadlines.hard_terminate_at),
            end: self.end.map(|kind| match kind {
                TerminationKind::Soft => EndNow::Soft { kill_boot_ms: clock.to_boot_ms(self.kill_at) },
                TerminationKind::Hard => EndNow::Hard,
            }),
            expiry_ms: Some(self.expiry_ms),
            kill_ms: Some(self.kill_ms),
            ready: self.ready,
            acknowledge: true,
        }
    }
}

/// An event that a runtime or a probe has observed about a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// The backend's prerequisites are ready, and it is being started.
    Starting,
    /// The backend is running but not ready yet.
    Started,
    Ready,
    /// The backend did not become ready in time. The text describes the failed check.
    StartupTimeout(String),
    /// A warning that the command looks wrong, reported only if the backend fails before it is ready.
    Warning(String),
    /// The backend was not started, because its deadline had passed.
    StartedTooLate,
    /// The backend could not be started, or its guard failed, for this reason.
    Failed(String),
    /// The backend must end for this reason, such as unsavable files. Restarting its key fixes the problem.
    Obsolete(String),
    /// The backend's files are too large. It is killed without a grace period, since it would keep writing.
    OutOfRoom(String),
    /// The guard has begun a soft termination at the soft deadline.
    SoftDeadline,
    /// The guard has begun a soft termination that an earlier drone requested.
    EndAsked,
    /// The guard is killing the backend, at the end of the grace period or at the hard deadline.
    Killing,
    /// The kernel has killed one of the backend's processes at this memory limit, in bytes.
    OutOfMemory(u64),
    /// The backend's main process has exited.
    Exited {
        /// The exit code, or 128 plus the signal's number, as in a shell.
        code: Option<i32>,
        signal: Option<i32>,
    },
    /// The backend is gone, but its exit was not observed: the machine rebooted, or the guard was killed.
    Lost,
    /// Where to poll the backend's connections, if not at its port on this machine.
    ConnectionsAt(ScanTarget),
    /// The guard has, or will start with, this hard deadline, in milliseconds of `CLOCK_BOOTTIME`.
    Holds(i64),
    /// The backend's resource usage, as JSON for the controllers.
    Metrics(serde_json::Value),
    /// All processes that could be found were killed, but unidentifiable ones may be left.
    MayBeLeft,
    /// All the backend's processes are gone.
    Gone,
}

impl From<Left> for Observation {
    fn from(left: Left) -> Self {
        match left {
            Left::Nothing => Self::Gone,
            Left::Unknown => Self::MayBeLeft,
        }
    }
}

/// Whether any of a backend's processes may remain, after all those that could be found were killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Left {
    /// The backend is certainly gone.
    Nothing,
    /// Unidentifiable processes may remain, so the backend's key must be left to expire.
    Unknown,
}

impl Observation {
    /// Converts a guard's report. Ignores `Report::Gone`, which the runtime reports once the guard is done.
    pub fn of(report: &Report) -> Option<Self> {
        match report {
            Report::Contained { .. } | Report::Grouped { .. } | Report::Uncontained { .. } | Report::Gone => {
                None
            }
            Report::Started { .. } => Some(Self::Started),
            Report::NotStarted { late: true, .. } => Some(Self::StartedTooLate),
            Report::NotStarted { late: false, problem } => Some(Self::Failed(problem.clone())),
            Report::OutOfMemory { limit_bytes } => Some(Self::OutOfMemory(*limit_bytes)),
            Report::Holds { hard_boot_ms } => Some(Self::Holds(*hard_boot_ms)),
            Report::Ready => Some(Self::Ready),
            Report::SoftDeadline => Some(Self::SoftDeadline),
            Report::EndAsked => Some(Self::EndAsked),
            Report::Killing => Some(Self::Killing),
            Report::Exited { code, signal } => {
                let code = code.or_else(|| signal.map(|signal| SIGNAL_CODE + signal));
                Some(Self::Exited { code, signal: *signal })
            }
        }
    }
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    pub states: Vec<BackendState>,
    /// The kind of termination that the guard must begin, if any.
    pub end: Option<TerminationKind>,
}

#[derive(Debug, Clone, Copy)]
struct End {
    kind: TerminationKind,
    /// The reason of the first decision to terminate.
    reason: TerminationReason,
}

#[derive(Debug)]
pub struct Lifecycle {
    address: SocketAddr,
    status: BackendStatus,
    /// The last status before termination began.
    status_alive: BackendStatus,
    end: Option<End>,
    exited: bool,
    exit_code: Option<i32>,
    signal: Option<i32>,
    /// Why the backend ended, if that was not a deliberate termination.
    failure: Option<TerminationReason>,
    problem: Option<String>,
    warning: Option<String>,
}

impl Lifecycle {
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            status: BackendStatus::Scheduled,
            status_alive: BackendStatus::Scheduled,
            end: None,
            exited: false,
            exit_code: None,
            signal: None,
            failure: None,
            problem: None,
            warning: None,
        }
    }

    /// Moves the backend to `loading`, once the drone has accepted it.
    pub fn begin(&mut self) -> Changes {
        let mut changes = Changes::default();
        self.advance(BackendState::Loading, &mut changes);
        changes
    }

    pub fn learn(&mut self, observation: Observation) -> Changes {
        let mut changes = Changes::default();
        let address = self.address;
        match observation {
            Observation::Starting => self.advance(BackendState::Starting, &mut changes),
            Observation::Started => self.advance(BackendState::Waiting { address }, &mut changes),
            Observation::Ready if !self.exited => self.advance(BackendState::Ready { address }, &mut changes),
            Observation::Ready => {}
            Observation::StartupTimeout(problem) if !self.exited => {
                self.problem = Some(problem);
                return self.end(TerminationKind::Soft, TerminationReason::StartupTimeout);
            }
            Observation::Obsolete(problem) if !self.exited && self.end.is_none() => {
                self.problem = Some(problem);
                return self.end(TerminationKind::Soft, TerminationReason::InternalError);
            }
            Observation::OutOfRoom(problem) if !self.exited => {
                self.problem = Some(problem);
                return self.end(TerminationKind::Hard, TerminationReason::InternalError);
            }
            Observation::StartupTimeout(_) | Observation::Obsolete(_) | Observation::OutOfRoom(_) => {}
            Observation::Warning(warning) => self.warning = Some(warning),
            Observation::StartedTooLate => self.fail(TerminationReason::KeyExpired, TOO_LATE.to_owned()),
            Observation::Failed(problem) => self.fail(TerminationReason::InternalError, problem),
            Observation::SoftDeadline if !self.exited => {
                return self.end(TerminationKind::Soft, TerminationReason::KeyExpired);
            }
            // An earlier drone process began this end. Unless it stored a reason, assume that a client asked.
            Observation::EndAsked if !self.exited => {
                return self.end(TerminationKind::Soft, TerminationReason::External);
            }
            Observation::SoftDeadline | Observation::EndAsked => {}
            // If the backend exited by itself, killing its leftover processes is not a termination.
            Observation::Killing if self.exited && self.end.is_none() => {}
            Observation::Killing => {
                let reason = self.end.map_or(TerminationReason::KeyExpired, |end| end.reason);
                return self.end(TerminationKind::Hard, reason);
            }
            Observation::OutOfMemory(limit_bytes) => {
                self.problem = Some(format!("it ran out of memory; memory_limit_bytes is {limit_bytes}"));
            }
            Observation::Lost => self.failure = Some(TerminationReason::Lost),
            Observation::Holds(_)
            | Observation::Metrics(_)
            | Observation::ConnectionsAt(_)
            | Observation::MayBeLeft => {}
            Observation::Exited { code, signal } => {
                self.exited = true;
                (self.exit_code, self.signal) = (code, signal);
            }
            Observation::Gone => {
                let terminated = BackendState::Terminated {
                    last_status: self.status_alive,
                    termination: self.end.map(|end| end.kind),
                    reason: self.end.map(|end| end.reason).or(self.failure),
                    exit_code: self.exit_code,
                    signal: self.signal,
                    message: self.explanation().as_deref().map(message),
                };
                self.advance(terminated, &mut changes);
            }
        }
        changes
    }

    /// Returns the failure message. It includes the runtime's warning about a suspicious command if the
    /// backend never became ready, and either timed out or exited abnormally by itself.
    fn explanation(&self) -> Option<String> {
        let warning = self.warning.as_ref().filter(|_| self.status_alive < BackendStatus::Ready);
        match (warning, self.end_reason().or(self.failure), &self.problem) {
            (Some(warning), Some(TerminationReason::StartupTimeout), Some(problem)) => {
                Some(format!("{warning}; {problem}"))
            }
            (Some(warning), None, None) if self.exit_code != Some(0) => Some(warning.clone()),
            _ => self.problem.clone(),
        }
    }

    fn fail(&mut self, reason: TerminationReason, problem: String) {
        self.failure = Some(reason);
        self.problem = Some(problem);
    }

    /// Records why the backend is about to be terminated. Returns false if it is already ending or has ended.
    pub fn blame(&mut self, problem: String) -> bool {
        let is_cause = self.end.is_none() && !self.exited && self.failure.is_none();
        if is_cause {
            self.problem = Some(problem);
        }
        is_cause
    }

    /// Records a decision to terminate the backend, and returns the resulting changes.
    pub fn end(&mut self, kind: TerminationKind, reason: TerminationReason) -> Changes {
        let mut changes = Changes::default();
        if self.is_over() {
            return changes;
        }
        let first = self.end.is_none();
        let last_status = self.status_alive;
        match (self.end, kind) {
            (None, _) => self.end = Some(End { kind, reason }),
            (Some(End { kind: TerminationKind::Soft, reason: first }), TerminationKind::Hard) => {
                self.end = Some(End { kind, reason: first });
            }
            // An equally hard or harder termination is already in progress.
            (Some(_), _) => return changes,
        }
        changes.end = Some(kind);
        match kind {
            TerminationKind::Soft => {
                assert!(first, "only the first end can be soft");
                let state = BackendState::Terminating { last_status, termination: kind, reason };
                self.advance(state, &mut changes);
            }
            TerminationKind::Hard => {
                self.advance(BackendState::HardTerminating { last_status, reason }, &mut changes);
            }
        }
        changes
    }

    pub fn end_kind(&self) -> Option<TerminationKind> {
        self.end.map(|end| end.kind)
    }

    pub fn end_reason(&self) -> Option<TerminationReason> {
        self.end.map(|end| end.reason)
    }

    /// Returns true once `terminated` has been reported.
    pub fn is_over(&self) -> bool {
        self.status == BackendStatus::Terminated
    }

    fn advance(&mut self, state: BackendState, changes: &mut Changes) {
        let status = state.status();
        if status <= self.status {
            return;
        }
        self.status = status;
        if status < BackendStatus::Terminating {
            self.status_alive = status;
        }
        changes.states.push(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use TerminationKind::{Hard, Soft};
    use TerminationReason::{External, InternalError, KeyExpired, StartupTimeout};

    fn address() -> SocketAddr {
        "127.0.0.1:4000".parse().unwrap()
    }

    fn terminated(
        last_status: BackendStatus,
        termination: Option<TerminationKind>,
        reason: Option<TerminationReason>,
        exit_code: Option<i32>,
    ) -> BackendState {
        BackendState::Terminated { last_status, termination, reason, exit_code, signal: None, message: None }
    }

    fn exited(code: i32) -> Observation {
        Observation::Exited { code: Some(code), signal: None }
    }

    fn ready() -> Lifecycle {
        let mut life = Lifecycle::new(address());
        life.begin();
        for observation in [Observation::Starting, Observation::Started, Observation::Ready] {
            life.learn(observation);
        }
        assert_eq!(life.status, BackendStatus::Ready);
        life
    }

    #[test]
    fn a_backend_that_ends_by_itself_goes_through_every_state_once() {
        let mut life = Lifecycle::new(address());
        let mut states = life.begin().states;
        let observations = [
            Observation::Starting,
            Observation::Starting,
            Observation::Started,
            Observation::Ready,
            Observation::Started,
            exited(3),
            Observation::Killing,
            Observation::Gone,
            Observation::Gone,
        ];
        for observation in observations {
            let changes = life.learn(observation);
            assert_eq!(changes.end, None);
            states.extend(changes.states);
        }
        assert_eq!(
            states,
            [
                BackendState::Loading,
                BackendState::Starting,
                BackendState::Waiting { address: address() },
                BackendState::Ready { address: address() },
                terminated(BackendStatus::Ready, None, None, Some(3)),
            ]
        );
        assert!(life.is_over());
    }

    #[test]
    fn soft_then_hard_keeps_the_first_reason_in_the_end() {
        let mut life = ready();
        let soft = life.end(Soft, External);
        assert_eq!(soft.end, Some(Soft));
        let last_status = BackendStatus::Ready;
        assert_eq!(
            soft.states,
            [BackendState::Terminating { last_status, termination: Soft, reason: External }]
        );
        let hard = life.end(Hard, KeyExpired);
        assert_eq!(hard.end, Some(Hard));
        assert_eq!(hard.states, [BackendState::HardTerminating { last_status, reason: KeyExpired }]);
        life.learn(Observation::of(&Report::Exited { code: None, signal: Some(9) }).unwrap());
        assert_eq!(
            life.learn(Observation::Gone).states,
            [BackendState::Terminated {
                last_status,
                termination: Some(Hard),
                reason: Some(External),
                exit_code: Some(137),
                signal: Some(9),
                message: None,
            }]
        );
    }

    #[test]
    fn an_end_is_neither_repeated_nor_taken_back() {
        let mut life = ready();
        life.end(Hard, External);
        assert_eq!(life.end(Soft, KeyExpired), Changes::default());
        assert_eq!(life.end(Hard, KeyExpired), Changes::default());
        assert_eq!(life.learn(Observation::Killing), Changes::default());
        assert_eq!(life.learn(Observation::SoftDeadline), Changes::default());
        life.learn(Observation::Gone);
        assert_eq!(life.end(Hard, External), Changes::default());
    }

    #[test]
    fn a_guard_that_acts_by_itself_is_reported_as_an_expired_key() {
        let mut life = ready();
        let last_status = BackendStatus::Ready;
        assert_eq!(
            life.learn(Observation::SoftDeadline).states,
            [BackendState::Terminating { last_status, termination: Soft, reason: KeyExpired }]
        );
        assert_eq!(
            life.learn(Observation::Killing).states,
            [BackendState::HardTerminating { last_status, reason: KeyExpired }]
        );
    }

    #[test]
    fn ready_after_the_end_began_is_not_reported() {
        let mut life = Lifecycle::new(address());
        life.begin();
        life.learn(Observation::Starting);
        life.learn(Observation::Started);
        life.end(Soft, External);
        assert_eq!(life.learn(Observation::Ready), Changes::default());
    }

    #[test]
    fn a_startup_timeout_ends_it_softly() {
        let mut life = Lifecycle::new(address());
        life.begin();
        life.learn(Observation::Started);
        assert_eq!(life.learn(Observation::StartupTimeout("nothing listens".into())).end, Some(Soft));
        life.learn(exited(0));
        assert_eq!(
            life.learn(Observation::Gone).states,
            [BackendState::Terminated {
                last_status: BackendStatus::Waiting,
                termination: Some(Soft),
                reason: Some(StartupTimeout),
                exit_code: Some(0),
                signal: None,
                message: Some("nothing listens".into()),
            }]
        );
    }

    #[test]
    fn a_warning_explains_only_a_start_that_has_failed() {
        for (observation, expected) in [
            (exited(1), Some("CRLF")),
            (Observation::StartupTimeout("nothing listens".into()), Some("CRLF; nothing listens")),
            (Observation::OutOfRoom("too large".into()), Some("too large")),
            (Observation::Ready, None),
            (Observation::EndAsked, None),
            (exited(0), None),
        ] {
            let mut life = Lifecycle::new(address());
            for earlier in [Observation::Started, observation, Observation::Warning("CRLF".into())] {
                life.learn(earlier);
            }
            let states = life.learn(Observation::Gone).states;
            let [BackendState::Terminated { message, .. }] = states.as_slice() else { panic!("{states:?}") };
            assert_eq!(message.as_deref(), expected);
        }
    }

    #[test]
    fn a_backend_that_was_never_started_says_why() {
        let failed = Observation::Failed("app: No such file or directory".into());
        for (observation, reason, why) in [
            (Observation::StartedTooLate, KeyExpired, TOO_LATE),
            (failed, InternalError, "app: No such file or directory"),
        ] {
            let mut life = Lifecycle::new(address());
            life.begin();
            life.learn(observation);
            assert_eq!(
                life.learn(Observation::Gone).states,
                [BackendState::Terminated {
                    last_status: BackendStatus::Loading,
                    termination: None,
                    reason: Some(reason),
                    exit_code: None,
                    signal: None,
                    message: Some(why.to_owned()),
                }]
            );
        }
    }
}
