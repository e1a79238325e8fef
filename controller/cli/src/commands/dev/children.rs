//! Child processes, which never outlive this one.

use super::plan::Process;
use crate::common::CliError;
use futures::future::select_all;
use nix::sys::prctl::set_pdeathsig;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getppid};
use std::fs::OpenOptions;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// The `HOLDFAST_` variables that children inherit. All other settings are given to them as flags.
const KEPT_VARIABLES: [&str; 2] = ["HOLDFAST_LOG", "HOLDFAST_LOG_FORMAT"];

/// A child process.
#[derive(Debug)]
pub(crate) struct Running {
    pub(crate) label: String,
    pub(crate) pid: u32,
    pub(crate) log: PathBuf,
    child: Child,
    /// Whether its end was observed.
    ended: bool,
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
    // SAFETY: between fork and exec the closure makes two system calls, which are async-signal-safe, and allocates
    // nothing.
    unsafe {
        command.pre_exec(move || {
            set_pdeathsig(orphan_signal)?;
            // If the parent has died before the call above, the signal never comes.
            if getppid() != parent {
                return Err(std::io::ErrorKind::NotConnected.into());
            }
            Ok(())
        });
    }
    let child = command.spawn().map_err(|error| failed("starting", error))?;
    let pid = child.id().unwrap_or_default();
    Ok(Running { label: process.label.clone(), pid, log: process.log.clone(), child, ended: false })
}

impl Running {
    fn signal(&self, signal: Signal) {
        // A reaped child has no id here, so the signal cannot reach another process that got its number. An error means
        // that the child has just ended.
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = kill(Pid::from_raw(pid), signal);
        }
    }

    fn kill_group(&self) {
        if let Some(pid) = self.child.id().and_then(|pid| i32::try_from(pid).ok()) {
            let _ = killpg(Pid::from_raw(pid), Signal::SIGKILL);
        }
    }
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
    if let Some(running) = children.get_mut(index) {
        running.ended = true;
    }
    // A child that cannot be waited for counts as ended.
    (index, status.unwrap_or_default())
}

pub(crate) fn any_alive(children: &[Running]) -> bool {
    children.iter().any(|running| !running.ended)
}

/// How long children may take to end.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StopTimeouts {
    /// After the first SIGTERM.
    pub(crate) first: Duration,
    /// After the second SIGTERM.
    pub(crate) second: Duration,
}

/// Sends SIGTERM to all children, again after `timeouts.first` or `hurry`, and finally SIGKILL.
pub(crate) async fn stop(children: &mut [Running], timeouts: StopTimeouts, hurry: impl Future) {
    let ask = |children: &[Running]| children.iter().for_each(|running| running.signal(Signal::SIGTERM));
    ask(children);
    tokio::select! {
        _ = timeout(timeouts.first, all_ended(children)) => {}
        _ = hurry => {}
    }
    if any_alive(children) {
        ask(children);
        // Those that are left are killed below.
        let _ = timeout(timeouts.second, all_ended(children)).await;
    }
    children.iter().for_each(Running::kill_group);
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
        (None, Some(signal)) => match Signal::try_from(signal) {
            Ok(signal) => format!("killed by {signal}"),
            Err(_) => format!("killed by signal {signal}"),
        },
        (None, None) => "status unknown".to_owned(),
    }
}
