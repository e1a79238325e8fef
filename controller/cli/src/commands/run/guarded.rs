//! Runs this program again as the guard of the command, and kills the processes that a dead guard leaves.

use super::decisions::Event;
use holdfast_guard::hunt::Hunt;
use holdfast_guard::{Arm, ControlGroup, GUARD_ARGUMENT, Report, Update, line, precedence, processes};
use nix::fcntl::{FcntlArg, fcntl};
use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::{Pid, getpgid, getpgrp};
use std::collections::HashSet;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::os::unix::process::ExitStatusExt;
use std::process::{ExitStatus, Stdio};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::watch;

/// Path of the running executable, which stays valid even if its file is replaced.
const OWN_PROGRAM: &str = "/proc/self/exe";
/// Lowest descriptor for a stream that is passed to the guard, just above stdin, stdout and stderr.
const KEPT_MIN: RawFd = 3;

pub(super) struct Guarded {
    guard: Child,
    reports: Lines<BufReader<ChildStdout>>,
    updates: watch::Sender<Update>,
    /// A pidfd of the command's main process, which becomes readable when that exits.
    main: Option<AsyncFd<OwnedFd>>,
    main_pid: Option<i32>,
    /// The cgroup that contains the command's processes, if the guard uses one.
    group: Option<ControlGroup>,
    /// Children that predate the command and must not be killed, such as those inherited across an exec.
    earlier: HashSet<i32>,
}

fn own_children() -> io::Result<Vec<processes::Process>> {
    let own = Pid::this().as_raw();
    Ok(processes::below(own)?.into_iter().filter(|process| process.parent == own).collect())
}

/// Duplicates `stream` without close-on-exec, so that the guard inherits it.
fn inheritable(stream: BorrowedFd<'_>) -> io::Result<OwnedFd> {
    let fd = fcntl(stream, FcntlArg::F_DUPFD(KEPT_MIN))?;
    // SAFETY: the descriptor is new, and no one else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Sends the guard its `arm` message and then the updates. Run it as a task, since the guard may be stuck.
async fn tell(mut input: ChildStdin, arm: Vec<u8>, mut updates: watch::Receiver<Update>) -> io::Result<()> {
    input.write_all(&arm).await?;
    while updates.changed().await.is_ok() {
        let update = *updates.borrow_and_update();
        input.write_all(&line(&update)?).await?;
    }
    Ok(())
}

/// A guard that is started early, while the key is being acquired. It exits if this is dropped unarmed.
pub(super) struct UnarmedGuard {
    guard: Child,
    /// The descriptor numbers under which the guard has inherited this program's stdin and stdout.
    pub(super) streams: [RawFd; 2],
}

impl UnarmedGuard {
    /// Spawns the guard. `name` only identifies it in `ps`.
    pub(super) fn start(name: &str) -> io::Result<Self> {
        let passed = [inheritable(io::stdin().as_fd())?, inheritable(io::stdout().as_fd())?];
        let mut command = Command::new(OWN_PROGRAM);
        command.arg0("holdfast").args([GUARD_ARGUMENT, name]).stdin(Stdio::piped()).stdout(Stdio::piped());
        // SAFETY: the closure makes one system call between fork and exec. It blocks all signals, because the
        // guard shares this process group until the command starts and must survive signals sent to it.
        unsafe { command.pre_exec(|| Ok(SigSet::all().thread_block()?)) };
        Ok(Self { guard: command.spawn()?, streams: passed.each_ref().map(AsRawFd::as_raw_fd) })
    }

    /// Returns this guard, or spawns a new one if this guard was killed during the wait for the key.
    pub(super) fn or_new(mut self, name: &str) -> io::Result<Self> {
        if self.guard.try_wait()?.is_some() { Self::start(name) } else { Ok(self) }
    }
}

impl Guarded {
    /// Arms the guard, which then starts the command.
    pub(super) fn start(UnarmedGuard { mut guard, .. }: UnarmedGuard, arm: &Arm) -> io::Result<Self> {
        let children = own_children()?.into_iter().map(|process| process.pid);
        let earlier = children.filter(|pid| Some(pid.cast_unsigned()) != guard.id()).collect();
        // Become a subreaper, so that this process inherits and can kill the orphans of a dead guard.
        prctl::set_child_subreaper(true)?;
        let arm_line = line(arm)?;
        // Raise this thread's priority above the command's, as it renews the lease. Fork the guard first.
        precedence::outweigh_command(Pid::this());
        let (Some(input), Some(output)) = (guard.stdin.take(), guard.stdout.take()) else {
            return Err(io::Error::other("the guard has no pipes"));
        };
        let (updates, latest) = watch::channel(arm.update);
        tokio::spawn(async move {
            // Ignore write errors: the guard's exit is detected through its report pipe.
            let _ = tell(input, arm_line, latest).await;
        });
        let reports = BufReader::new(output).lines();
        Ok(Self { guard, reports, updates, main: None, main_pid: None, group: None, earlier })
    }

    /// Waits for the next report or for the main process to exit. Returns `None` once the guard has exited.
    pub(super) async fn next(&mut self) -> Option<Event> {
        let line = tokio::select! {
            line = self.reports.next_line() => line.ok()??,
            () = ended(self.main.as_ref()) => {
                self.main = None;
                return Some(Event::MainEnded);
            }
        };
        let report = serde_json::from_str(&line).ok()?;
        match &report {
            Report::Grouped { dir } => self.group = Some(ControlGroup::reported(dir.clone())),
            Report::Started { pid } => self.watch_main(*pid),
            _ => {}
        }
        Some(Event::Guard(report))
    }

    fn watch_main(&mut self, pid: i32) {
        self.main_pid = Some(pid);
        // Continue if no pidfd can be opened. The guard reports the command's exit too; only if the guard is
        // suspended does the exit go unseen, and the key then stays held until its deadline.
        let handle = processes::handle(pid).ok().flatten();
        // SAFETY: an `OwnedFd` stays the same open descriptor until it is dropped.
        let watched = handle.map(|fd| unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) });
        self.main = watched.and_then(Result::ok);
    }

    pub(super) fn tell(&self, update: Update) {
        self.updates.send_replace(update);
    }

    /// Sends `signal` to the command's process group, as a terminal would, but not to this process's caller.
    pub(super) fn forward(&self, main: Option<i32>, signal: Signal) {
        let groups = [Some(getpgrp()), self.main_pid.map(Pid::from_raw)];
        let is_in_group = |pid| getpgid(Some(Pid::from_raw(pid))).is_ok_and(|it| groups.contains(&Some(it)));
        let below = self.guard.id().and_then(|guard| processes::below(guard.cast_signed()).ok());
        let others = below.into_iter().flatten().map(|process| process.pid);
        for pid in main.into_iter().chain(others.filter(|&pid| Some(pid) != main && is_in_group(pid))) {
            // Ignore errors: the process has either exited or switched to another user.
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    /// Tells the guard of a SIGTERM. It then gives the command's workers time to clean up.
    pub(super) fn note(&self, signal: i32) {
        if let (nix::libc::SIGTERM, Some(guard)) = (signal, self.guard.id()) {
            let _ = kill(Pid::from_raw(guard.cast_signed()), holdfast_guard::SIGTERM_NOTICE);
        }
    }

    pub(super) fn kill(&mut self) {
        // Ignore the error, which only means that the guard has already exited.
        let _ = self.guard.start_kill();
    }

    /// Kills the command's remaining processes after its guard has exited or stopped reporting, and waits for
    /// them. Returns the main process's exit status, if the guard died without collecting it.
    pub(super) async fn kill_leftovers(&mut self) -> Option<ExitStatus> {
        self.kill();
        let _ = self.guard.wait().await;
        let (mut hunt, mut main) = (Hunt::default(), None);
        while let Some(pause) = hunt.next(self.look(&mut main), |_| {}) {
            tokio::time::sleep(pause).await;
        }
        main
    }

    /// Returns the guard's exit status if it crashed. A SIGKILL is deliberate, and does not count.
    pub(super) fn crash(&mut self) -> Option<ExitStatus> {
        let status = self.guard.try_wait().ok()??;
        (!status.success() && status.signal() != Some(Signal::SIGKILL as i32)).then_some(status)
    }

    /// Kills and reaps the command's remaining processes. Returns true if it found any.
    fn look(&self, main: &mut Option<ExitStatus>) -> io::Result<bool> {
        let is_group_gone = self.group.as_ref().map_or(Ok(true), ControlGroup::kill)?;
        let left: Vec<_> =
            own_children()?.into_iter().filter(|child| !self.earlier.contains(&child.pid)).collect();
        for child in &left {
            for process in processes::below(child.pid)?.iter().chain([child]) {
                let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
            }
            if let Ok(Some((_, status))) = processes::reap(Some(child.pid))
                && self.main_pid == Some(child.pid)
            {
                *main = Some(status);
            }
        }
        Ok(!left.is_empty() || !is_group_gone)
    }
}

/// Waits until the main process exits, or forever if there is no usable pidfd.
async fn ended(main: Option<&AsyncFd<OwnedFd>>) {
    match main {
        Some(main) if main.readable().await.is_ok() => {}
        _ => std::future::pending().await,
    }
}
