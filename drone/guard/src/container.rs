//! The guard of a container: starts it, enforces its deadline, and detects when no process is left. The guard
//! never blocks on the engine or the disk, and at a deadline signals the container's processes directly.
//!
//! ```text
//!   drone ──creates──▶ container (with the permit mounted)      guard ◀──pidfd────────── the container's init
//!     └───arms────────▶ guard ──start──▶ engine ──▶ init            ├──SIGTERM, SIGKILL──▶ ▲
//!                                                                   └──fork──▶ watchdog ─────┘ at the deadline, or if the
//!                                                                                            guard dies
//! ```
//!
//! The *permit* is an empty file of the drone that is mounted into the container. The runtime mounts before
//! it runs anything, so a container without its permit cannot start. The guard removes the permit once the
//! container runs or the start is given up, which makes a delayed start harmless. The container joins its
//! cgroup before any mount, so a process scan *after* the removal finds anything that slipped through,
//! without the engine's help. After [`Report::Started`] no start request is in flight, and the drone may
//! replace the mount by another obstacle to a start.
//!
//! Invariants, in addition to the crate's:
//!
//! 1. The container is started at most once, and only before its soft deadline.
//! 2. A container that starts after the guard has given up the start is killed at once.
//! 3. [`Report::Gone`] means that the permit is gone, and that the container's init has ended or is not
//!    visible. If the engine reported it running but no process was ever visible, the engine has removed it.

use crate::clock::{BootTimer, boot_ms};
use crate::commands::Commands;
use crate::container_processes::{self, Init};
use crate::deadline::SharedDeadline;
use crate::drone_link::{Input, report};
use crate::engine::{Answer, Call, Inspected, NOT_FOUND};
use crate::freezer::Freezer;
use crate::hunt::{Hunt, Leftovers};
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

/// The timeout of the request that asks the engine to start the container.
const START_MS_MAX: i64 = 60_000;
/// The timeout of engine requests other than the start. They are retried after it.
const CALL_MS_MAX: i64 = 2_000;
const CALL_INTERVAL_MS: i64 = 100;
/// How long the engine may report a container as running while its init is not visible here.
const UNSEEN_MS_MAX: i64 = 5_000;
/// How long to wait for the engine to report the exit code of a container that was not killed. A busy engine
/// takes seconds to record an exit, and without the code a clean exit counts as a failure.
const EXIT_CODE_MS_MAX: i64 = 10_000;
const EXIT_CODE_KILLED_MS_MAX: i64 = 300;

/// Starts the container of `arm`, and supervises it until no process is left.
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
    // No more forks follow, so the logger may start its thread.
    holdfast_logging::allow_thread();
    let mut commands = Commands::bind(&arm);
    let mut guard = ContainerGuard {
        remains: Leftovers::new(&target.id, Some(target.permit.clone())),
        target,
        timeline,
        deadline,
        latest: arm.update,
        phase: Phase::Over,
        pending: None,
        request_at: i64::MIN,
        killing: false,
        others: PolledHunt::default(),
        term_by_engine: false,
        engine_says_running: false,
        seen: false,
    };
    // Apply any updates that have arrived, since they may forbid the start.
    guard.take_updates(input);
    match &watchdog {
        Ok(_) => guard.start(),
        Err(e) => guard.discard(Cause::Error, &format!("no watchdog for its deadline: {e}")),
    }
    loop {
        // Read the clock before the updates, so that renewals sent while this process was paused still count.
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

/// Scans for the container's processes and kills them: a non-blocking [`Hunt`], driven by the main loop.
#[derive(Default)]
struct PolledHunt {
    hunt: Hunt,
    /// When the next scan is due, in milliseconds of `CLOCK_BOOTTIME`.
    at: i64,
    is_over: bool,
}

impl PolledHunt {
    /// Scans for and kills the container's processes if a scan is due. Returns true once none is left.
    fn look(&mut self, remains: &Leftovers, now: i64) -> bool {
        if now >= self.at {
            let pause = self.hunt.next(remains.look(), log_line);
            self.is_over = pause.is_none();
            self.at = now + pause.map_or(CALL_MS_MAX, |pause| pause.as_millis() as i64);
        }
        self.is_over
    }
}

/// The requests that the guard sends to the container engine after it has started the container.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Request {
    Inspect,
    /// Asks the engine to send SIGTERM. Used if the guard lacks the permission to send it.
    Term,
    /// Asks the engine to send SIGKILL. The engine also thaws a paused container for that.
    Kill,
    ExitCode,
    Remove,
}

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
    Starting {
        call: Call,
        until: i64,
    },
    /// The engine has started the container, and the guard is searching for its init.
    Started {
        since: i64,
        looks: PolledHunt,
    },
    Running(Init),
    /// No process is left, and the guard is waiting for the exit code.
    Ended {
        until: i64,
    },
    /// The container must not run: the start has failed, or is given up.
    Discarding(PolledHunt),
    /// No process is left, and the outcome has been reported.
    Over,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Waited {
    status_code: i32,
}

struct ContainerGuard {
    target: ContainerTarget,
    timeline: Timeline,
    /// The hard deadline and the PID of the container's init, shared with the watchdog process.
    deadline: SharedDeadline,
    remains: Leftovers,
    latest: Update,
    phase: Phase,
    pending: Option<PendingRequest>,
    /// The earliest time for the next request to the engine.
    request_at: i64,
    killing: bool,
    /// Kills the container's other processes while its init is slow to die.
    others: PolledHunt,
    /// True if SIGTERM is due, and this process lacks the permission to send it.
    term_by_engine: bool,
    engine_says_running: bool,
    /// True once the guard has seen the container's processes. Until then, an empty scan proves no exit.
    seen: bool,
}

impl ContainerGuard {
    fn start(&mut self) {
        let now = boot_ms();
        if !self.timeline.may_start(now) {
            return self.discard(Cause::Late, "its deadline has passed or its end was asked for");
        }
        // If the deadline passes while this request is in flight, `go_on` discards the container.
        match Call::begin(&self.target.engine, "POST", &self.path("/start")) {
            Ok(call) => self.phase = Phase::Starting { call, until: now + START_MS_MAX },
            Err(e) => self.discard(Cause::Error, &e.to_string()),
        }
    }

    fn path(&self, what: &str) -> String {
        format!("/containers/{}{what}", self.target.id)
    }

    /// Gives up starting the container, and ensures that it does not run even if the engine starts it late.
    fn discard(&mut self, cause: Cause, problem: &str) {
        log_line(&format!("not started: {problem}"));
        report(&Report::NotStarted { late: cause == Cause::Late, problem: problem.to_owned() });
        self.phase = Phase::Discarding(PolledHunt::default());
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
            // Remove the permit, a file that the container mounts, so that it cannot be started again.
            self.remains.remove_permit();
        }
        match &mut self.phase {
            Phase::Starting { until, .. } if now >= *until => {
                self.discard(Cause::Late, "the engine has not answered in time");
                return self.go_on(now);
            }
            Phase::Starting { .. } | Phase::Over => {}
            Phase::Started { looks, .. } => {
                // Find and kill the processes directly, so that the deadline holds even if the engine hangs.
                if self.killing && looks.look(&self.remains, now) {
                    self.seen |= self.remains.were_seen();
                    self.phase = if self.seen || !self.engine_says_running {
                        Phase::Ended { until: now + EXIT_CODE_KILLED_MS_MAX }
                    } else {
                        // The container's processes are invisible here, so only the engine can end it.
                        Phase::Discarding(PolledHunt::default())
                    };
                }
            }
            Phase::Running(init) => {
                if init.has_ended() {
                    // Limit the wait for the exit code by the hard deadline: the drone waits no longer.
                    let left_ms = if self.killing { 0 } else { self.timeline.hard_at().saturating_sub(now) };
                    let wait_ms = left_ms.clamp(EXIT_CODE_KILLED_MS_MAX, EXIT_CODE_MS_MAX);
                    self.phase = Phase::Ended { until: now + wait_ms };
                    self.pending = None;
                    self.request_at = now;
                } else if self.killing {
                    let _ = init.signal(libc::SIGKILL);
                    // Kill the other processes too. The kernel does so only once init gets CPU time.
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
            // The container has only just started and its init is not known yet, so kill it outright.
            Phase::Started { .. } => return self.kill_now(),
            Phase::Running(init) => {
                // Signal every process: a shell as init ignores SIGTERM and does not forward it.
                if let Err(e) = container_processes::term_all_but(init, &self.target.id) {
                    log_line(&format!("cannot scan for the processes to terminate: {e}"));
                }
                // Don't send SIGTERM to `docker-init`, whose child would then get it twice, which makes many
                // programs skip their clean-up. Send signal 0, which only tests the permission to signal.
                let passes_on = processes::has_name(init.pid, c"docker-init").unwrap_or(false);
                if let Err(e) = init.signal(if passes_on { 0 } else { libc::SIGTERM }) {
                    log_line(&format!("cannot signal init, so the engine sends SIGTERM: {e}"));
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
        // Drop any pending engine request, even an earlier kill, so that a new kill can be sent at once.
        self.pending = None;
        self.request_at = i64::MIN;
        if let Phase::Running(init) = &self.phase {
            // Kill directly. If the container is paused or this is not permitted, the engine kills it later.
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

    /// Handles the engine's responses, without blocking.
    fn hear(&mut self) {
        if let Phase::Starting { call, .. } = &mut self.phase {
            match call.advance() {
                Ok(None) => {}
                Ok(Some(response)) => self.on_start_response(&response),
                // The request broke off, so the engine may have started the container, or may still do so.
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

    /// Schedules a retry of a failed engine request. Meanwhile, looks for the container's init directly.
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
        self.phase = Phase::Started { since: now, looks: PolledHunt::default() };
        self.request_at = i64::MIN;
        // Recheck the deadline: the machine or this process may have been paused since the request.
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
            // Ignore the response: the guard sees the effect in the processes.
            Request::Kill => {}
            Request::Remove => {
                if response.is_success() || response.status == NOT_FOUND {
                    self.engine_says_running = false;
                }
            }
            Request::ExitCode => match serde_json::from_slice::<Waited>(&response.body) {
                Ok(waited) if response.is_success() => self.exited(Some(waited.status_code)),
                // The exit code is unknown, perhaps because the container was removed.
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
            // Check the cgroup too, since a restarted engine may have lost track of the container.
            if !container_processes::members(&self.target.id).is_ok_and(|left| left.is_empty()) {
                return self.unseen(since, "the engine says that it has ended, but its cgroup is not empty");
            }
            // The container exited before its init was found.
            report(&Report::Started { pid: 0 });
            return self.exited(Some(inspected.exit_code));
        }
        match Init::open(&self.target.id, inspected.pid) {
            Ok(Some(init)) => self.runs(init),
            Ok(None) => self.unseen(since, &format!("its init, {}, is not seen", inspected.pid)),
            Err(e) => self.unseen(since, &format!("its init, {}, is not seen: {e}", inspected.pid)),
        }
    }

    /// Gives up the start if the container's init is still not visible in `/proc` after `UNSEEN_MS_MAX`. The
    /// guard cannot enforce a deadline on processes that it cannot see.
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
            // Wake up to repeat the kill until it takes effect.
            Phase::Running(_) if self.killing => Some(now + CALL_INTERVAL_MS),
            // Poll until the permit is deleted. The container can start while that mounted file exists.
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

    fn wait(&mut self, input: &mut Input, timer: &BootTimer, commands: Option<&Commands>) -> io::Result<()> {
        let nothing = (-1, 0);
        let starting = if let Phase::Starting { call, .. } = &self.phase { call.interest() } else { nothing };
        let pending = self.pending.as_ref().map_or(nothing, |pending| pending.call.interest());
        let init = if let Phase::Running(init) = &self.phase { init.handle.as_raw_fd() } else { -1 };
        let commands = commands.map_or(nothing, |commands| (commands.poll_fd(), libc::POLLIN));
        timer
            .wait([(input.poll_fd(), libc::POLLIN), (init, libc::POLLIN), starting, pending, commands], -1)?;
        // Check the deadline first, so that a late response to the start is ignored.
        self.hold_deadline(input);
        self.hear();
        Ok(())
    }

    /// Applies the drone's updates, and gives up starting the container if the deadline for that has passed.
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
