//! Ends a command with its children: SIGHUP, and SIGKILL after [`GRACE`].
//!
//! The command leads a session, so its processes are that session's members and their descendants. All are
//! stopped before any is signalled, or a pipeline stage could mistake its neighbour's death for EOF.

use super::streams::open_pipe;
use crate::processes::{self, Process, stat_field};
use crate::stop::exclude_stops;
use nix::unistd::{Pid, getpgid, getsid};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long a process may take to handle SIGHUP, and then to die of SIGKILL.
const GRACE: Duration = Duration::from_secs(5);
const EXIT_POLL: Duration = Duration::from_millis(20);
/// The limit on rescans for processes that were forked while their parents were being stopped.
const SCANS_MAX: usize = 16;
/// Field numbers in `/proc/PID/stat`, as in proc(5).
const FOREGROUND_GROUP: usize = 8;
const IGNORED_SIGNALS: usize = 33;

#[derive(Debug, Clone, Copy)]
pub(super) enum Interruption {
    /// The caller has disconnected. As with ssh, `nohup` processes and a terminal's background jobs survive.
    HangUp {
        is_terminal: bool,
        is_input_cut: bool,
    },
    Kill,
}

fn stat_number(process: &Process, field: usize) -> Option<i64> {
    stat_field(&processes::read(process.pid, "stat").ok()??, field)?.parse().ok()
}

fn ignores_hang_up(process: &Process) -> bool {
    stat_number(process, IGNORED_SIGNALS).is_some_and(|mask| mask & (1 << (libc::SIGHUP - 1)) != 0)
}

fn input_of(process: &Process) -> PathBuf {
    format!("/proc/{}/fd/0", process.pid).into()
}

fn is_alive(process: &Process) -> bool {
    matches!(processes::one(process.pid), Ok(Some(now)) if now.started == process.started && !now.zombie)
}

/// Signals `process` unless its PID was reused. Errors are ignored, since the caller checks for survivors.
fn signal(process: &Process, signal: i32) {
    if let Ok(Some(handle)) = processes::handle(process.pid)
        && is_alive(process)
    {
        let _ = processes::signal(&handle, signal);
    }
}

/// Splits `all` into the processes that match `is_root` or descend from a match, and the rest.
fn split_subtrees(all: Vec<Process>, is_root: impl Fn(&Process) -> bool) -> (Vec<Process>, Vec<Process>) {
    let (mut within, mut others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_root);
    let mut pids: HashSet<i32> = within.iter().map(|process| process.pid).collect();
    loop {
        let before = within.len();
        within.extend(others.extract_if(.., |it| pids.contains(&it.parent) && pids.insert(it.pid)));
        if within.len() == before {
            return (within, others);
        }
    }
}

struct Targets {
    leader: Process,
    interruption: Interruption,
    /// The foreground process group of the command's terminal.
    foreground: Option<i64>,
    /// The PIDs and start times of the processes found so far, which may since have been reparented.
    known: HashSet<(i32, u64)>,
}

impl Targets {
    fn is_known(&self, process: &Process) -> bool {
        self.known.contains(&(process.pid, process.started))
    }

    fn is_background_job(&self, process: &Process) -> bool {
        let group = getpgid(Some(Pid::from_raw(process.pid))).map_or(0, Pid::as_raw);
        ![process.pid, group].contains(&self.leader.pid) && Some(i64::from(group)) != self.foreground
    }

    /// Lists the processes to end, parents first.
    fn scan(&self) -> io::Result<Vec<Process>> {
        let all = processes::lineage()?;
        let Process { pid: leader, started, .. } = self.leader;
        let is_id_reused = all.iter().any(|it| it.pid == leader && it.started != started);
        // Match the session leader by PID too: just after its fork, it has not created its session yet.
        let is_in_session =
            |pid| pid == leader || getsid(Some(Pid::from_raw(pid))) == Ok(Pid::from_raw(leader));
        let (mut found, _) =
            split_subtrees(all, |it| self.is_known(it) || (!is_id_reused && is_in_session(it.pid)));
        if let Interruption::HangUp { is_terminal, is_input_cut } = self.interruption {
            // A process whose stdin was cut off would wait forever, so it is ended even under `nohup`.
            let lacks_input = |it: &Process| {
                is_input_cut && fs::read_link(input_of(it)).is_ok_and(|file| file != Path::new("/dev/null"))
            };
            (_, found) =
                split_subtrees(found, |it| !self.is_known(it) && ignores_hang_up(it) && !lacks_input(it));
            found.retain(|it| !(is_terminal && self.is_background_job(it)));
        }
        found.sort_by_key(|it| (it.started, it.pid));
        Ok(found)
    }

    /// Calls `act` for each process while all of them are stopped, and returns them.
    fn while_stopped(&mut self, act: impl FnMut(&Process)) -> io::Result<Vec<Process>> {
        let _no_save = exclude_stops();
        let mut stopped = Vec::new();
        let mut pids = HashSet::new();
        let mut found = self.scan()?;
        for _ in 0..SCANS_MAX {
            found.retain(|it| pids.insert(it.pid));
            if found.is_empty() {
                break;
            }
            for process in found {
                signal(&process, libc::SIGSTOP);
                self.known.insert((process.pid, process.started));
                stopped.push(process);
            }
            // Ignore a failed scan, which must not leave the processes stopped.
            found = self.scan().unwrap_or_default();
        }
        stopped.iter().for_each(act);
        stopped.iter().rev().for_each(|it| signal(it, libc::SIGCONT));
        Ok(stopped)
    }
}

/// Returns a process that is still alive after [`GRACE`], if there is one.
fn wait_for_exits(mut processes: Vec<Process>, pause: &mut impl FnMut(Duration)) -> Option<Process> {
    let until = Instant::now() + GRACE;
    while let Some(process) = processes.pop() {
        while is_alive(&process) {
            if Instant::now() >= until {
                return Some(process);
            }
            pause(EXIT_POLL);
        }
    }
    None
}

/// Ends the command's processes and waits for them to exit. Calls `pause` to sleep between checks.
pub(super) fn interrupt(
    leader: Process,
    interruption: Interruption,
    mut pause: impl FnMut(Duration),
) -> io::Result<()> {
    let foreground = stat_number(&leader, FOREGROUND_GROUP);
    let mut targets = Targets { leader, interruption, foreground, known: HashSet::new() };
    // Hold each process's stdin pipe open, so that one that handles SIGHUP sees no EOF when its writer dies.
    let mut inputs = Vec::new();
    let hung_up = targets.while_stopped(|process| {
        inputs.extend(open_pipe(&input_of(process), File::options().write(true)));
        signal(process, if ignores_hang_up(process) { libc::SIGKILL } else { libc::SIGHUP });
    })?;
    wait_for_exits(hung_up, &mut pause);
    let killed = targets.while_stopped(|process| signal(process, libc::SIGKILL))?;
    match wait_for_exits(killed, &mut pause) {
        None => Ok(()),
        Some(Process { pid, .. }) => {
            Err(io::Error::other(format!("process {pid} waits for a disk, or the drone may not signal it")))
        }
    }
}
