//! The guard of a container: it starts the container, holds the deadline, and knows when nothing of it is left. It never
//! waits for the engine or the disk: it does other things while requests are in flight, and what has to be done at a deadline
//! is done to the container's processes themselves.
//!
//! ```text
//!   drone ──creates──▶ container (with the permit mounted)      guard ◀──pidfd────────── the container's init
//!     └───arms────────▶ guard ──start──▶ engine ──▶ init            ├──SIGTERM, SIGKILL──▶ ▲
//!                                                                   └──fork──▶ watchdog ─────┘ at the deadline, or if the
//!                                                                                            guard dies
//! ```
//!
//! The *permit* is an empty file of the drone that is mounted into the container. A container whose permit is gone cannot
//! be started, by anybody: the runtime mounts before it runs anything. The guard removes it as soon as it knows that the
//! container runs, and when it gives up a start. So a start that an engine delayed, for however long, does nothing; and
//! since the container's control group is joined before anything is mounted, a look at the processes *after* the removal
//! shows whatever has slipped through. Whether anything is left is thus known without the engine. After [`Report::Started`]
//! the drone may replace the mount by another obstacle to a start, because no request of the guard is in flight any more.
//!
//! Invariants, beside those of the module above:
//!
//! 1. The container is started at most once, and only before its soft deadline.
//! 2. What turns out to run after the guard has given up its start is killed at once.
//! 3. [`Report::Gone`] says that the permit is gone, and that the container's init has ended or none is seen; and if the
//!    engine has said that it runs and nothing of it was ever seen here, that the engine has removed it.

use crate::clock::{BootTimer, boot_ms};
use crate::commands::Commands;
use crate::container_processes::{self, Init};
use crate::deadline::SharedDeadline;
use crate::drone_link::{Input, report};
use crate::engine::{Answer, Call, NOT_FOUND};
use crate::freezer::Freezer;
use crate::hunt::{Hunt, Remains};
use crate::log::log_line;
use crate::precedence;
use crate::processes;
use crate::stop::StopSocket;
use crate::timeline::{Timeline, TimelineStep};
use crate::watchdog::{self, WATCHDOG_NAME};
use crate::{Arm, ContainerTarget, EndNow, Report, Update};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use serde::Deserialize;
use std::io;
use std::os::fd::AsRawFd;

/// A start that the engine has not answered for so long is given up, in milliseconds.
const START_MS_MAX: i64 = 60_000;
/// Timeout for any other request to the engine, after which it is retried.
const CALL_MS_MAX: i64 = 2_000;
/// Time between two requests to the engine, in milliseconds.
const CALL_INTERVAL_MS: i64 = 100;
/// How long the engine may say that a container runs whose init is not seen here, in milliseconds.
const UNSEEN_MS_MAX: i64 = 5_000;
/// How long the engine is given to tell the exit code of a container that has ended, in milliseconds: by itself, and when
/// it was killed. A busy engine takes seconds to record an exit, and without the code a clean exit counts as a failure.
const EXIT_CODE_MS_MAX: i64 = 10_000;
const EXIT_CODE_KILLED_MS_MAX: i64 = 300;

/// Guards the container of `arm` to its end.
pub(super) fn guard(
    arm: Arm,
    target: ContainerTarget,
    input: &mut Input,
    mut stops: Option<StopSocket>,
) -> io::Result<()> {
    let timer = BootTimer::new()?;
    let timeline = Timeline::new(arm.update);
    let deadline = SharedDeadline::new(timeline.hard_at())?;
    precedence::wake_promptly(Pid::this());
    let watchdog = watchdog::start(WATCHDOG_NAME, &deadline, || watchdog::end_container(&target, &deadline));
    // Everything is forked.
    holdfast_logging::allow_thread();
    let mut commands = Commands::bind(&arm);
    let mut guard = ContainerGuard {
        remains: Remains::new(&target.id, Some(target.permit.clone())),
        target,
        timeline,
        deadline,
        latest: arm.update,
        phase: Phase::Over,
        pending: None,
        request_at: i64::MIN,
        killing: false,
        others: Looks::default(),
        term_by_engine: false,
        engine_says_running: false,
        seen: false,
    };
    // What the drone has said in the meantime counts before the start.
    guard.take_updates(input);
    match &watchdog {
        Ok(_) => guard.start(),
        Err(e) => guard.discard(Cause::Error, &format!("no watchdog for its deadline: {e}")),
    }
    loop {
        // The clock first: renewals that came during a pause of this process count.
        let now = boot_ms();
        guard.take_updates(input);
        guard.go_on(now);
        if let Phase::Running(init) = &guard.phase
            && let Some(stops) = stops.take()
        {
            let id = &guard.target.id;
            stops.serve(Freezer::cgroup_of(init.pid, id).unwrap_or_else(|| Freezer::Container(id.clone())));
        }
        if matches!(guard.phase, Phase::Over) && guard.remains.remove_permit() {
            if let Ok(watchdog) = watchdog {
                let _ = kill(watchdog, Signal::SIGKILL);
                let _ = waitpid(watchdog, None);
            }
            report(&Report::Gone);
            return Ok(());
        }
        if let Some(commands) = &mut commands {
            commands.serve(None);
        }
        timer.arm(Some(guard.next_wake(boot_ms())))?;
        guard.wait(input, &timer, commands.as_ref())?;
    }
}

/// A hunt that never waits.
#[derive(Default)]
struct Looks {
    hunt: Hunt,
    /// When the next look is due, in milliseconds of `CLOCK_BOOTTIME`.
    at: i64,
    is_over: bool,
}

impl Looks {
    /// Kills what belongs to the container if a look is due; whether it is sure that nothing does.
    fn look(&mut self, remains: &Remains, now: i64) -> bool {
        if now >= self.at {
            let pause = self.hunt.next(remains.look(), log_line);
            self.is_over = pause.is_none();
            self.at = now + pause.map_or(CALL_MS_MAX, |pause| pause.as_millis() as i64);
        }
        self.is_over
    }
}

/// The requests that follow the start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    /// Reads the container's state.
    Inspect,
    /// SIGTERM, where this process may not send it itself.
    Term,
    /// SIGKILL; the engine also thaws a paused container for it.
    Kill,
    /// The exit code of one that has ended.
    ExitCode,
    /// Removes the container, started or not.
    Remove,
}

/// Why a start is given up.
#[derive(PartialEq)]
enum Cause {
    Late,
    Error,
}

struct PendingRequest {
    request: Request,
    call: Call,
    until: i64,
}

enum Phase {
    /// The engine was asked to start it.
    Starting { call: Call, until: i64 },
    /// The container runs, or has ended already; its init is being looked for.
    Started { since: i64, looks: Looks },
    /// The container runs.
    Running(Init),
    /// Nothing of it is left; the exit code is being asked for.
    Ended { until: i64 },
    /// The container must not run: the start has failed, or is given up.
    Discarding(Looks),
    /// Nothing is left, and all is said.
    Over,
}

#[derive(Deserialize)]
struct Inspected {
    #[serde(rename = "State")]
    state: State,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct State {
    running: bool,
    pid: i32,
    exit_code: i32,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Waited {
    status_code: i32,
}

struct ContainerGuard {
    target: ContainerTarget,
    timeline: Timeline,
    /// The timeline's hard deadline and the container's init, for the watchdog.
    deadline: SharedDeadline,
    remains: Remains,
    latest: Update,
    phase: Phase,
    pending: Option<PendingRequest>,
    /// When the engine may be asked next.
    request_at: i64,
    killing: bool,
    /// Kills the other processes of an init that is slow to die.
    others: Looks,
    /// SIGTERM is due, and this process may not send it.
    term_by_engine: bool,
    /// The engine has said that the container runs, and not yet that it is removed.
    engine_says_running: bool,
    /// Processes of the container were seen here, so that a look that sees none means something.
    seen: bool,
}

impl ContainerGuard {
    fn start(&mut self) {
        let now = boot_ms();
        if !self.timeline.may_start(now) {
            return self.discard(Cause::Late, "its deadline has passed or its end was asked for");
        }
        // This was the last look at the clock. What the engine makes of the request is seen to by `go_on`.
        match Call::begin(&self.target.engine, "POST", &self.path("/start")) {
            Ok(call) => self.phase = Phase::Starting { call, until: now + START_MS_MAX },
            Err(e) => self.discard(Cause::Error, &e.to_string()),
        }
    }

    fn path(&self, what: &str) -> String {
        format!("/containers/{}{what}", self.target.id)
    }

    /// Makes sure that the container does not run, whatever the engine still does.
    fn discard(&mut self, cause: Cause, problem: &str) {
        log_line(&format!("not started: {problem}"));
        report(&Report::NotStarted { late: cause == Cause::Late, problem: problem.to_owned() });
        self.phase = Phase::Discarding(Looks::default());
        self.pending = None;
        self.request_at = i64::MIN;
    }

    fn go_on(&mut self, now: i64) {
        match self.timeline.due(now) {
            TimelineStep::Wait => {}
            TimelineStep::Term { by_deadline } => self.term(by_deadline),
            TimelineStep::Kill => self.kill(),
        }
        if !matches!(self.phase, Phase::Starting { .. }) {
            // From then on no one can start it.
            self.remains.remove_permit();
        }
        match &mut self.phase {
            Phase::Starting { until, .. } if now >= *until => {
                self.discard(Cause::Late, "the engine has not answered in time");
                return self.go_on(now);
            }
            Phase::Starting { .. } | Phase::Over => {}
            Phase::Started { looks, .. } => {
                // It must end at the deadline although the engine says nothing.
                if self.killing && looks.look(&self.remains, now) {
                    self.seen |= self.remains.were_seen();
                    self.phase = if self.seen || !self.engine_says_running {
                        Phase::Ended { until: now + EXIT_CODE_KILLED_MS_MAX }
                    } else {
                        // It runs where it is not seen: the engine alone can end it.
                        Phase::Discarding(Looks::default())
                    };
                }
            }
            Phase::Running(init) => {
                if init.has_ended() {
                    // The drone waits only until the last acknowledged deadline, and no more will follow.
                    let left_ms = if self.killing { 0 } else { self.timeline.hard_at().saturating_sub(now) };
                    let wait_ms = left_ms.clamp(EXIT_CODE_KILLED_MS_MAX, EXIT_CODE_MS_MAX);
                    self.phase = Phase::Ended { until: now + wait_ms };
                    self.pending = None;
                    self.request_at = now;
                } else if self.killing {
                    let _ = init.signal(libc::SIGKILL);
                    // The kernel kills the others only once init has run, which competes with them for CPU.
                    self.others.look(&self.remains, now);
                }
            }
            Phase::Ended { until } => {
                if now >= *until {
                    self.exited(None);
                }
            }
            Phase::Discarding(looks) => {
                let is_empty = looks.look(&self.remains, now);
                self.seen |= self.remains.were_seen();
                if is_empty && (self.seen || !self.engine_says_running) {
                    self.phase = Phase::Over;
                }
            }
        }
        if self.pending.as_ref().is_some_and(|pending| now >= pending.until) {
            self.on_request_failure("the engine does not answer");
        }
        if self.pending.is_none()
            && now >= self.request_at
            && let Some(request) = self.next_request()
        {
            self.request(request, now);
        }
    }

    fn term(&mut self, by_deadline: bool) {
        match &self.phase {
            Phase::Starting { .. } => {
                return self
                    .discard(Cause::Late, "its deadline or its end came before the engine had started it");
            }
            // Not known yet whom to send it to: it has only just begun.
            Phase::Started { .. } => return self.kill_now(),
            Phase::Running(init) => {
                // A shell as first process ignores SIGTERM and passes nothing on.
                if let Err(e) = container_processes::term_all_but(init, &self.target.id) {
                    log_line(&format!("cannot look for all processes that are to end: {e}"));
                }
                // The engine's init would pass on a second SIGTERM, which makes many programs skip their
                // clean-up. Signal 0 only checks that this process was allowed to send the first.
                let passes_on = processes::has_name(init.pid, c"docker-init").unwrap_or(false);
                if let Err(e) = init.signal(if passes_on { 0 } else { libc::SIGTERM }) {
                    log_line(&format!("SIGTERM is left to the engine: {e}"));
                    self.term_by_engine = true;
                    self.request_at = i64::MIN;
                }
            }
            Phase::Ended { .. } | Phase::Discarding(_) | Phase::Over => return,
        }
        report(if by_deadline { &Report::SoftDeadline } else { &Report::EndAsked });
    }

    fn kill(&mut self) {
        match self.phase {
            Phase::Starting { .. } => {
                self.discard(Cause::Late, "its deadline or its end came before the engine had started it");
            }
            Phase::Started { .. } | Phase::Running(_) => self.kill_now(),
            Phase::Ended { until } => {
                self.phase = Phase::Ended { until: until.min(boot_ms() + EXIT_CODE_KILLED_MS_MAX) };
            }
            Phase::Discarding(_) | Phase::Over => {}
        }
    }

    fn kill_now(&mut self) {
        // Drop the pending request to the engine, even if it is a kill.
        self.pending = None;
        self.request_at = i64::MIN;
        if let Phase::Running(init) = &self.phase {
            // Kill directly. The engine handles a container that is paused, or that we may not signal.
            let _ = init.signal(libc::SIGKILL);
        }
        if !std::mem::replace(&mut self.killing, true) {
            self.others.at = boot_ms() + CALL_INTERVAL_MS;
            report(&Report::Killing);
        }
    }

    fn next_request(&self) -> Option<Request> {
        match &self.phase {
            Phase::Starting { .. } | Phase::Over => None,
            Phase::Started { .. } | Phase::Running(_) if self.killing => Some(Request::Kill),
            Phase::Started { .. } => Some(Request::Inspect),
            Phase::Running(_) => self.term_by_engine.then_some(Request::Term),
            Phase::Ended { .. } => Some(Request::ExitCode),
            Phase::Discarding(_) => Some(Request::Remove),
        }
    }

    fn request(&mut self, request: Request, now: i64) {
        let (method, what) = match request {
            Request::Inspect => ("GET", "/json"),
            Request::Term => ("POST", "/kill?signal=SIGTERM"),
            Request::Kill => ("POST", "/kill"),
            Request::ExitCode => ("POST", "/wait?condition=not-running"),
            Request::Remove => ("DELETE", "?force=true&v=true"),
        };
        let until = now + if request == Request::ExitCode { EXIT_CODE_MS_MAX } else { CALL_MS_MAX };
        match Call::begin(&self.target.engine, method, &self.path(what)) {
            Ok(call) => self.pending = Some(PendingRequest { request, call, until }),
            Err(e) => self.on_request_failure(&e.to_string()),
        }
    }

    /// Reads what the engine has answered, without waiting.
    fn hear(&mut self) {
        if let Phase::Starting { call, .. } = &mut self.phase {
            match call.advance() {
                Ok(None) => {}
                Ok(Some(response)) => self.on_start_response(&response),
                // It may still be started, or have been.
                Err(e) => self.discard(Cause::Error, &e.to_string()),
            }
        }
        let Some(pending) = &mut self.pending else { return };
        let request = pending.request;
        match pending.call.advance() {
            Ok(None) => {}
            Ok(Some(response)) => {
                self.pending = None;
                self.request_at = boot_ms() + CALL_INTERVAL_MS;
                self.on_response(request, &response);
            }
            Err(e) => self.on_request_failure(&e.to_string()),
        }
    }

    /// Schedules a retry. The container's init can also be found without the engine.
    fn on_request_failure(&mut self, problem: &str) {
        log_line(problem);
        self.pending = None;
        self.request_at = boot_ms() + CALL_INTERVAL_MS;
        if matches!(self.phase, Phase::Started { .. }) && !self.killing {
            match Init::find(&self.target.id) {
                Ok(Some(init)) => self.runs(init),
                Ok(None) => {}
                Err(e) => log_line(&format!("cannot look for the container's init: {e}")),
            }
        }
    }

    fn runs(&mut self, init: Init) {
        self.deadline.set_container_init(init.pid);
        report(&Report::Started { pid: init.pid });
        self.seen = true;
        self.phase = Phase::Running(init);
    }

    fn on_start_response(&mut self, response: &Answer) {
        if !response.is_success() {
            return self.discard(Cause::Error, &response.message());
        }
        let now = boot_ms();
        self.engine_says_running = true;
        self.phase = Phase::Started { since: now, looks: Looks::default() };
        self.request_at = i64::MIN;
        // The machine may have slept, or this process been stopped, since the request.
        if !self.timeline.may_start(now) {
            self.timeline.update(Update { end: Some(EndNow::Hard), ..self.latest });
            self.timeline.due(now);
            self.kill_now();
        }
    }

    fn on_response(&mut self, request: Request, response: &Answer) {
        match request {
            Request::Inspect => self.inspected(response),
            Request::Term => self.term_by_engine = false,
            // Its effect shows in the processes.
            Request::Kill => {}
            Request::Remove => {
                if response.is_success() || response.status == NOT_FOUND {
                    self.engine_says_running = false;
                }
            }
            Request::ExitCode => match serde_json::from_slice::<Waited>(&response.body) {
                Ok(waited) if response.is_success() => self.exited(Some(waited.status_code)),
                // It may have been removed.
                _ => self.exited(None),
            },
        }
    }

    fn inspected(&mut self, response: &Answer) {
        let Phase::Started { since, .. } = self.phase else { return };
        let inspected = match serde_json::from_slice::<Inspected>(&response.body) {
            Ok(inspected) if response.is_success() => inspected.state,
            _ => return self.unseen(since, &format!("the engine says: {}", response.message())),
        };
        self.engine_says_running = inspected.running;
        if !inspected.running {
            // An engine that was restarted may have lost track of it.
            if !container_processes::members(&self.target.id).is_ok_and(|left| left.is_empty()) {
                return self.unseen(since, "the engine says that it has ended, but its cgroup is not empty");
            }
            // It was short.
            report(&Report::Started { pid: 0 });
            return self.exited(Some(inspected.exit_code));
        }
        match Init::open(&self.target.id, inspected.pid) {
            Ok(Some(init)) => self.runs(init),
            Ok(None) => self.unseen(since, &format!("its init, {}, is not seen", inspected.pid)),
            Err(e) => self.unseen(since, &format!("its init, {}, is not seen: {e}", inspected.pid)),
        }
    }

    /// A container that cannot be watched must not run.
    fn unseen(&mut self, since: i64, problem: &str) {
        if boot_ms() - since >= UNSEEN_MS_MAX {
            self.discard(
                Cause::Error,
                &format!("{problem}; a drone needs to be in the PID namespace of its container engine"),
            );
        }
    }

    fn exited(&mut self, code: Option<i32>) {
        report(&Report::Exited { code, signal: None });
        self.pending = None;
        self.phase = Phase::Over;
    }

    fn next_wake(&self, now: i64) -> i64 {
        let phase = match &self.phase {
            Phase::Starting { until, .. } | Phase::Ended { until } => Some(*until),
            Phase::Started { looks, .. } if self.killing => Some(looks.at),
            // The kill is repeated until it has worked.
            Phase::Running(_) if self.killing => Some(now + CALL_INTERVAL_MS),
            // The permit is not gone yet.
            Phase::Over => Some(now + CALL_INTERVAL_MS),
            Phase::Started { .. } | Phase::Running(_) => None,
            Phase::Discarding(looks) => Some(looks.at),
        };
        let request_wake = match &self.pending {
            Some(pending) => Some(pending.until),
            None => self.next_request().map(|_| self.request_at),
        };
        let wakes = [self.timeline.next_wake(), phase, request_wake];
        wakes.into_iter().flatten().min().unwrap_or(i64::MAX)
    }

    /// Waits for the drone, the engine, the end of the container or the timer.
    fn wait(&mut self, input: &mut Input, timer: &BootTimer, commands: Option<&Commands>) -> io::Result<()> {
        let nothing = (-1, 0);
        let starting = if let Phase::Starting { call, .. } = &self.phase { call.interest() } else { nothing };
        let pending = self.pending.as_ref().map_or(nothing, |pending| pending.call.interest());
        let init = if let Phase::Running(init) = &self.phase { init.handle.as_raw_fd() } else { -1 };
        let commands = commands.map_or(nothing, |commands| (commands.poll_fd(), libc::POLLIN));
        timer
            .wait([(input.poll_fd(), libc::POLLIN), (init, libc::POLLIN), starting, pending, commands], -1)?;
        // The clock first: an answer that came too late does not count.
        self.hold_deadline(input);
        self.hear();
        Ok(())
    }

    /// A start that is still in flight when it is no longer allowed is given up before its answer is read.
    fn hold_deadline(&mut self, input: &mut Input) {
        let now = boot_ms();
        self.take_updates(input);
        if matches!(self.phase, Phase::Starting { .. }) && now >= self.timeline.start_before() {
            self.go_on(now);
        }
    }

    fn take_updates(&mut self, input: &mut Input) {
        for update in input.updates() {
            self.latest = update;
            self.timeline.update(update);
        }
        self.deadline.set(self.timeline.hard_at());
        if !self.killing
            && matches!(self.phase, Phase::Starting { .. } | Phase::Started { .. } | Phase::Running(_))
        {
            input.acknowledge(self.timeline.hard_at());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_inspected_container_and_an_exit_code_are_read() {
        let response =
            r#"{"Id":"9e","State":{"Status":"running","Running":true,"Pid":7,"ExitCode":0},"Name":"/x"}"#;
        let state = serde_json::from_str::<Inspected>(response).unwrap().state;
        assert!(state.running && state.pid == 7 && state.exit_code == 0);
        let waited: Waited = serde_json::from_str(r#"{"Error":null,"StatusCode":137}"#).unwrap();
        assert_eq!(waited.status_code, 137);
    }
}
