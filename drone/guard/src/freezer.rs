//! Freezes and thaws all processes of a backend. SIGKILL ends them even while they are frozen.
//!
//! Prefers the cgroup v2 freezer, which is atomic and sends no signal. The v1 freezer would delay SIGKILL.

use crate::command_cgroup::{MOUNTS, subtree};
use crate::container_processes;
use crate::direct_io::may_write_directly;
use crate::hierarchy::write;
use crate::processes::{self, if_there};
use crate::short_writes::ShortWrites;
use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, HashSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const FREEZE: &str = "cgroup.freeze";
/// The longest pause when polling a freeze. The kernel's own notification can take 10 ms.
const POLL_MAX: Duration = Duration::from_millis(2);

/// The `wchan` values of a thread that waits in `vfork`, across kernel versions.
const VFORK_WAITS: [&[u8]; 3] = [b"kernel_clone", b"wait_for_vfork_done", b"_do_fork"];

/// How a backend's processes are found and stopped.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Freezer {
    Cgroup(PathBuf),
    /// Sends SIGSTOP to the guard's descendants, except `deputy`, which enforces the deadline.
    Descendants {
        guard: i32,
        deputy: Option<i32>,
    },
    /// Sends SIGSTOP to the processes of the container with this id.
    Container(String),
}

impl Freezer {
    /// Returns the outermost cgroup of `pid` whose name contains `name`, if it can be frozen.
    pub(crate) fn cgroup_of(pid: i32, name: &str) -> Option<Self> {
        let groups = String::from_utf8(processes::read(pid, "cgroup").ok()??).ok()?;
        let path = Path::new(groups.lines().find_map(|line| line.strip_prefix("0::/"))?);
        let is_named = |dir: &&Path| dir.file_name().is_some_and(|it| it.to_string_lossy().contains(name));
        let top = path.ancestors().filter(is_named).last()?;
        let mut dirs = MOUNTS.iter().map(|mount| Path::new(mount).join(top));
        dirs.find(|dir| File::options().write(true).open(dir.join(FREEZE)).is_ok()).map(Self::Cgroup)
    }

    fn members(&self) -> io::Result<Vec<i32>> {
        match self {
            Self::Cgroup(top) => one_thread_per_process(&cgroup_threads(top)?),
            Self::Descendants { guard, deputy } => {
                let mut members = match processes::walk_descendants(*guard) {
                    Ok(members) => members,
                    Err(_) => {
                        let all = processes::descendants(&processes::lineage()?, *guard);
                        all.iter().map(|process| process.pid).collect()
                    }
                };
                members.retain(|pid| Some(*pid) != *deputy);
                Ok(members)
            }
            Self::Container(id) => container_processes::members(id),
        }
    }

    /// Returns true if any process may have an `O_DIRECT` write in flight. Stops no process.
    pub(crate) fn may_write_directly(&self) -> io::Result<bool> {
        for pid in self.members()? {
            if let Some((task, maps)) = mappings(pid)?
                && may_write_directly(pid, &task, &maps)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the inode numbers of all shared file mappings. The processes keep running, so a mapping that
    /// moves meanwhile can be missed. A mapping with a page fault in progress cannot move, so it is found.
    pub(crate) fn mapped(&self) -> io::Result<BTreeSet<u64>> {
        // List the processes twice, since one listing can miss a process whose parent exits meanwhile.
        // Missing a newly forked process is harmless, since its first write to each mapped page faults.
        let mut members = match self {
            Self::Cgroup(top) => {
                let mut threads = cgroup_threads(top)?;
                let first: HashSet<i32> = threads.iter().copied().collect();
                threads.extend(cgroup_threads(top)?.into_iter().filter(|thread| !first.contains(thread)));
                one_thread_per_process(&threads)?
            }
            _ => [self.members()?, self.members()?].concat(),
        };
        members.sort_unstable();
        members.dedup();
        if members.is_empty() {
            return Err(io::Error::other("no process is found; its guard may have died"));
        }
        mapped_by(&members)
    }

    /// Thaws every process, for a caller that does not know which were stopped.
    pub(crate) fn thaw_all(&self) -> io::Result<()> {
        let signalled = if let Self::Cgroup(_) = self { Vec::new() } else { self.members()? };
        drop(Frozen { freezer: self, members: Vec::new(), signalled, writes: None });
        Ok(())
    }

    /// Stops all processes, letting write calls on files finish first. A stop can cut short a blocked write
    /// to a pipe, socket or terminal. Such writes are recorded in `writes`, to be completed later.
    pub(crate) fn freeze<'a>(
        &'a self,
        until: Instant,
        writes: &'a mut ShortWrites,
    ) -> io::Result<Frozen<'a>> {
        let mut frozen =
            Frozen { freezer: self, members: Vec::new(), signalled: Vec::new(), writes: Some(writes) };
        if let Self::Cgroup(dir) = self {
            write(&dir.join(FREEZE), "1")?;
            frozen.wait(until)?;
            return Ok(frozen);
        }
        // Repeat until no new process appears, since a process can fork until it has stopped.
        loop {
            let known: HashSet<i32> = frozen.members.iter().copied().collect();
            let new: Vec<i32> = self.members()?.into_iter().filter(|pid| !known.contains(pid)).collect();
            if new.is_empty() {
                return Ok(frozen);
            }
            for pid in new {
                frozen.members.push(pid);
                // Skip a process that the backend has stopped itself, so that it gets no SIGCONT.
                if !is_stopped(pid, Sigstop::NotSent)? {
                    match kill(Pid::from_raw(pid), Signal::SIGSTOP) {
                        Ok(()) | Err(Errno::ESRCH) => frozen.signalled.push(pid),
                        Err(e) => return Err(io::Error::other(format!("SIGSTOP to process {pid}: {e}"))),
                    }
                    // Signal each thread too: a traced thread that takes the signal does not stop the others.
                    for thread in threads(pid)? {
                        // SAFETY: the call takes integers alone.
                        unsafe { libc::syscall(libc::SYS_tgkill, pid, thread, libc::SIGSTOP) };
                    }
                }
            }
            frozen.wait(until)?;
        }
    }
}

/// Thaws the processes on drop.
pub(crate) struct Frozen<'a> {
    freezer: &'a Freezer,
    /// The stopped processes. Empty for a cgroup, which is frozen as a whole.
    members: Vec<i32>,
    signalled: Vec<i32>,
    writes: Option<&'a mut ShortWrites>,
}

impl Frozen<'_> {
    fn wait(&self, until: Instant) -> io::Result<()> {
        let mut pause = Duration::from_micros(25);
        while Instant::now() < until {
            if self.holds()? {
                return Ok(());
            }
            std::thread::sleep(pause);
            pause = POLL_MAX.min(pause + pause / 2);
        }
        Err(io::Error::other("a process does not stop; it may be waiting for a disk"))
    }

    /// Returns true if every process is stopped.
    pub(crate) fn holds(&self) -> io::Result<bool> {
        match self.freezer {
            Freezer::Cgroup(dir) => {
                Ok(processes::read_text(&dir.join("cgroup.events"))?.lines().any(|line| line == "frozen 1"))
            }
            _ => self.members.iter().try_fold(true, |all, pid| Ok(all && is_stopped(*pid, Sigstop::Sent)?)),
        }
    }
}

/// Returns the threads in a cgroup and its descendants. A threaded cgroup does not list processes.
fn cgroup_threads(top: &Path) -> io::Result<Vec<i32>> {
    // Skip the walk in the usual case: a link count of 2 means that there is no child cgroup.
    let dirs = if top.metadata()?.nlink() == 2 { vec![top.to_owned()] } else { subtree(top) };
    let mut threads = Vec::new();
    for dir in dirs {
        threads
            .extend(processes::read_text(&dir.join("cgroup.threads"))?.lines().flat_map(str::parse::<i32>));
    }
    Ok(threads)
}

fn one_thread_per_process(listed: &[i32]) -> io::Result<Vec<i32>> {
    let mut members = Vec::new();
    let mut seen = HashSet::new();
    for thread in listed {
        if seen.insert(*thread) {
            members.push(*thread);
            if Some(thread) != listed.last() {
                seen.extend(threads(*thread)?);
            }
        }
    }
    Ok(members)
}

/// Returns the inodes that `members` map shared. Read-only mappings count, as they can become writable.
fn mapped_by(members: &[i32]) -> io::Result<BTreeSet<u64>> {
    let mut inodes = BTreeSet::new();
    for &pid in members {
        if let Some((_, maps)) = mappings(pid)? {
            inodes.extend(maps.lines().filter_map(shared_inode));
        }
    }
    Ok(inodes)
}

impl Drop for Frozen<'_> {
    /// Thaws the processes. Errors are ignored, since they only occur for processes that have ended.
    fn drop(&mut self) {
        if let Some(writes) = &mut self.writes {
            let stopped = match self.freezer {
                Freezer::Cgroup(top) => cgroup_threads(top).unwrap_or_default(),
                _ => self.signalled.iter().flat_map(|pid| threads(*pid).unwrap_or_default()).collect(),
            };
            stopped.into_iter().for_each(|thread| writes.attach(thread));
        }
        if let Freezer::Cgroup(dir) = self.freezer {
            let _ = write(&dir.join(FREEZE), "0");
        }
        // Resume children first, so that their parents do not find them stopped.
        for pid in self.signalled.iter().rev() {
            let _ = kill(Pid::from_raw(*pid), Signal::SIGCONT);
        }
    }
}

/// Returns a live thread's directory in `/proc/PID`, and its mappings. An exited main thread shows none.
fn mappings(pid: i32) -> io::Result<Option<(String, String)>> {
    let shown_by = |thread: i32| -> io::Result<Option<(String, String)>> {
        let task = format!("task/{thread}");
        let maps = if_there(processes::read_text(Path::new(&format!("/proc/{pid}/{task}/maps"))))?;
        Ok(maps.filter(|maps| !maps.is_empty()).map(|maps| (task, maps)))
    };
    if let Some(shown) = shown_by(pid)? {
        return Ok(Some(shown));
    }
    let threads = threads(pid)?;
    if threads.is_empty() && kill(Pid::from_raw(pid), None) != Err(Errno::ESRCH) {
        return Err(io::Error::other(format!("process {pid} is hidden")));
    }
    for thread in threads {
        if let Some(shown) = shown_by(thread)? {
            return Ok(Some(shown));
        }
    }
    Ok(None)
}

/// Returns all threads of the process that `thread` belongs to.
fn threads(thread: i32) -> io::Result<Vec<i32>> {
    let entries = if_there(fs::read_dir(format!("/proc/{thread}/task")).and_then(Iterator::collect))?;
    let entries: Vec<fs::DirEntry> = entries.unwrap_or_default();
    Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sigstop {
    Sent,
    NotSent,
}

fn is_stopped(pid: i32, sigstop: Sigstop) -> io::Result<bool> {
    threads(pid)?
        .into_iter()
        .try_fold(true, |all, thread| Ok(all && is_thread_stopped(pid, thread, sigstop)?))
}

/// Returns true if a thread is stopped or dead. A thread in `vfork` counts as stopped once SIGSTOP is sent.
/// It cannot stop until its child execs, but it then stops before it does anything.
fn is_thread_stopped(pid: i32, thread: i32, sigstop: Sigstop) -> io::Result<bool> {
    let read = |file: &str| processes::read(pid, &format!("task/{thread}/{file}"));
    Ok(match read("stat")?.as_ref().map(|stat| processes::stat_field(stat, 3)) {
        None | Some(Some("T" | "t" | "Z" | "X")) => true,
        Some(Some("D")) if sigstop == Sigstop::Sent => {
            read("wchan")?.is_some_and(|function| VFORK_WAITS.contains(&&function[..]))
        }
        Some(_) => false,
    })
}

/// Parses a line of `/proc/PID/maps`, and returns the inode number if the mapping is shared.
fn shared_inode(line: &str) -> Option<u64> {
    let mut fields = line.split_ascii_whitespace();
    fields.nth(1).filter(|rights| rights.ends_with('s'))?;
    fields.nth(2)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_shared_mappings_count() {
        assert_eq!(shared_inode("7f00-7f08 rw-s 00000000 fe:00 4711   /data/a b-shm"), Some(4711));
        assert_eq!(shared_inode("7f00-7f08 r--s 00000000 fe:00 12 /data/db"), Some(12));
        assert_eq!(shared_inode("7f00-7f08 rw-p 00000000 fe:00 13 /lib/libc.so"), None);
    }

    #[test]
    fn the_threads_of_a_cgroup_include_those_of_one_that_is_created_below_it() {
        let top = tempfile::tempdir().unwrap();
        fs::write(top.path().join("cgroup.threads"), "7\n8\n").unwrap();
        assert_eq!(cgroup_threads(top.path()).unwrap(), [7, 8]);
        fs::create_dir(top.path().join("below")).unwrap();
        fs::write(top.path().join("below/cgroup.threads"), "9\n").unwrap();
        assert_eq!(cgroup_threads(top.path()).unwrap(), [7, 8, 9]);
    }

    #[test]
    fn one_thread_stands_for_each_process() {
        let own = Pid::this().as_raw();
        let parent = Pid::parent().as_raw();
        let from_another_thread = move || {
            let sibling = nix::unistd::gettid().as_raw();
            assert_eq!(one_thread_per_process(&[own, parent, sibling]).unwrap(), [own, parent]);
            assert_eq!(one_thread_per_process(&[sibling, own, parent]).unwrap(), [sibling, parent]);
        };
        std::thread::spawn(from_another_thread).join().unwrap();
    }

    #[test]
    fn the_mappings_are_unknown_once_the_guard_is_gone() {
        assert!(Freezer::Descendants { guard: i32::MAX, deputy: None }.mapped().is_err());
    }

    #[test]
    fn signals_stop_all_descendants_and_a_stop_that_another_ends_is_noticed() {
        use std::io::BufRead;
        use std::process::{Command, Stdio};
        let script = "sleep 300 & sleep 300 & echo; wait";
        let mut top = Command::new("sh").args(["-c", script]).stdout(Stdio::piped()).spawn().unwrap();
        io::BufReader::new(top.stdout.take().unwrap()).read_line(&mut String::new()).unwrap();
        let freezer = Freezer::Descendants { guard: top.id().cast_signed(), deputy: None };
        let mut writes = ShortWrites::default();
        let frozen = freezer.freeze(Instant::now() + Duration::from_secs(20), &mut writes).unwrap();
        let members = frozen.members.clone();
        let held = frozen.holds().unwrap();
        kill(Pid::from_raw(members[0]), Signal::SIGCONT).unwrap();
        let still_holds = frozen.holds().unwrap();
        drop(frozen);
        let stays_stopped = is_stopped(members[1], Sigstop::NotSent).unwrap();
        for pid in &members {
            kill(Pid::from_raw(*pid), Signal::SIGKILL).unwrap();
        }
        top.wait().unwrap();
        assert_eq!((members.len(), held, still_holds, stays_stopped), (2, true, false, false));
    }
}
