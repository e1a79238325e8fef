//! The child processes of `holdfast dev`, which never outlive it.

use super::plan::Process;
use crate::common::CliError;
use crate::common::format::signal;
use futures::future::select_all;
use holdfast_guard::processes;
use nix::sys::prctl::{set_child_subreaper, set_pdeathsig};
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getppid};
use std::collections::btree_map::{BTreeMap, Entry};
use std::ffi::OsStr;
use std::fs::OpenOptions;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, timeout};

/// The `HOLDFAST_` variables that children inherit. All other settings are given to them as flags.
const KEPT_VARIABLES: [&str; 2] = ["HOLDFAST_LOG", "HOLDFAST_LOG_FORMAT"];
/// How long to wait for processes to exit after SIGKILL. Any that remain can no longer run code.
const EXIT_WAIT_MAX: Duration = Duration::from_secs(1);
const EXIT_POLL: Duration = Duration::from_millis(5);

#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) process: Process,
    pub(crate) pid: u32,
    child: Child,
    ended: bool,
    program: PathBuf,
    orphan_signal: Signal,
}

/// Starts `program`, which gets `orphan_signal` if this process dies. Must be called on the main thread, since the kernel
/// sends the signal when the calling thread ends.
pub(crate) fn start(program: &Path, process: &Process, orphan_signal: Signal) -> Result<Running, CliError> {
    let failed = |doing: &str, error| CliError::io(format!("{doing} {}", process.label), error);
    let log = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&process.log)
        .map_err(|error| failed("opening the log of", error))?;
    let errors = log.try_clone().map_err(|error| failed("opening the log of", error))?;
    let mut command = Command::new(program);
    command.args(&process.args).stdin(Stdio::null()).stdout(log).stderr(errors).kill_on_drop(true);
    // With a separate process group, Ctrl-C reaches only this process, which stops its children in order.
    command.process_group(0);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("HOLDFAST_") && !KEPT_VARIABLES.contains(&name))
        {
            command.env_remove(name);
        }
    }
    let parent = Pid::this();
    // SAFETY: between fork and exec the closure makes two async-signal-safe system calls and no allocation.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(orphan_signal)?;
            // Fail if the parent died before `set_pdeathsig`, because the signal would never arrive.
            if getppid() != parent {
                return Err(std::io::ErrorKind::NotConnected.into());
            }
            Ok(())
        });
    }
    let child = command.spawn().map_err(|error| failed("starting", error))?;
    let pid = child.id().unwrap_or_default();
    let program = program.to_owned();
    Ok(Running { process: process.clone(), pid, child, ended: false, program, orphan_signal })
}

impl Running {
    pub(crate) fn is_alive(&self) -> bool {
        !self.ended
    }

    /// Kills the process and its descendants, to simulate the loss of their machine. For a drone, also kills
    /// the backends in `data_dir` that an earlier drone process started.
    pub(crate) async fn kill_tree(&mut self, data_dir: Option<&Path>) -> std::io::Result<()> {
        let root = self.unreaped_pid().map(Pid::as_raw);
        // Send SIGSTOP to all of them first, so that none can report the death of another.
        self.signal(Signal::SIGSTOP);
        let mut handles = BTreeMap::new();
        let stopped = stop_family(root, data_dir, &mut handles);
        // Become a subreaper to reap the orphans. A container's init may never reap them, which would keep a
        // backend's PID namespace alive.
        set_child_subreaper(true)?;
        self.signal(Signal::SIGKILL);
        handles.retain(|_, handle| processes::signal(handle, Signal::SIGKILL as i32).is_ok());
        self.child.wait().await?;
        self.ended = true;
        let until = Instant::now() + EXIT_WAIT_MAX;
        while Instant::now() < until && !handles.is_empty() {
            sleep(EXIT_POLL).await;
            handles.retain(|pid, _| !is_reaped(*pid));
        }
        set_child_subreaper(false)?;
        stopped
    }

    pub(crate) fn restart(&mut self) -> Result<u32, CliError> {
        if self.ended {
            *self = start(&self.program, &self.process, self.orphan_signal)?;
        }
        Ok(self.pid)
    }

    /// Returns `None` once the child is reaped, so that a reused pid is never signalled.
    fn unreaped_pid(&self) -> Option<Pid> {
        i32::try_from(self.child.id()?).ok().map(Pid::from_raw)
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.unreaped_pid() {
            // An error means that the process has just exited.
            let _ = kill(pid, signal);
        }
    }
}

/// Sends SIGSTOP to the descendants of `root` and the backends in `data_dir`, and collects their handles.
/// Repeats until it finds no new process.
fn stop_family(
    root: Option<i32>,
    data_dir: Option<&Path>,
    handles: &mut BTreeMap<i32, OwnedFd>,
) -> std::io::Result<()> {
    loop {
        let mut found_more = false;
        let all = processes::lineage()?;
        let mut family = root.map_or_default(|root| processes::descendants(&all, root));
        family.extend(all.iter().filter(|it| data_dir.is_some_and(|dir| is_backend_in(dir, it.pid))));
        for process in family {
            let Entry::Vacant(entry) = handles.entry(process.pid) else { continue };
            let Some(handle) = processes::handle(process.pid)? else { continue };
            // Compare start times, since the pid may have been reused after the scan.
            if processes::one(process.pid)
                .is_ok_and(|now| now.is_some_and(|now| now.started == process.started))
            {
                found_more |= processes::signal(entry.insert(handle), Signal::SIGSTOP as i32).is_ok();
            }
        }
        if !found_more {
            return Ok(());
        }
    }
}

/// Reaps a killed process if it has been reparented to this one. Returns true if the process is gone.
fn is_reaped(pid: i32) -> bool {
    matches!(processes::reap(Some(pid)), Ok(Some(_))) || matches!(processes::one(pid), Ok(None))
}

fn is_backend_in(data_dir: &Path, pid: i32) -> bool {
    let dir = processes::variable(pid, "HOLDFAST_BACKEND_DIR").ok().flatten();
    dir.is_some_and(|dir| Path::new(OsStr::from_bytes(&dir)).starts_with(data_dir))
}

/// Waits for the next child to end, and returns its index and status. Never returns if no child is alive.
pub(crate) async fn next_end(children: &mut [Running]) -> (usize, ExitStatus) {
    let waits: Vec<_> = children
        .iter_mut()
        .enumerate()
        .filter(|(_, running)| !running.ended)
        .map(|(index, running)| Box::pin(async move { (index, running.child.wait().await) }))
        .collect();
    if waits.is_empty() {
        return std::future::pending().await;
    }
    let ((index, status), ..) = select_all(waits).await;
    children[index].ended = true;
    // A child that cannot be waited for counts as ended.
    (index, status.unwrap_or_default())
}

pub(crate) fn any_alive(children: &[Running]) -> bool {
    children.iter().any(Running::is_alive)
}

/// How long to wait for children to exit after the first SIGTERM, and after the second.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StopTimeouts {
    pub(crate) first: Duration,
    pub(crate) second: Duration,
}

/// Sends SIGTERM to all children. Sends it again after `timeouts.first`, or sooner if `hurry` completes, and
/// finally sends SIGKILL.
pub(crate) async fn stop(children: &mut [Running], timeouts: StopTimeouts, hurry: impl Future) {
    let ask = |children: &[Running]| children.iter().for_each(|running| running.signal(Signal::SIGTERM));
    ask(children);
    tokio::select! {
        _ = timeout(timeouts.first, all_ended(children)) => {}
        _ = hurry => {}
    }
    if any_alive(children) {
        ask(children);
        // Ignore the timeout: the remaining children are killed below.
        let _ = timeout(timeouts.second, all_ended(children)).await;
    }
    for pid in children.iter().filter_map(Running::unreaped_pid) {
        let _ = killpg(pid, Signal::SIGKILL);
    }
    all_ended(children).await;
}

async fn all_ended(children: &mut [Running]) {
    while any_alive(children) {
        next_end(children).await;
    }
}

pub(crate) fn described(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit code {code}"),
        (None, Some(number)) => format!("killed by {}", signal(number)),
        (None, None) => "status unknown".to_owned(),
    }
}
