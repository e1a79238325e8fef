//! Contains a backend and its descendants, in a PID namespace where possible. The namespace's init, or else a
//! watchdog, enforces the hard deadline in case the guard is stopped or blocked.

use crate::alarm::Alarm;
use crate::clock::{BootTimer, boot_ms};
use crate::command_cgroup::ControlGroup;
use crate::deadline::SharedDeadline;
use crate::forked::{detach, exit_now, rehearse};
use crate::hunt::Hunt;
use crate::log::log_line;
use crate::processes::{self, Process};
use crate::watchdog;
use nix::errno::Errno;
use nix::sched::{CloneFlags, setns, unshare};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill, killpg};
use nix::sys::signalfd::{SfdFlags, SignalFd, siginfo};
use nix::unistd::{ForkResult, Pid, fork, getegid, geteuid, pipe, read, write};
use std::ffi::CStr;
use std::hash::{BuildHasher, RandomState};
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::{fs, io};

/// The name of the namespace's init in `/proc`. It must be the same in every release.
pub const INIT_NAME: &CStr = c"holdfast-init";
/// Asks the namespace's init to send SIGTERM to everything in its namespace.
const TERM_ALL: Signal = Signal::SIGPWR;
/// Tells init that the main process has ended, so that init exits once no other process is left.
const END_IF_ALONE: Signal = Signal::SIGUSR1;
/// The range of the random PID at which a backend's PID namespace starts. It is below any usual `pid_max`.
const FIRST_PIDS: Range<i32> = 1_000..30_000;
/// The file with the last PID allocated in the writer's PID namespace.
pub const LAST_PID_FILE: &str = "/proc/sys/kernel/ns_last_pid";

#[derive(Debug)]
pub enum Container {
    /// A PID namespace, with the PID of its init process.
    Namespace(Pid),
    Group {
        group: ControlGroup,
        /// The process that kills the cgroup at the hard deadline, and when the guard dies.
        watchdog: Pid,
    },
    /// No kernel mechanism: the guard finds the processes by walking the tree of its descendants.
    Tree {
        problem: String,
        /// Kills the tree at the hard deadline if the guard does not. `None` if the fork failed.
        watchdog: Option<Pid>,
    },
}

impl Container {
    /// Returns the init or watchdog that enforces the deadline besides the guard.
    pub(crate) fn deputy(&self) -> Option<Pid> {
        match self {
            Self::Namespace(pid) | Self::Group { watchdog: pid, .. } => Some(*pid),
            Self::Tree { watchdog, .. } => *watchdog,
        }
    }
}

/// Creates a PID namespace for later children, whose init dies with this process and at the deadline. Falls
/// back to a plain process tree. This process must have a single thread. It keeps the host's mounts.
///
/// `has_data` means that the backend's files outlive it. Its PIDs then start at a random number, so that a
/// PID file from an earlier run names no live process.
pub fn contain(deadline: &SharedDeadline, has_data: bool) -> Container {
    // Adopt orphans in case there is no namespace. Inside a namespace, its init adopts them.
    if let Err(e) = prctl::set_child_subreaper(true) {
        log_line(&format!("cannot become a subreaper: {e}"));
    }
    if let Err(e) = unshare(CloneFlags::CLONE_NEWPID) {
        return tree(format!("no PID namespace: {}", io::Error::from(e)), deadline);
    }
    let random = RandomState::new().hash_one(()) % u64::from(FIRST_PIDS.end.abs_diff(FIRST_PIDS.start));
    match start_init(deadline, InitFor::Backend, has_data.then_some(FIRST_PIDS.start + random as i32)) {
        Ok(init) => Container::Namespace(init),
        // `unshare` has succeeded, and the kernel cannot fork into a namespace without an init. So despite
        // this fallback, starting the backend will fail.
        Err(e) => tree(format!("no init for the PID namespace: {e}"), deadline),
    }
}

/// Creates a PID namespace without being root, by first entering a user namespace with the same UID and GID.
pub(crate) fn unshare_as_user() -> io::Result<()> {
    // Rehearse in a child: `unshare` cannot be undone, and some systems allow nothing in a user namespace.
    rehearse(enter_user_namespace)?;
    enter_user_namespace()
}

fn enter_user_namespace() -> io::Result<()> {
    let user = geteuid();
    let group = getegid();
    unshare(CloneFlags::CLONE_NEWUSER)?;
    // An unprivileged process must deny `setgroups` before it can write `gid_map`.
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{user} {user} 1"))?;
    fs::write("/proc/self/gid_map", format!("{group} {group} 1"))?;
    Ok(unshare(CloneFlags::CLONE_NEWPID)?)
}

/// Makes this thread's later children start in the backend's PID namespace, if it has one.
pub fn join_namespace(container: &Container) -> io::Result<()> {
    let Container::Namespace(init) = container else { return Ok(()) };
    Ok(setns(fs::File::open(format!("/proc/{init}/ns/pid"))?, CloneFlags::CLONE_NEWPID)?)
}

/// Keeps the guard's later children and threads out of the namespace, once the backend has started.
pub fn leave_namespace(container: &Container) {
    if !matches!(container, Container::Namespace(_)) {
        return;
    }
    let own =
        std::fs::File::open("/proc/self/ns/pid").map_err(|e| Errno::from_raw(e.raw_os_error().unwrap_or(0)));
    if let Err(e) = own.and_then(|own| setns(own, CloneFlags::CLONE_NEWPID)) {
        log_line(&format!("cannot leave the PID namespace: {e}"));
    }
}

pub(crate) fn own_group(deadline: &SharedDeadline) -> io::Result<Container> {
    let group = ControlGroup::make()?;
    let watchdog = group.watch(deadline)?;
    Ok(Container::Group { group, watchdog })
}

pub(crate) fn tree(problem: String, deadline: &SharedDeadline) -> Container {
    let guard = Pid::this();
    // Kill the guard's descendants only while the guard is alive, since afterwards its PID may be reused.
    let look = || Ok(Pid::parent() == guard && kill_descendants(guard, Some(Pid::this()))?);
    let watchdog = watchdog::start(c"holdfast-watch", deadline, || Hunt::run(look))
        .inspect_err(|e| log_line(&format!("no watchdog, so only the guard enforces the deadline: {e}")));
    Container::Tree { problem, watchdog: watchdog.ok() }
}

/// Kills the descendants of `root` other than `except`. Returns true if any was alive.
fn kill_descendants(root: Pid, except: Option<Pid>) -> io::Result<bool> {
    let below = processes::below(root.as_raw())?;
    let is_target = |p: &&Process| !p.zombie && except.is_none_or(|except| except.as_raw() != p.pid);
    let targets: Vec<&Process> = below.iter().filter(is_target).collect();
    for target in &targets {
        let _ = kill(Pid::from_raw(target.pid), Signal::SIGKILL);
    }
    Ok(!targets.is_empty())
}

/// Waits until the shared deadline passes or `is_done` returns true. `is_done` is called once at first, and
/// then with each batch of signals. All signals must be blocked.
fn until_deadline(deadline: &SharedDeadline, mut is_done: impl FnMut(&[siginfo]) -> bool) -> io::Result<()> {
    let awaited = Signal::SIGCHLD | Signal::SIGTERM | TERM_ALL | END_IF_ALONE;
    let signals = SignalFd::with_flags(&awaited, SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC)?;
    let timer = BootTimer::new()?;
    let continued = Alarm::new(Signal::SIGCONT)?;
    let mut received = Vec::new();
    loop {
        if is_done(&received) {
            return Ok(());
        }
        received.clear();
        // Reread the deadline after each wake-up, since it may have been extended.
        let hard_boot_ms = deadline.get();
        continued.set(Some(hard_boot_ms))?;
        if boot_ms() >= hard_boot_ms {
            return Ok(());
        }
        timer.arm(Some(hard_boot_ms))?;
        timer.wait([(signals.as_raw_fd(), libc::POLLIN)], -1)?;
        while let Some(signal) = signals.read_signal()? {
            received.push(signal);
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InitFor {
    Backend,
    Job,
}

/// Forks the namespace's init, and waits until it is set to die with the guard. The next process in the
/// namespace gets the PID `first_pid`, if possible.
pub(crate) fn start_init(
    deadline: &SharedDeadline,
    purpose: InitFor,
    first_pid: Option<i32>,
) -> nix::Result<Pid> {
    let (bound_read, bound_write) = pipe()?;
    // SAFETY: the guard has one thread, so the child is not limited to async-signal-safe calls.
    match unsafe { fork() }? {
        ForkResult::Parent { child } => {
            drop(bound_write);
            match read(&bound_read, &mut [0u8]) {
                Ok(1) => Ok(child),
                Ok(_) => Err(Errno::ECHILD),
                Err(e) => Err(e),
            }
        }
        ForkResult::Child => {
            holdfast_logging::forked();
            drop(bound_read);
            let _ = prctl::set_name(INIT_NAME);
            if prctl::set_pdeathsig(Signal::SIGKILL).is_err() {
                exit_now(1);
            }
            detach();
            if let Some(first) = first_pid {
                let _ = fs::write(LAST_PID_FILE, (first - 1).to_string());
            }
            // This write fails if the guard died before PDEATHSIG was set. (`getppid` is always 0 here.)
            if write(&bound_write, &[1]).is_err() {
                exit_now(1);
            }
            drop(bound_write);
            // Stay until the main process has ended, since init's exit kills everything in the namespace.
            let mut main_has_ended = false;
            let is_done = |signals: &[siginfo]| {
                // Obey only the guard. As a sender outside the namespace, it has the PID 0.
                let is_guards = |signal: &&siginfo| signal.ssi_pid == 0 && signal.ssi_code == libc::SI_USER;
                for signal in signals.iter().filter(is_guards) {
                    // If init gets SIGTERM, it forwards that to a backend's processes. It does not for the
                    // command of `holdfast run`, which gets its own when all processes are sent SIGTERM.
                    let is_stop = signal.ssi_signo == Signal::SIGTERM as u32 && purpose == InitFor::Backend;
                    if is_stop || signal.ssi_signo == TERM_ALL as u32 {
                        let _ = kill(Pid::from_raw(-1), Signal::SIGTERM);
                    } else if signal.ssi_signo == END_IF_ALONE as u32 {
                        main_has_ended = true;
                    }
                }
                while let Ok(Some(_)) = processes::reap(None) {}
                // Exit once no other process is left. The last is init's child, so its SIGCHLD wakes init.
                main_has_ended && kill(Pid::from_raw(-1), None) == Err(Errno::ESRCH)
            };
            match until_deadline(deadline, is_done) {
                Ok(()) => {
                    // Kill the namespace's other processes now. The kernel would do so only once init has had
                    // the CPU time to exit.
                    let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
                    exit_now(0)
                }
                Err(e) => {
                    log_line(&format!("the namespace's init cannot wait: {e}"));
                    exit_now(1);
                }
            }
        }
    }
}

/// Sends SIGTERM once to every process of the backend.
pub fn term_all(container: &Container, backend: Option<Pid>) {
    // Sends SIGTERM to the group that the main process leads, or else (as in `holdfast run`) to it alone.
    let term_main =
        || backend.map(|main| killpg(main, Signal::SIGTERM).or_else(|_| kill(main, Signal::SIGTERM)));
    match container {
        Container::Namespace(init) => {
            let _ = kill(*init, TERM_ALL);
        }
        Container::Group { group, .. } => {
            if let Err(e) = group.term() {
                log_line(&format!("cannot scan the command's processes; sending its group SIGTERM: {e}"));
                let _ = term_main();
            }
        }
        Container::Tree { watchdog, .. } => {
            if let Err(e) = term_descendants(*watchdog) {
                log_line(&format!("cannot scan the backend's processes; sending its group SIGTERM: {e}"));
                let _ = term_main();
            }
        }
    }
}

fn term_descendants(watchdog: Option<Pid>) -> io::Result<()> {
    let look = || processes::below(Pid::this().as_raw());
    processes::visit_each(look, |process| {
        let pid = Pid::from_raw(process.pid);
        if Some(pid) != watchdog {
            let _ = kill(pid, Signal::SIGTERM);
        }
        Ok(())
    })
}

/// Ends init or the watchdog if no backend process is left. Call it whenever a child exits after the
/// backend's main process has.
pub fn end_if_alone(container: &Container) -> io::Result<()> {
    match container {
        Container::Namespace(init) => {
            let _ = kill(*init, END_IF_ALONE);
        }
        Container::Group { group, .. } => {
            if group.is_empty()? {
                kill_all(container, None);
            }
        }
        Container::Tree { watchdog, .. } => {
            let own = Pid::this().as_raw();
            let is_rest =
                |p: &Process| p.parent == own && !p.zombie && watchdog.is_none_or(|w| w.as_raw() != p.pid);
            if let Some(watchdog) = watchdog
                && !processes::below(own)?.iter().any(is_rest)
            {
                let _ = kill(*watchdog, Signal::SIGKILL);
            }
        }
    }
    Ok(())
}

/// Kills everything below the guard. Repeat until no child is left: the tree may grow while it is walked.
pub fn kill_all(container: &Container, backend: Option<Pid>) {
    // Signal the main process and its group first. That stops most backends even when CPU is scarce.
    if let Some(backend) = backend {
        let _ = (killpg(backend, Signal::SIGKILL), kill(backend, Signal::SIGKILL));
    }
    match container {
        // The kernel kills the whole namespace, and init's exit completes only when all of it is gone.
        Container::Namespace(init) => {
            let _ = kill(*init, Signal::SIGKILL);
        }
        Container::Group { group, .. } => match group.kill() {
            // The cgroup is empty. Kill the watchdog, and any process that left the cgroup, as `su -` does.
            Ok(true) => drop(kill_descendants(Pid::this(), None)),
            Ok(false) => {}
            Err(e) => log_line(&format!("cannot kill the control group: {e}")),
        },
        Container::Tree { watchdog, .. } => {
            match (kill_descendants(Pid::this(), *watchdog), watchdog) {
                // Kill the watchdog last, since it takes over if the guard is stopped.
                (Ok(false), Some(watchdog)) => {
                    let _ = kill(*watchdog, Signal::SIGKILL);
                }
                (Ok(_), _) => {}
                (Err(e), _) => log_line(&format!("cannot scan for leftover processes: {e}")),
            }
        }
    }
}
