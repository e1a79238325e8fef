//! A cgroup for the command of `holdfast run`. The kernel kills it atomically, including forks in progress.
//!
//! ```text
//!   guard ──fork──▶ watchdog: kills the group when the guard has ended, and at the hard deadline
//!     ├──fork, exec──▶ sh: kills the group when the guard and the watchdog have both ended
//!     └──fork, enter, exec──▶ command ──▶ what it starts, in the same group
//! ```

use crate::deadline::SharedDeadline;
use crate::hunt::Hunt;
use crate::processes;
use crate::watchdog;
use nix::sys::signal::{Signal, kill};
use nix::unistd::{Pid, setsid};
use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The mount points of cgroup v2: alone, or beside v1.
pub(crate) const MOUNTS: [&str; 2] = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified"];

#[derive(Debug, Clone)]
pub struct ControlGroup {
    dir: PathBuf,
}

impl ControlGroup {
    /// Creates a child of this process's cgroup. Needs root, or delegation (systemd: `Delegate=yes`).
    pub(crate) fn make() -> io::Result<Self> {
        let groups = fs::read_to_string("/proc/self/cgroup")?;
        let own = groups.lines().find_map(|line| line.strip_prefix("0::/"));
        let own = own.ok_or_else(|| io::Error::other("this system has none of version 2"))?;
        let is_mount = |mount: &&&str| Path::new(mount).join("cgroup.procs").exists();
        let mount = MOUNTS.iter().find(is_mount).ok_or_else(|| io::Error::other("none are mounted"))?;
        let parent = Path::new(mount).join(own);
        // Moving a process into a child cgroup also needs write access to the parent's `cgroup.procs`.
        File::options().write(true).open(parent.join("cgroup.procs"))?;
        // Add the time to the name: guards in different PID namespaces may have the same PID.
        let group =
            Self { dir: parent.join(format!("holdfast-{}-{}", std::process::id(), crate::boot_ms())) };
        fs::create_dir(&group.dir)?;
        group.check_usable().inspect_err(|_| remove_subtree(&group.dir))?;
        Ok(group)
    }

    fn check_usable(&self) -> io::Result<()> {
        // `cgroup.kill` needs Linux 5.14.
        File::options().write(true).open(self.dir.join("cgroup.kill"))?;
        // Fail below a threaded cgroup, such as a backend's, since no process can enter a child of one.
        match fs::read_to_string(self.dir.join("cgroup.type"))?.trim() {
            "domain" => Ok(()),
            _ => Err(io::Error::other("this process is in a threaded one")),
        }
    }

    pub fn reported(dir: PathBuf) -> Self {
        Self { dir }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn entrance(&self) -> io::Result<File> {
        File::options().write(true).open(self.dir.join("cgroup.procs"))
    }

    /// Forks a process that kills the group at the deadline, and as soon as this process has ended.
    pub(crate) fn watch(&self, deadline: &SharedDeadline) -> io::Result<Pid> {
        self.start_shell()
            .map_err(|e| io::Error::other(format!("cannot start /bin/sh as its watchdog: {e}")))
            .and_then(|()| {
                watchdog::start(watchdog::DISGUISED_NAME, deadline, || Hunt::run(|| Ok(!self.kill()?)))
            })
            .inspect_err(|_| remove_subtree(&self.dir))
    }

    /// Starts a shell that kills the group once this process and its forks have exited. Unlike the guard and
    /// the watchdog, a shell survives `kill -9 $(pidof holdfast)`, which selects by executable.
    fn start_shell(&self) -> io::Result<()> {
        let (input, kept_open) = io::pipe()?;
        let output = File::options().write(true).open(self.dir.join("cgroup.kill"))?;
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", "read _; echo 1", "lease-watchdog"]).env_clear();
        shell.stdin(input).stdout(output).stderr(Stdio::null());
        // SAFETY: the closure makes only async-signal-safe calls, and installs no handler.
        unsafe {
            shell.pre_exec(|| {
                // Make the watchdog shell survive the signals that a service manager sends to every process.
                // Ignore them instead of blocking them, since a shell may unblock them.
                for number in 1..=libc::SIGRTMAX() {
                    libc::signal(number, libc::SIG_IGN);
                }
                Ok(setsid().map(drop)?)
            });
        }
        // Drop the shell's handle: the guard kills and reaps it like any child once the cgroup is empty.
        shell.spawn()?;
        // Leak the pipe: its EOF at the guard's exit makes the shell kill the cgroup. It closes on exec.
        std::mem::forget(kept_open);
        Ok(())
    }

    /// Kills the group. Once it is empty, removes it and returns true; call this until then.
    pub fn kill(&self) -> io::Result<bool> {
        let killed = fs::write(self.dir.join("cgroup.kill"), "1");
        if self.is_empty()? {
            remove_subtree(&self.dir);
            return Ok(true);
        }
        killed.map(|()| false)
    }

    pub(crate) fn is_empty(&self) -> io::Result<bool> {
        let events = processes::if_there(fs::read_to_string(self.dir.join("cgroup.events")))?;
        Ok(events.is_none_or(|events| events.lines().any(|line| line == "populated 0")))
    }

    pub(crate) fn term(&self) -> io::Result<()> {
        let look = || {
            let mut members = Vec::new();
            for dir in subtree(&self.dir) {
                let pids = match fs::read_to_string(dir.join("cgroup.procs")) {
                    // Skip a removed child cgroup, or a threaded one, whose parent lists its processes.
                    Err(_) if dir != self.dir => continue,
                    pids => pids?,
                };
                for pid in pids.lines().filter_map(|pid| pid.parse().ok()) {
                    members.extend(processes::one(pid)?);
                }
            }
            Ok(members)
        };
        processes::visit_each(look, |process| {
            let _ = kill(Pid::from_raw(process.pid), Signal::SIGTERM);
            Ok(())
        })
    }
}

/// Returns `top` and its descendant cgroups (as made by a nested `holdfast run`), parents first.
pub(crate) fn subtree(top: &Path) -> Vec<PathBuf> {
    let (mut found, mut unread) = (Vec::new(), vec![top.to_owned()]);
    while let Some(dir) = unread.pop() {
        let entries = fs::read_dir(&dir).into_iter().flatten().flatten();
        unread.extend(entries.filter(|it| it.file_type().is_ok_and(|it| it.is_dir())).map(|it| it.path()));
        found.push(dir);
    }
    found
}

/// Removes a cgroup and its descendants, except those that still have processes. Ignores errors, since a
/// leftover empty cgroup costs little.
pub(crate) fn remove_subtree(top: &Path) {
    for dir in subtree(top).into_iter().rev() {
        let _ = fs::remove_dir(dir);
    }
}

/// Moves this process into the cgroup. Async-signal-safe.
pub(crate) fn enter(entrance: &File) -> io::Result<()> {
    // SAFETY: the descriptor is open and the buffer is valid. "0" means the writing process.
    let written = unsafe { libc::write(entrance.as_raw_fd(), c"0".as_ptr().cast(), 1) };
    if written == 1 { Ok(()) } else { Err(io::Error::last_os_error()) }
}
