//! One backend's states as the drone reports them. Pure: observations of the runtime and decisions to end the backend go
//! in, the states to report and what the guard must do come out.
//!
//! Invariants:
//!
//! 1. Reported states only go forward in the order of [`BackendStatus`], each at most once.
//! 2. `terminated` is reported only on [`Observation::Gone`]: nothing of the backend is left.
//! 3. An end that has begun is never taken back; it can only turn from soft to hard.

use crate::activity::ScanTarget;
use crate::clock::DroneClock;
use holdfast_api::backend::message;
use holdfast_api::{BackendState, BackendStatus, Deadlines, TerminationKind, TerminationReason};
use holdfast_types::guard::{EndNow, Report, Update};
use std::net::SocketAddr;

/// The exit code of a process that a signal has ended is the signal's number and this.
const SIGNAL_CODE: i32 = 128;

/// Why a backend was not started whose deadline had passed, or whose end was asked for.
pub(crate) const TOO_LATE: &str =
    "it was not started, because its key was to expire before, or its end was asked for";

/// What the drone wants of a backend by now. Only the latest counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Desired {
    /// The deadlines that stand, in drone time.
    pub deadlines: Deadlines,
    /// An end that has begun. It is not taken back.
    pub end: Option<TerminationKind>,
    /// When the grace of a soft end is over, in drone time; the hard deadline may come before.
    pub kill_at: i64,
    /// Time allowed for a kill to take effect, in milliseconds: the lease's, counted from the hard deadline.
    pub kill_ms: u64,
    /// The lease's expiry, in milliseconds: no deadline lies further ahead.
    pub expiry_ms: u64,
    /// The backend has answered HTTP.
    pub ready: bool,
    /// How often the end was requested. Each request goes to the guard, which may have missed the last.
    pub deliveries: u64,
}

impl Desired {
    /// What the backend's guard has to know of it.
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

/// What a runtime, or the watch over a backend, has found out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Observation {
    /// What it needs is there; it is being started.
    Starting,
    /// The backend runs; it does not answer yet.
    Started,
    /// The backend answers HTTP.
    Ready,
    /// The backend did not get ready in time; with what was looked for.
    StartupTimeout(String),
    /// Its command looks wrong, as this says. That is reported only if it fails before it is ready.
    Warning(String),
    /// The backend was not started, because its time had run out.
    StartedTooLate,
    /// The backend could not be started, or its guard failed; with the reason.
    Failed(String),
    /// The backend must be terminated for this reason, which a new start of its key does not have.
    Obsolete(String),
    /// Its files take too much of the disk, as this says. A grace period would let it write on.
    OutOfRoom(String),
    /// Its guard began a graceful end at the soft deadline by itself.
    SoftDeadline,
    /// Its guard began a graceful end for an earlier drone.
    EndAsked,
    /// Its guard is killing it: grace is over, or the hard deadline has come.
    Killing,
    /// The kernel has killed a process of it for lack of memory; with its limit in bytes.
    OutOfMemory(u64),
    /// Its main process has ended.
    Exited {
        /// 128 + the signal if one ended it, as shells have it.
        code: Option<i32>,
        /// The signal that ended it.
        signal: Option<i32>,
    },
    /// Nothing is left, but the end was not observed: the machine has rebooted, or the guard was killed.
    Lost,
    /// Where its connections are seen, if not at its port on this machine.
    ConnectionsAt(ScanTarget),
    /// Its guard has this hard deadline, in milliseconds of `CLOCK_BOOTTIME`, or will be started with it.
    Holds(i64),
    /// What it uses, in the form that the controllers get.
    Metrics(serde_json::Value),
    /// All processes that could be found were ended, but unidentifiable ones may be left.
    MayBeLeft,
    /// Nothing of it is left.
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

/// What is left of a backend once all that can be found of it was ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Left {
    /// Nothing, for certain.
    Nothing,
    /// Perhaps something that cannot be told from other processes. Its key has to expire.
    Unknown,
}

impl Observation {
    /// Translates a guard's report. A backend counts as gone only once its guard has ended too.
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

/// What follows from an observation or a decision.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// States to report, in order.
    pub states: Vec<BackendState>,
    /// The guard must begin this kind of end.
    pub end: Option<TerminationKind>,
}

#[derive(Debug, Clone, Copy)]
struct End {
    kind: TerminationKind,
    /// Of the first decision to end it.
    reason: TerminationReason,
}

/// The states of one backend, from `scheduled` to `terminated`.
#[derive(Debug)]
pub struct Lifecycle {
    address: SocketAddr,
    /// The latest that was reported.
    status: BackendStatus,
    /// The latest before an end was begun.
    status_alive: BackendStatus,
    end: Option<End>,
    exited: bool,
    exit_code: Option<i32>,
    signal: Option<i32>,
    /// Why it ended, if no one decided to end it.
    failure: Option<TerminationReason>,
    /// What went wrong, for people.
    problem: Option<String>,
    warning: Option<String>,
}

impl Lifecycle {
    /// A backend that was scheduled here, to answer at `address`.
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

    /// The drone has taken it on.
    pub fn begin(&mut self) -> Changes {
        let mut changes = Changes::default();
        self.advance(BackendState::Loading, &mut changes);
        changes
    }

    /// The runtime has found something out.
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
            // If the end was not noted, its reason is no longer known.
            Observation::EndAsked if !self.exited => {
                return self.end(TerminationKind::Soft, TerminationReason::External);
            }
            Observation::SoftDeadline | Observation::EndAsked => {}
            // The guard kills the remains of a backend that has exited without a request from the drone.
            Observation::Killing if self.exited && self.end.is_none() => {}
            Observation::Killing => {
                let reason = self.end.map_or(TerminationReason::KeyExpired, |end| end.reason);
                return self.end(TerminationKind::Hard, reason);
            }
            Observation::OutOfMemory(limit_bytes) => {
                self.problem = Some(format!("it ran out of memory; memory_limit_bytes is {limit_bytes}"));
            }
            Observation::Lost => self.failure = Some(TerminationReason::Lost),
            // No change of state.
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

    /// What went wrong, with the warning about its command if that may be the cause.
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

    /// Records why the backend is about to be ended. False if it is already ending or has exited.
    pub fn blame(&mut self, problem: String) -> bool {
        let is_cause = self.end.is_none() && !self.exited && self.failure.is_none();
        if is_cause {
            self.problem = Some(problem);
        }
        is_cause
    }

    /// Records a decision to end the backend.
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
            // Already being ended as firmly as that.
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

    /// The end that has begun.
    pub fn end_kind(&self) -> Option<TerminationKind> {
        self.end.map(|end| end.kind)
    }

    /// Why the first end was begun.
    pub fn end_reason(&self) -> Option<TerminationReason> {
        self.end.map(|end| end.reason)
    }

    /// Whether `terminated` was reported.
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
