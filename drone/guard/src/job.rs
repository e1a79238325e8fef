//! Contains and starts the command of `holdfast run`. Unlike a backend, the command keeps its caller's
//! terminal, process group, descriptors and ignored signals.

use crate::clock::boot_ms;
use crate::deadline::SharedDeadline;
use crate::forked::{exit_now, rehearse};
use crate::pid_namespace::{Container, InitFor, own_group, start_init, tree, unshare_as_user};
use crate::{Arm, Containment, command_cgroup, isolation, processes, start_error, tracer, watchdog};
use nix::sched::{CloneFlags, unshare};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{ForkResult, Pid, fork, getpgid, getsid, setpgid};
use serde::{Deserialize, Serialize};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::{FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::CommandExt;
use std::process::Command;

/// The signal by which `holdfast run` tells its guard that it has received SIGTERM.
pub const SIGTERM_NOTICE: Signal = Signal::SIGURG;
/// The shell's exit codes for a command that cannot be executed, or was not found.
const EXIT_NOT_EXECUTABLE: i32 = 126;
const EXIT_NOT_FOUND: i32 = 127;
/// How long children may outlive the main process after a SIGTERM. It is systemd's default stop timeout.
const CLEAN_UP_MS_MAX: i64 = 90_000;
const CLEAN_UP_POLL_MS: i64 = 100;
/// The command's children count as gone once no scan has seen them for this long. One empty scan is no proof,
/// since it can miss a process that forks and exits during the scan.
const WORKER_UNSEEN_MS: i64 = 1_000;

/// A way to make sure that no process of the command outlives its guard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Method {
    /// `holdfast run` is itself PID 1 of a PID namespace, so the kernel kills all processes when it ends.
    Init,
    /// The command runs in its own cgroup, which a watchdog process kills.
    Cgroup,
    /// The command runs in a new PID namespace. Needs `CAP_SYS_ADMIN`.
    PidNamespace,
    /// The guard traces every process, and the kernel kills them when it dies.
    Ptrace,
    UserNamespace,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// Program and arguments, which need not be UTF-8. [`Arm::command`] only names the program for messages.
    pub command: Vec<OsString>,
    pub methods: Vec<Method>,
    /// How long other processes may run after the main one has exited, in milliseconds.
    pub grace_ms: u64,
    /// Descriptors that the guard has inherited, for the command's standard input and output.
    pub streams: [RawFd; 2],
    /// The PID of a helper in the caller's process group that blocks all signals. Its pending signals are
    /// those sent to the group before the command started, which are then replayed to the command.
    pub witness: Option<i32>,
}

/// The time for which a job's other processes may outlive its main process.
pub(crate) struct GracePeriod {
    pub(crate) next_check: i64,
    ends_at: i64,
    /// The limit for extending the grace period while a worker is alive.
    clean_up_until: i64,
    /// When workers in other process groups, as under `timeout`, get SIGTERM if the command's group is gone.
    term_at: Option<i64>,
    /// The command's main process. A worker, unlike a daemon, is in its session or in that of `holdfast run`.
    main: Pid,
}

impl GracePeriod {
    /// Returns true once the remaining processes must be killed. Ignores `deputy`, the init or watchdog.
    /// After a SIGTERM it waits for workers, since a wrapper shell exits while its child is still cleaning up.
    pub(crate) fn is_over(&mut self, now: i64, deputy: Option<Pid>, had_sigterm: bool) -> bool {
        if now < self.next_check {
            return false;
        }
        let own = Pid::this().as_raw();
        let is_in = |id_of: fn(Option<Pid>) -> nix::Result<Pid>, pid| {
            id_of(Some(pid)).is_ok_and(|id| id == self.main || Ok(id) == id_of(Some(Pid::parent())))
        };
        self.next_check = self.ends_at;
        if had_sigterm && now < self.clean_up_until {
            let left = processes::below(own).unwrap_or_default();
            let alive = left.iter().filter(|it| !it.zombie).map(|it| Pid::from_raw(it.pid));
            let workers: Vec<Pid> = alive.filter(|&pid| Some(pid) != deputy && is_in(getsid, pid)).collect();
            if !workers.is_empty() {
                self.ends_at = self.ends_at.max(now + WORKER_UNSEEN_MS);
            }
            // A SIGTERM that is pending in the guard was sent to all processes, so no worker has missed it.
            let all_had_it = || processes::pending_signals(own).is_ok_and(|it| it.contains(Signal::SIGTERM));
            let is_group_gone = !workers.iter().any(|&pid| is_in(getpgid, pid));
            if is_group_gone && self.term_at.take_if(|at| now >= *at).is_some() && !all_had_it() {
                workers.into_iter().for_each(|pid| _ = kill(pid, Signal::SIGTERM));
            }
            self.next_check = self.ends_at.min(now + CLEAN_UP_POLL_MS);
        }
        now >= self.ends_at
    }
}

impl Job {
    /// Starts the grace period after the process `main` has exited.
    pub(crate) fn grace_period(&self, main: Pid) -> GracePeriod {
        let now = boot_ms();
        let ends_at = now.saturating_add_unsigned(self.grace_ms);
        GracePeriod {
            next_check: now,
            ends_at,
            clean_up_until: now + CLEAN_UP_MS_MAX,
            term_at: Some(ends_at),
            main,
        }
    }

    /// Sets up containment for later children, and returns the method used, if any. Needs a single thread.
    pub(crate) fn contain(&self, deadline: &SharedDeadline) -> io::Result<(Container, Option<Method>)> {
        prctl::set_child_subreaper(true)?;
        let unshare_pids = || Ok(unshare(CloneFlags::CLONE_NEWPID)?);
        let mut problems = Vec::new();
        for &method in &self.methods {
            // Starts a PID namespace's init. If that fails, no other method is tried: `unshare` is final. The
            // command's PID inside is the guard's PID outside, so commands differ in `/tmp/file.$$`.
            let namespace =
                || start_init(deadline, InitFor::Job, Some(Pid::this().as_raw())).map(Container::Namespace);
            let watched = |watchdog| Container::Tree { problem: String::new(), watchdog };
            let (name, made) = match method {
                Method::Init => ("no watchdog", watch_own_namespace(deadline).map(Some).map(watched)),
                Method::Cgroup => ("no cgroup", own_group(deadline)),
                Method::Ptrace => ("no ptrace", rehearse(tracer::probe).map(|()| watched(None))),
                Method::PidNamespace => match rehearse(unshare_pids).and_then(|()| unshare_pids()) {
                    Ok(()) => return Ok((namespace()?, Some(method))),
                    Err(e) => ("no PID namespace", Err(e)),
                },
                Method::UserNamespace => match unshare_as_user() {
                    Ok(()) => return Ok((namespace()?, Some(method))),
                    Err(e) => ("no user namespace", Err(e)),
                },
            };
            match made {
                Ok(container) => return Ok((container, Some(method))),
                Err(e) => problems.push(format!("{name}: {e}")),
            }
        }
        Ok((tree(problems.join("; "), deadline), None))
    }

    /// Forks the command without waiting for the exec, which a traced child may not reach without the guard's
    /// help. A child that fails prints the cause on standard error and exits.
    pub(crate) fn start(
        &self,
        arm: &Arm,
        container: &Container,
        method: Option<Method>,
        start_before: i64,
    ) -> io::Result<Pid> {
        // SAFETY: `holdfast run` left these descriptors open for the guard, which takes them only once.
        let streams = self.streams.map(|fd| unsafe { OwnedFd::from_raw_fd(fd) });
        let entrance = match (container, method, arm.containment) {
            (Container::Tree { problem, .. }, None, Containment::Required) => {
                return Err(io::Error::other(problem.clone()));
            }
            (Container::Group { group, .. }, ..) => Some(group.entrance()?),
            _ => None,
        };
        let (mut wait, mut go) = io::pipe()?;
        // SAFETY: the guard has one thread, so the child is not limited to async-signal-safe calls.
        let ForkResult::Parent { child } = unsafe { fork() }? else {
            holdfast_logging::forked();
            drop(go);
            if let Some(limits) = &arm.limits {
                limits.enter_as_command();
            }
            // Wait on the pipe until the guard has contained this child. If the guard dies, the read fails.
            let bound = prctl::set_pdeathsig(Signal::SIGKILL).map_err(io::Error::from);
            let prepared = bound
                .and_then(|()| wait.read_exact(&mut [0]))
                .and_then(|()| self.prepare(entrance.as_ref(), matches!(container, Container::Namespace(_))));
            let (code, problem) = match prepared {
                Ok(()) => exec(&self.command, arm, streams, start_before),
                Err(e) => (1, e.to_string()),
            };
            let _ = writeln!(io::stderr(), "holdfast: not started: {problem}");
            exit_now(code)
        };
        // Leave the caller's process group, so that its signals reach the command but not the guard.
        setpgid(Pid::from_raw(0), Pid::from_raw(0))?;
        if method == Some(Method::Ptrace) {
            tracer::seize(child)?;
        }
        go.write_all(&[1])?;
        Ok(child)
    }

    /// Prepares the child for its exec. All signals stay blocked until the last step.
    fn prepare(&self, entrance: Option<&File>, is_in_namespace: bool) -> io::Result<()> {
        entrance.map_or(Ok(()), command_cgroup::enter)?;
        // Send this child the signals that `holdfast run`'s process group got before the fork, which are
        // pending in the `witness` process. A signal that is already pending here is delivered only once.
        let missed = self.witness.and_then(|witness| processes::pending_signals(witness).ok());
        for signal in &missed.unwrap_or_else(SigSet::empty) {
            kill(Pid::this(), signal)?;
        }
        // Try to mount a /proc for the PID namespace. The command runs even if that fails.
        if is_in_namespace && rehearse(isolation::replace_proc).is_ok() {
            let _ = isolation::replace_proc();
        }
        Ok(SigSet::empty().thread_set_mask()?)
    }
}

/// Replaces this process with the command. Returns the exit code and the reason if that fails.
fn exec(command: &[OsString], arm: &Arm, [input, output]: [OwnedFd; 2], start_before: i64) -> (i32, String) {
    let Some((program, arguments)) = command.split_first() else {
        return (EXIT_NOT_FOUND, "the command is empty".to_owned());
    };
    if let Err(e) = nix::unistd::dup2_stdin(input).and_then(|()| nix::unistd::dup2_stdout(output)) {
        return (1, format!("its streams cannot be passed: {e}"));
    }
    if boot_ms() >= start_before {
        return (1, "its deadline has passed".to_owned());
    }
    let error = Command::new(program).args(arguments).envs(&arm.env).exec();
    (exit_code_of(&error), start_error::describe_own(arm, &error))
}

/// Returns the exit code that a shell gives a command whose exec has failed with `error`.
pub(crate) fn exit_code_of(error: &io::Error) -> i32 {
    if error.kind() == io::ErrorKind::NotFound { EXIT_NOT_FOUND } else { EXIT_NOT_EXECUTABLE }
}

/// Starts a watchdog that empties the PID namespace at the deadline, even if `holdfast run` is stopped.
fn watch_own_namespace(deadline: &SharedDeadline) -> io::Result<Pid> {
    watchdog::start(watchdog::DISGUISED_NAME, deadline, || {
        // This fails only if no process is left.
        let _ = kill(Pid::from_raw(-1), Signal::SIGKILL);
    })
}
