//! The guard's entry point, and its main loop for a process backend.

use crate::alarm::Alarm;
use crate::clock::{BootTimer, boot_ms};
use crate::commands::{CommandContext, Commands};
use crate::container;
use crate::deadline::SharedDeadline;
use crate::drone_link::{Input, hang_up, report};
use crate::freezer::Freezer;
use crate::job::{GracePeriod, SIGTERM_NOTICE};
use crate::launch::{Launch, check_deadline};
use crate::log::log_line;
use crate::output::{BACKED_UP_POLL_MS, Output};
use crate::pid_namespace::{Container, contain, end_if_alone, kill_all, leave_namespace, term_all};
use crate::precedence;
use crate::processes;
use crate::resource_limits::{ResourceLimits, lift_cpu_limit, remove_groups};
use crate::start_error;
use crate::stop::StopSocket;
use crate::timeline::{Timeline, TimelineStep};
use crate::{Arm, Containment, Job, Method, Report, Streams, network, tracer};
use holdfast_types::lease::KILL_MS_MAX;
use nix::sys::prctl;
use nix::sys::signal::{SigSet, SigmaskHow, Signal, sigprocmask};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use nix::sys::stat::{Mode, fchmod};
use nix::unistd::Pid;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

/// How often a kill is repeated, since a process tree may grow while it is walked.
const KILL_REPEAT_MS: i32 = 20;
/// The most children and tracees to reap before the deadline is checked again.
const REAPS_MAX: usize = 64;
const EXIT_BROKEN: u8 = 70;

const FIRST_OTHER: RawFd = 3;

/// Runs a guard until its backend has ended. See the crate's documentation.
pub fn main(streams: Streams) -> ExitCode {
    match run(streams) {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            log_line(&format!("{e}"));
            ExitCode::from(EXIT_BROKEN)
        }
    }
}

fn run(streams: Streams) -> io::Result<()> {
    if streams == Streams::Logged {
        // SAFETY: no Rust object owns these descriptors yet. They are closed so that the guard holds nothing
        // that it has inherited, such as other backends' pipes.
        unsafe { libc::syscall(libc::SYS_close_range, FIRST_OTHER, u32::MAX, 0u32) };
    }
    let _ = prctl::set_name(c"holdfast-guard");
    // Block all signals, to survive Ctrl-C, hang-ups and a drone's stop. Children unblock them again.
    sigprocmask(SigmaskHow::SIG_SETMASK, Some(&SigSet::all()), None)?;
    // Cache whether priorities may be changed. The check may fork, so do it before creating a PID namespace.
    precedence::is_allowed();
    let mut input = Input::new()?;
    let Some(first) = input.first_line() else { return Ok(()) };
    let mut arm: Arm = serde_json::from_slice(&first).map_err(io::Error::other)?;
    let job = match streams {
        Streams::Logged => None,
        Streams::Passed => {
            Some(arm.job.take().ok_or_else(|| io::Error::other("it was armed without a job"))?)
        }
    };
    if job.is_some() {
        arm.limits = ResourceLimits::for_command();
    }
    arm.update = input.armed(arm.update);
    let backend = std::env::args().nth(2).unwrap_or_default();
    // Open the network namespaces before accepting drones, since a restarted drone gets them from the guard.
    let _port = network::hold(&arm).inspect_err(|e| {
        report(&Report::NotStarted { late: false, problem: format!("its network: {e}") });
        report(&Report::Gone);
    })?;
    input.listen(&backend, &arm);
    let stops = StopSocket::bind(&arm);
    if let Some(target) = arm.container.take() {
        return container::guard(arm, target, &mut input, stops);
    }
    let commands = Commands::bind(&arm);
    let watched = Signal::SIGCHLD | SIGTERM_NOTICE;
    let signals = SignalFd::with_flags(&watched, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let timer = BootTimer::new()?;
    let timeline = Timeline::new(arm.update);
    let deadline = SharedDeadline::new(timeline.hard_at())?;
    let (container, method) = match &job {
        Some(job) => job.contain(&deadline).inspect_err(|e| {
            report(&Report::NotStarted { late: false, problem: format!("it cannot be contained: {e}") });
        })?,
        None => (contain(&deadline, arm.files.is_some() || arm.mount.is_some()), None),
    };
    match &container {
        Container::Namespace(init) => report(&Report::Contained { init_pid: init.as_raw() }),
        Container::Group { group, .. } => report(&Report::Grouped { dir: group.dir().to_owned() }),
        Container::Tree { .. } if method.is_some() => {}
        Container::Tree { problem, .. } => {
            if streams == Streams::Logged {
                log_line(problem);
            }
            report(&Report::Uncontained { problem: problem.clone() });
        }
    }
    // Choose the signal that the guard gets if it misses the deadline. SIGKILL works if the backend dies with
    // the guard. Otherwise it would orphan the backend, so use SIGCONT to resume a stopped guard.
    let is_mere_tree = matches!(container, Container::Tree { .. }) && method.is_none();
    let signal = if is_mere_tree { Signal::SIGCONT } else { Signal::SIGKILL };
    let alarm = Alarm::new(signal).inspect_err(|e| {
        report(&Report::NotStarted { late: false, problem: format!("no timer for its deadline: {e}") });
        report(&Report::Gone);
    })?;
    let guard = Guard {
        arm,
        job,
        method,
        grace: None,
        had_sigterm: false,
        has_more_to_reap: false,
        timeline,
        deadline,
        alarm,
        container,
        backend: None,
        launch: None,
        commands,
        killing: false,
        looks_fail: false,
    };
    guard.guard(&mut input, &signals, &timer, stops)
}

struct Guard {
    arm: Arm,
    job: Option<Job>,
    /// The method that contains the command of `holdfast run`. `None` for a backend, or if no method worked.
    method: Option<Method>,
    /// Set once the job's main process has exited, until its other processes are killed.
    grace: Option<GracePeriod>,
    /// True if the main process died of SIGTERM, or if `holdfast run` received one.
    had_sigterm: bool,
    /// True if reaping stopped at [`REAPS_MAX`] children, so that the next wait must not block.
    has_more_to_reap: bool,
    timeline: Timeline,
    /// The hard deadline, shared with the init or watchdog in case this process is stopped or blocked.
    deadline: SharedDeadline,
    /// A timer that kills this guard, and so the backend, if the guard has not acted soon after the deadline.
    alarm: Alarm,
    container: Container,
    /// The main process, until it is reaped.
    backend: Option<Pid>,
    launch: Option<Arc<Launch>>,
    commands: Option<Commands>,
    killing: bool,
    /// True if the last scan for remaining processes failed and must be retried.
    looks_fail: bool,
}

impl Guard {
    fn guard(
        mut self,
        input: &mut Input,
        signals: &SignalFd,
        timer: &BootTimer,
        stops: Option<StopSocket>,
    ) -> io::Result<()> {
        // Apply any updates that have arrived, since they may forbid the start.
        self.take_updates(input)?;
        let (started, mut output) = match self.arm.log.is_some().then(Output::new).transpose() {
            Ok(made) => {
                let (output, pipe) = made.unzip();
                (self.start(pipe), output)
            }
            Err(e) => (Err(NotStarted::from_io(e)), None),
        };
        // Stop putting children in the backend's PID namespace, since Linux allows no new thread until then.
        // A guard in a user namespace cannot switch back, so it runs without a logging thread.
        if self.method != Some(Method::UserNamespace) {
            leave_namespace(&self.container);
        }
        // Raise the priority only after the fork, so that the backend does not inherit it.
        let advance =
            if self.job.is_some() { precedence::outweigh_command } else { precedence::wake_promptly };
        [Pid::this()].into_iter().chain(self.container.deputy()).for_each(advance);
        holdfast_logging::allow_thread();
        if let (Some(output), Some(log)) = (&output, &self.arm.log) {
            output.write_to(log);
        }
        match started {
            Ok(pid) => {
                self.backend = Some(pid);
                report(&Report::Started { pid: pid.as_raw() });
                stops.into_iter().for_each(|stops| stops.serve(self.freezer(pid)));
            }
            Err(NotStarted { late, problem }) => {
                if let Some(output) = &mut output {
                    log_line(&format!("not started: {problem}"));
                    output.note_failed_start(&problem);
                }
                report(&Report::NotStarted { late, problem });
                self.kill();
            }
        }
        loop {
            // Read the clock first, so that any renewal sent before `now` is applied, even after a pause.
            let now = boot_ms();
            self.take_updates(input)?;
            match self.timeline.due(now) {
                TimelineStep::Wait => {}
                TimelineStep::Term { by_deadline } => {
                    if self.backend.is_some() {
                        report(if by_deadline { &Report::SoftDeadline } else { &Report::EndAsked });
                    }
                    if self.backend.is_some() || self.grace.is_some() {
                        term_all(&self.container, self.backend);
                    }
                }
                TimelineStep::Kill => {
                    // Kill even if the main process is gone, since others may outlive it after SIGTERM.
                    let was_killing = self.killing;
                    self.kill();
                    if !was_killing {
                        report(&Report::Killing);
                    }
                }
            }
            let deputy = self.container.deputy();
            if self.grace.as_mut().is_some_and(|grace| grace.is_over(now, deputy, self.had_sigterm)) {
                self.kill();
            }
            if self.reap() {
                if let Some(output) = output {
                    output.finish();
                }
                if let Some(limits) = &self.arm.limits {
                    remove_groups(&limits.group);
                }
                report(&Report::Gone);
                if self.arm.sandbox.is_some() {
                    hang_up();
                }
                return Ok(());
            }
            if self.killing {
                kill_all(&self.container, self.backend);
            } else if self.backend.is_none() {
                self.looks_fail = end_if_alone(&self.container)
                    .inspect_err(|e| log_line(&format!("cannot scan for leftover processes: {e}")))
                    .is_err();
            }
            self.serve_commands();
            let grace_check = self.grace.as_ref().map(|grace| grace.next_check);
            timer.arm(self.timeline.next_wake().into_iter().chain(grace_check).min())?;
            self.wait(input, signals, timer, output.as_mut())?;
        }
    }

    fn serve_commands(&mut self) {
        let may_start = self.backend.is_some() && !self.killing && self.timeline.may_start(boot_ms());
        let launch = if may_start { self.launch.as_ref() } else { None };
        let surroundings = launch.map(|launch| CommandContext {
            arm: &self.arm,
            launch,
            container: &self.container,
            start_before: self.timeline.start_before(),
        });
        if let Some(commands) = &mut self.commands {
            commands.serve(surroundings.as_ref());
        }
    }

    /// Starts the backend, unless its deadline has passed.
    fn start(&mut self, output: Option<io::PipeWriter>) -> Result<Pid, NotStarted> {
        let late =
            || NotStarted { late: true, problem: "its deadline has passed or its end was asked for".into() };
        if !self.timeline.may_start(boot_ms()) {
            return Err(late());
        }
        if let Some(job) = &self.job {
            let started = job.start(&self.arm, &self.container, self.method, self.timeline.start_before());
            return started.map_err(NotStarted::from_io);
        }
        if let (Containment::Namespace, Container::Tree { problem, .. }) =
            (self.arm.containment, &self.container)
        {
            return Err(NotStarted { late: false, problem: problem.clone() });
        }
        let start_before = self.timeline.start_before();
        let launch = Arc::new(Launch::prepare(&self.arm, &self.container).map_err(NotStarted::from_io)?);
        for (name, value) in launch.default_env() {
            self.arm.env.entry(name).or_insert(value);
        }
        let mut command = self.command(output).map_err(NotStarted::from_io)?;
        self.launch = Some(Arc::clone(&launch));
        let arm = self.arm.clone();
        let entered = Arc::clone(&launch);
        // SAFETY: of the locks that the guard's other threads may hold, the child needs only the
        // allocator's, which the C library takes for a fork.
        unsafe {
            command.pre_exec(move || {
                entered.enter(start_before)?;
                start_error::warn_of_mistake(&arm);
                // Recheck the deadline, since reading the program may have been slow.
                check_deadline(start_before)
            });
        }
        // `spawn` blocks until the exec, which a hung file system may delay forever. Meanwhile the
        // namespace's init or the watchdog enforces the deadline by killing the child, which ends this wait.
        let child = command.spawn().map_err(|e| match e.raw_os_error() {
            Some(libc::ETIME) => late(),
            _ => {
                let problem = start_error::describe_child(&self.arm, &e, move || launch.enter(start_before));
                NotStarted { late: false, problem }
            }
        })?;
        // Dropping `child` is harmless: the main loop reaps it by PID.
        i32::try_from(child.id()).map(Pid::from_raw).map_err(|e| NotStarted::from_io(io::Error::other(e)))
    }

    fn freezer(&self, main: Pid) -> Freezer {
        let cgroup =
            self.arm.limits.as_ref().and_then(|limits| Freezer::cgroup_of(main.as_raw(), &limits.group));
        let deputy = self.container.deputy().map(Pid::as_raw);
        cgroup.unwrap_or(Freezer::Descendants { guard: Pid::this().as_raw(), deputy })
    }

    fn command(&self, output: Option<io::PipeWriter>) -> io::Result<Command> {
        let Some((program, arguments)) = self.arm.command.split_first() else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the command is empty"));
        };
        let mut command = Command::new(program);
        command.args(arguments).env_clear().stdin(Stdio::null()).stdout(Stdio::null());
        if let Some(output) = output {
            if self.arm.user.is_some() {
                // Let the backend's user reopen the pipe as `/dev/stdout`.
                fchmod(&output, Mode::S_IRUSR | Mode::S_IWUSR | Mode::S_IWGRP | Mode::S_IWOTH)?;
            }
            command.stdout(output.try_clone()?).stderr(output);
        }
        command.envs(&self.arm.env);
        Ok(command)
    }

    fn kill(&mut self) {
        self.killing = true;
        kill_all(&self.container, self.backend);
        self.grace = None;
        // Cancel the timer that kills this guard after the deadline, so that it can report the outcome. If it
        // traces the command, keep the timer: no watchdog exists, and `kill_all` may miss a new process.
        if self.method != Some(Method::Ptrace) {
            let _ = self.alarm.set(None);
        }
        if let Some(limits) = self.arm.limits.as_ref().filter(|limits| limits.cpu_percent.is_some()) {
            lift_cpu_limit(&limits.group);
        }
    }

    /// Reaps exited children. Returns true once no child is left.
    fn reap(&mut self) -> bool {
        self.has_more_to_reap = false;
        for _ in 0..REAPS_MAX {
            let (pid, code, signal) = match processes::reap(None) {
                Ok(Some((pid, status))) if status.stopped_signal().is_some() => {
                    tracer::resume(Pid::from_raw(pid), status.into_raw());
                    continue;
                }
                Ok(Some((pid, status))) => (Pid::from_raw(pid), status.code(), status.signal()),
                Ok(None) => return false,
                Err(e) => return e.raw_os_error() == Some(libc::ECHILD),
            };
            let shell_code = code.unwrap_or(128 + signal.unwrap_or(0));
            if let Some(commands) = &mut self.commands {
                commands.take_exit(pid, shell_code);
            }
            let is_init = matches!(self.container, Container::Namespace(init) if init == pid);
            if self.backend == Some(pid) {
                self.backend = None;
                self.had_sigterm |= shell_code == 128 + libc::SIGTERM;
                // Report a kill at the deadline, even if init or the watchdog sent the signal first.
                let at_deadline = boot_ms() >= self.timeline.hard_at();
                if signal == Some(Signal::SIGKILL as i32) && !self.killing && at_deadline {
                    report(&Report::Killing);
                }
                if code != Some(0)
                    && let Some(limits) = &self.arm.limits
                    && let Some(limit_bytes) = limits.memory_bytes
                    && limits.ran_out_of_memory()
                {
                    report(&Report::OutOfMemory { limit_bytes });
                }
                report(&Report::Exited { code, signal });
                // Kill the remaining processes, unless SIGTERM was sent: then they all get the grace period.
                if !self.timeline.is_ending_softly() {
                    match &self.job {
                        Some(job) if !self.killing => self.grace = Some(job.grace_period(pid)),
                        _ => self.kill(),
                    }
                }
            } else if is_init && !self.killing && self.backend.is_some() {
                // Init was killed, so the kernel kills the rest of the namespace.
                log_line("the namespace's init has ended");
                self.killing = true;
            } else if !self.killing
                && matches!(self.container, Container::Group { watchdog, .. } if watchdog == pid)
            {
                // The watchdog has died. Kill the backend, since nothing would if this guard died too.
                self.kill();
            }
        }
        self.has_more_to_reap = true;
        false
    }

    fn wait(
        &mut self,
        input: &Input,
        signals: &SignalFd,
        timer: &BootTimer,
        mut output: Option<&mut Output>,
    ) -> io::Result<()> {
        let timeout_ms = if self.killing || self.looks_fail { KILL_REPEAT_MS } else { -1 };
        let (output_fd, timeout_ms) = match &output {
            Some(output) if output.is_backed_up() => (-1, BACKED_UP_POLL_MS),
            Some(output) => (output.poll_fd(), timeout_ms),
            None => (-1, timeout_ms),
        };
        let timeout_ms = if self.has_more_to_reap { 0 } else { timeout_ms };
        let commands_fd = self.commands.as_ref().map_or(-1, Commands::poll_fd);
        timer.wait(
            [signals.as_raw_fd(), input.poll_fd(), output_fd, commands_fd].map(|fd| (fd, libc::POLLIN)),
            timeout_ms,
        )?;
        // Drain the signals. SIGCHLDs coalesce, so `reap` checks all children anyway.
        while let Some(signal) = signals.read_signal()? {
            self.had_sigterm |= signal.ssi_signo == SIGTERM_NOTICE as u32;
        }
        if let Some(output) = output.as_mut() {
            output.take();
        }
        Ok(())
    }

    fn take_updates(&mut self, input: &mut Input) -> io::Result<()> {
        for update in input.updates() {
            self.timeline.update(update);
        }
        let hard_at = self.timeline.hard_at();
        self.deadline.set(hard_at);
        // Once the hard deadline has passed, don't rearm the kill timer: it could fire before the report.
        if !self.killing && boot_ms() < hard_at {
            let late_ms = self.arm.update.kill_ms.unwrap_or(KILL_MS_MAX) / 2;
            self.alarm.set(Some(hard_at.saturating_add_unsigned(late_ms)))?;
            input.acknowledge(hard_at);
        }
        Ok(())
    }
}

struct NotStarted {
    late: bool,
    problem: String,
}

impl NotStarted {
    fn from_io(e: io::Error) -> Self {
        Self { late: false, problem: e.to_string() }
    }
}
