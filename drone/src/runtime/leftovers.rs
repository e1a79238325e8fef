//! Kills and reaps the processes that a killed guard leaves behind.
//!
//! The drone is a child subreaper, so it inherits a dead guard's processes. Any child of the drone is such a
//! leftover, unless it is a guard or predates the drone (a shell may `exec` the drone).

use super::evidence::Suspects;
use crate::blocking::run_blocking;
use crate::disk::data_dir::{BackendsDir, ENV_BACKEND_DIR};
use crate::inherited::orphans::guards;
use crate::resources::ports::with_port_lock;
use holdfast_guard::WATCHDOG_NAME;
use holdfast_guard::hunt::{Hunt, end_child, hidden_children};
use holdfast_guard::processes::{self, Process};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::collections::HashSet;
use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tracing::warn;

/// How often to scan for a killed guard's processes, when nothing signals their exit.
pub(super) const HUNT_INTERVAL: Duration = Duration::from_millis(50);
/// Limits concurrent process scans, since reading a hung process's environment blocks a thread.
static LOOKS: Semaphore = Semaphore::const_new(8);

/// Tells a dead guard's processes from the drone's other children: live guards and inherited processes.
#[derive(Debug, Clone)]
pub(super) struct ChildRegistry {
    own_pid: i32,
    /// The child processes that existed before the drone started, each as its pid and [`Process::started`].
    inherited: Arc<HashSet<(i32, u64)>>,
    /// The child processes that existed before the drone started, and that `/proc` hides.
    inherited_hidden: Arc<[i32]>,
}

/// A guard's registration as a known child. Dropping it unregisters the guard and reaps it if it has exited.
#[derive(Debug)]
pub(super) struct KnownGuard {
    pub(super) pid: i32,
    /// The guard's [`Process::started`], or 0 if unknown. No process of the backend is older.
    pub(super) started: u64,
}

impl Drop for KnownGuard {
    fn drop(&mut self) {
        let mut known = guards();
        reap(self.pid);
        known.remove(&self.pid);
    }
}

impl ChildRegistry {
    pub(super) fn new() -> io::Result<Self> {
        let own_pid = Pid::this().as_raw();
        let children =
            processes::all()?.into_iter().filter(|p| p.parent == own_pid).map(|p| (p.pid, p.started));
        Ok(Self {
            own_pid,
            inherited: Arc::new(children.collect()),
            inherited_hidden: hidden_children()?.into(),
        })
    }

    /// Starts a guard. `start` returns its process id, and must not wait for the exec.
    pub(super) fn spawn(&self, start: impl FnOnce() -> io::Result<i32>) -> io::Result<KnownGuard> {
        let mut known = guards();
        let pid = with_port_lock(start)?;
        known.insert(pid);
        drop(known);
        let started = processes::one(pid).ok().flatten().map_or(0, |guard| guard.started);
        Ok(KnownGuard { pid, started })
    }

    /// Reaps the zombies that the drone has inherited from dead guards. After an error, the next call does.
    pub(super) fn reap(&self) {
        let left = processes::all().and_then(|all| self.left(&all)).unwrap_or_default();
        self.end(&left, |_| {});
    }

    /// Kills the processes whose `HOLDFAST_BACKEND_DIR` is `mark`, and those left by dead guards in which
    /// that variable names no backend of this drone. Spares processes known to have started before `since`.
    /// Returns true if it found any to kill. After an error, some may still run.
    pub(super) fn hunt(&self, mark: &str, since: u64) -> io::Result<bool> {
        let found_hidden = self.end_hidden()?;
        Ok(self.hunt_by(|pid| processes::variable(pid, ENV_BACKEND_DIR), mark, since)? || found_hidden)
    }

    /// Kills the children that we inherited from dead guards and that `/proc` hides. Returns true if any
    /// existed.
    fn end_hidden(&self) -> io::Result<bool> {
        if !prctl::get_child_subreaper()? {
            return Ok(false);
        }
        let mut hidden = hidden_children()?;
        let known = guards();
        hidden.retain(|pid| !known.contains(pid) && !self.inherited_hidden.contains(pid));
        hidden.iter().copied().for_each(end_child);
        Ok(!hidden.is_empty())
    }

    fn hunt_by(
        &self,
        mark_of: impl Fn(i32) -> io::Result<Option<Vec<u8>>>,
        mark: &str,
        since: u64,
    ) -> io::Result<bool> {
        let all = processes::all()?;
        let mut left = HashSet::new();
        for child in self.left(&all)? {
            left.insert(child.pid);
            left.extend(processes::descendants(&all, child.pid).iter().map(|p| p.pid));
        }
        let (targets, unseen) = split(&all, |process| {
            if process.started < since {
                return Ok(false);
            }
            let is_left = left.contains(&process.pid);
            let is_target = match mark_of(process.pid) {
                Ok(Some(found)) => is_own_mark(&found, mark).unwrap_or(is_left),
                Ok(None) => is_left,
                Err(_) if is_left => true,
                Err(e) => return Err(e),
            };
            if is_target {
                // Kill this process now, since examining the next one may be slow.
                self.end(&[*process], |pid| {
                    let _ = kill(pid, Signal::SIGKILL);
                });
            }
            Ok(is_target)
        });
        unseen.into_iter().next().map_or(Ok(!targets.is_empty()), |(_, e)| Err(e))
    }

    /// Returns the children in `all` that dead guards have left behind.
    fn left(&self, all: &[Process]) -> io::Result<Vec<Process>> {
        // A dead guard's processes become the drone's children only if the drone is a subreaper.
        if !prctl::get_child_subreaper()? {
            return Ok(Vec::new());
        }
        let known = guards();
        let is_known = |p: &Process| known.contains(&p.pid) || self.inherited.contains(&(p.pid, p.started));
        Ok(all.iter().filter(|p| p.parent == self.own_pid && !is_known(p)).copied().collect())
    }

    /// Calls `how` to end each of `processes`, and reaps the process. Skips any whose pid has been reused.
    fn end(&self, processes: &[Process], how: impl Fn(Pid)) {
        let _no_child_is_started = guards();
        for process in processes {
            let now = processes::one(process.pid).ok().flatten();
            if now.is_some_and(|now| now.started == process.started) {
                how(Pid::from_raw(process.pid));
                reap(process.pid);
            }
        }
    }
}

/// Compares a process's `HOLDFAST_BACKEND_DIR`, `found`, with a backend's, `own`. Returns `Some(true)` if it
/// is at or below `own`, `Some(false)` if it is another backend's on this drone, or else `None`.
fn is_own_mark(found: &[u8], own: &str) -> Option<bool> {
    let (found, own) = (Path::new(OsStr::from_bytes(found)), Path::new(own));
    if found.starts_with(own) {
        return Some(true);
    }
    // `own` is DIR/backends/ID/work.
    own.ancestors().nth(2).filter(|backends| found.starts_with(backends)).map(|_| false)
}

/// Returns the processes for which `fits` is true, and those for which it returns an error.
fn split(
    all: &[Process],
    fits: impl Fn(&Process) -> io::Result<bool>,
) -> (Vec<Process>, Vec<(Process, io::Error)>) {
    let (mut fitting, mut unseen) = (Vec::new(), Vec::new());
    for process in all {
        match fits(process) {
            Ok(true) => fitting.push(*process),
            Ok(false) => {}
            Err(e) => unseen.push((*process, e)),
        }
    }
    (fitting, unseen)
}

/// Kills a backend's guard and processes, until none is found and the guard's log is unlocked.
pub(super) async fn kill_leftovers(dirs: BackendsDir, backend: String) {
    let (id, mark) = (backend.clone(), dirs.mark(&backend));
    let look = move || {
        let (left, mut unseen) = split(&processes::all()?, |process| {
            if process.zombie {
                return Ok(false);
            }
            let found = processes::variable(process.pid, ENV_BACKEND_DIR)?;
            let is_left = found.is_some_and(|found| is_own_mark(&found, &mark) == Some(true))
                || is_of_guard(process.pid, &dirs, &id)?;
            if is_left {
                // Kill at once: examining the next process may take so long that this pid is reused.
                let _ = kill(Pid::from_raw(process.pid), ending_signal(process.pid)?);
            }
            Ok(is_left)
        });
        // Any exiting process may be unreadable in `/proc`. Ignore those that cannot be the backend's.
        if !unseen.is_empty() {
            let suspects = Suspects::of(&dirs, &id);
            unseen.retain(|(process, _)| suspects.include(process));
        }
        match unseen.into_iter().next() {
            Some((_, e)) => Err(e),
            None => Ok(!left.is_empty() || dirs.is_guarded(&id)),
        }
    };
    hunt_down(&backend, look).await;
}

/// Returns the signal that ends one of a guard's processes: SIGKILL, or SIGCONT for a container's watchdog,
/// which must run on to kill the container once the guard is dead, and then exits.
fn ending_signal(pid: i32) -> io::Result<Signal> {
    Ok(if processes::has_name(pid, WATCHDOG_NAME)? { Signal::SIGCONT } else { Signal::SIGKILL })
}

/// Calls `look` until it returns false, meaning that no process is left. A [`Hunt`] sets the pauses.
pub(super) async fn hunt_down(
    backend: &str,
    look: impl Fn() -> io::Result<bool> + Clone + Send + Sync + 'static,
) {
    let mut hunt = Hunt::default();
    loop {
        let looked = run_blocking(&LOOKS, look.clone()).await;
        let Some(pause) = hunt.next(looked, |problem| warn!(backend, "{problem}")) else { return };
        tokio::time::sleep(pause).await;
    }
}

/// Returns true if `pid` is `backend`'s guard or a fork of it, such as the PID namespace's init: it has the
/// guard's command line, and this drone's `guard.log` as stderr. An exiting process matches neither test.
fn is_of_guard(pid: i32, dirs: &BackendsDir, backend: &str) -> io::Result<bool> {
    let command = [b"holdfast-drone\0guard\0", backend.as_bytes(), b"\0"].concat();
    if processes::read(pid, "cmdline")?.is_none_or(|found| found != command) {
        return Ok(false);
    }
    let stderr = match processes::if_there(std::fs::read_link(format!("/proc/{pid}/fd/2"))) {
        Ok(stderr) => stderr,
        Err(e) => return if processes::is_foreign(pid)? { Ok(false) } else { Err(e) },
    };
    let log = dirs.guard_log(backend).into_os_string().into_vec();
    // The kernel appends this suffix to the path of an unlinked file.
    let removed = [log.as_slice(), b" (deleted)"].concat();
    Ok(stderr.is_some_and(|stderr| {
        let stderr = stderr.into_os_string().into_vec();
        stderr == log || stderr == removed
    }))
}

pub(super) fn reap(pid: i32) {
    let _ = processes::reap(Some(pid));
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::process::CommandExt;
    use std::time::Instant;

    /// Held by each test that starts or hunts processes: `cargo test` runs all tests in one process, whose hunts would end the
    /// processes of other tests.
    static ONE_HUNTER: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

    /// A process that is left to this one, with this mark or none.
    fn leave(mark: Option<&str>) -> Process {
        prctl::set_child_subreaper(true).unwrap();
        let mut shell = std::process::Command::new("sh");
        shell.args(["-c", "sleep 300 >&- 2>&- & echo $!"]).env_remove(ENV_BACKEND_DIR);
        let output = shell.envs(mark.map(|mark| (ENV_BACKEND_DIR, mark))).output().unwrap();
        let pid = String::from_utf8(output.stdout).unwrap().trim().parse().unwrap();
        let end = Instant::now() + Duration::from_secs(20);
        // Until it has replaced the shell's copy.
        while processes::read(pid, "cmdline").unwrap().is_none_or(|command| !command.starts_with(b"sleep")) {
            assert!(Instant::now() < end);
            std::thread::sleep(Duration::from_millis(5));
        }
        processes::one(pid).unwrap().unwrap()
    }

    fn lives(process: Process) -> bool {
        processes::one(process.pid).unwrap().is_some_and(|now| now.started == process.started && !now.zombie)
    }

    const OWN: &str = "/data/backends/mine/work";

    /// Unreadable processes count as unmarked. Otherwise any that is ending on the machine would fail the hunt, and hide
    /// what it has killed.
    fn hunt(family: &ChildRegistry, since: u64) -> bool {
        let mark_of = |pid| Ok(processes::variable(pid, ENV_BACKEND_DIR).unwrap_or_default());
        (0..500)
            .find_map(|_| {
                std::thread::sleep(Duration::from_millis(10));
                family.hunt_by(mark_of, OWN, since).ok()
            })
            .unwrap()
    }

    #[test]
    fn a_hunt_leaves_out_what_is_older_or_has_another_backends_mark() {
        let _alone = ONE_HUNTER.blocking_lock();
        let family = ChildRegistry::new().unwrap();
        let of_another = leave(Some("/data/backends/other/work"));
        assert!(!hunt(&family, 0));
        let unmarked = leave(None);
        assert!(!hunt(&family, unmarked.started + 1));
        assert!(lives(of_another) && lives(unmarked));
        assert!(hunt(&family, unmarked.started));
        while hunt(&family, 0) {}
        assert!(lives(of_another) && !lives(unmarked));
        family.end(&[of_another], |pid| kill(pid, Signal::SIGKILL).unwrap());
    }

    #[test]
    fn a_process_that_has_changed_its_mark_is_found() {
        let is_own = |found: &str| is_own_mark(found.as_bytes(), OWN);
        assert_eq!((is_own(OWN), is_own(&format!("{OWN}/below"))), (Some(true), Some(true)));
        assert_eq!(is_own("/data/backends/other/work"), Some(false));
        // Of no backend: it counts as unmarked.
        assert_eq!((is_own("/elsewhere"), is_own("")), (None, None));
    }

    /// A watchdog must kill the container before it exits. The programs here only imitate it and its guard.
    #[tokio::test]
    async fn a_watchdog_is_woken_and_not_killed_with_its_guard() {
        let _alone = ONE_HUNTER.lock().await;
        let dir = tempfile::tempdir().unwrap();
        let dirs = crate::disk::data_dir::DataDir::open(dir.path()).unwrap().backends();
        let log = dirs.create("ba").unwrap().guard_log;
        let script = "trap ': > $$.woken; exit 0' CONT; : > $$.ready; while :; do sleep 0.02; done";
        std::fs::write(dir.path().join("guard"), script).unwrap();
        let start = |name: &str| {
            let program = dir.path().join(name);
            std::fs::copy("/bin/sh", &program).unwrap();
            let mut command = std::process::Command::new(program);
            command.arg0("holdfast-drone").args(["guard", "ba"]).current_dir(dir.path());
            command.stderr(std::fs::File::create(&log).unwrap());
            // The hunts of other tests in this process spare it.
            command.env(ENV_BACKEND_DIR, "/data/backends/other/work");
            with_port_lock(|| command.spawn()).unwrap()
        };
        let (mut guard, mut watchdog) = (start("holdfast-drone"), start(WATCHDOG_NAME.to_str().unwrap()));
        let end = Instant::now() + Duration::from_secs(20);
        for process in [&guard, &watchdog] {
            while !dir.path().join(format!("{}.ready", process.id())).exists() {
                assert!(Instant::now() < end);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        tokio::time::timeout(Duration::from_secs(20), kill_leftovers(dirs, "ba".into())).await.unwrap();
        // Another test may have reaped them.
        let _ = (guard.wait(), watchdog.wait());
        let was_woken =
            [guard, watchdog].map(|process| dir.path().join(format!("{}.woken", process.id())).exists());
        assert_eq!(was_woken, [false, true]);
    }

    #[test]
    fn nothing_is_read_of_a_process_while_guards_cannot_be_started() {
        let _alone = ONE_HUNTER.blocking_lock();
        let family = ChildRegistry::new().unwrap();
        let mark_of = |_| {
            assert!(crate::inherited::orphans::GUARDS.try_lock().is_some());
            Ok(None)
        };
        family.hunt_by(mark_of, OWN, 0).unwrap();
    }

    #[test]
    fn a_process_whose_number_means_another_one_by_now_is_spared() {
        let _alone = ONE_HUNTER.blocking_lock();
        let family = ChildRegistry::new().unwrap();
        let other = leave(None);
        let before = Process { started: other.started - 1, ..other };
        family.end(&[before], |pid| kill(pid, Signal::SIGKILL).unwrap());
        assert!(lives(other));
        family.end(&[other], |pid| kill(pid, Signal::SIGKILL).unwrap());
    }
}
