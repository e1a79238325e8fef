//! What a killed guard leaves behind, and how it is ended and reaped.
//!
//! The drone is a child subreaper: what a dead guard has started comes to it. So every child of the drone that is no
//! guard (and was not there before the drone: a shell may `exec` it) was left by a guard.

use super::evidence::Suspects;
use crate::disk::data_dir::{BackendsDir, ENV_BACKEND_DIR};
use crate::inherited::orphans::guards;
use crate::resources::ports::between_trials;
use holdfast_agent::{Content, Record};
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
use tokio::task::spawn_blocking;
use tracing::warn;

/// How often to scan for the processes of a killed guard's backend, where nothing signals their exit.
pub(super) const HUNT_INTERVAL: Duration = Duration::from_millis(50);
/// Looks at the machine's processes that are made at a time. A process that hangs can delay the
/// thread that reads its environment, and other work needs threads too.
static LOOKS: Semaphore = Semaphore::const_new(8);

/// The children of this process that are no orphans of a guard: guards, and those older than the drone.
#[derive(Debug, Clone)]
pub(super) struct Family {
    own_pid: i32,
    /// The children from before the start, each with its number and [`Process::started`].
    inherited: Arc<HashSet<(i32, u64)>>,
    /// Those that `/proc` hides.
    inherited_hidden: Arc<[i32]>,
}

/// A guard that counts as known until this is dropped, which reaps it if it has ended.
#[derive(Debug)]
pub(super) struct KnownGuard {
    pub(super) pid: i32,
    /// The start time, as in [`Process::started`], or 0 if unknown. All of the backend is younger.
    pub(super) started: u64,
}

impl Drop for KnownGuard {
    fn drop(&mut self) {
        let mut known = guards();
        reap(self.pid);
        known.remove(&self.pid);
    }
}

impl Family {
    /// With the children that are there already.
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
        let pid = between_trials(start)?;
        known.insert(pid);
        drop(known);
        let started = processes::one(pid).ok().flatten().map_or(0, |guard| guard.started);
        Ok(KnownGuard { pid, started })
    }

    /// Reaps what was left and has ended. What cannot be looked at now is reaped the next time.
    pub(super) fn reap(&self) {
        let left = processes::all().and_then(|all| self.left(&all)).unwrap_or_default();
        self.end(&left, |_| {});
    }

    /// Kills the processes that have the backend's mark in their environment, and orphans with no mark of
    /// this drone. Spares those of other backends, and those older than `since`, the guard's start. Returns
    /// whether it found any. After an error more may be left.
    pub(super) fn hunt(&self, dirs: &BackendsDir, backend: &str, since: u64) -> io::Result<bool> {
        let found_hidden = self.end_hidden()?;
        Ok(self.hunt_by(|pid| mark_of(pid, dirs, backend), &dirs.mark(backend), since)? || found_hidden)
    }

    /// Kills the children that were left behind and that `/proc` hides; whether there were any.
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
                // At once: the look at the next process may take long.
                self.end(&[*process], |pid| {
                    let _ = kill(pid, Signal::SIGKILL);
                });
            }
            Ok(is_target)
        });
        unseen.into_iter().next().map_or(Ok(!targets.is_empty()), |(_, e)| Err(e))
    }

    /// The children that were left behind.
    fn left(&self, all: &[Process]) -> io::Result<Vec<Process>> {
        // In a process that is no subreaper, other children are its own business.
        if !prctl::get_child_subreaper()? {
            return Ok(Vec::new());
        }
        let known = guards();
        let is_known = |p: &Process| known.contains(&p.pid) || self.inherited.contains(&(p.pid, p.started));
        Ok(all.iter().filter(|p| p.parent == self.own_pid && !is_known(p)).copied().collect())
    }

    /// Does this to processes that were seen before, and reaps them, unless their numbers mean others by now.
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

/// The mark of a process. Drones of commit 8c4fa31 set none, and their journals have no data id: a process with the id and the
/// token of such a backend counts as marked for it.
fn mark_of(pid: i32, dirs: &BackendsDir, backend: &str) -> io::Result<Option<Vec<u8>>> {
    let (mark, has) = (processes::variable(pid, ENV_BACKEND_DIR)?, |name, value: &str| {
        processes::variable(pid, name).map(|found| found.as_deref() == Some(value.as_bytes()))
    });
    if mark.is_none()
        && has("SESSION_BACKEND_ID", backend)?
        && let Content::Bytes(journal) = dirs.look(backend)?.journal
        && let Ok(Record { data_id: None, token, .. }) = Record::decode(&journal)
        && has("SESSION_BACKEND_FENCING_TOKEN", &token.to_string())?
    {
        return Ok(Some(dirs.mark(backend).into_bytes()));
    }
    Ok(mark)
}

/// Whether the mark `found` is that of the backend with the mark `own`, or of another backend of this drone; none if it is
/// neither. A mark is the backend's own directory. A process may change its mark, so one that names something below that
/// directory is the backend's as well.
fn is_own_mark(found: &[u8], own: &str) -> Option<bool> {
    let (found, own) = (Path::new(OsStr::from_bytes(found)), Path::new(own));
    if found.starts_with(own) {
        return Some(true);
    }
    // `own` is DIR/backends/ID/work.
    own.ancestors().nth(2).filter(|backends| found.starts_with(backends)).map(|_| false)
}

/// Those that fit, and those that could not be judged.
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

/// Kills a backend's guard, also that of an earlier drone, and what has the backend's mark in its environment, until nothing is
/// found any more and nothing holds the backend's directory.
pub(super) async fn end_left(dirs: BackendsDir, backend: String) {
    let (id, mark) = (backend.clone(), dirs.mark(&backend));
    let look = move || {
        let (left, mut unseen) = split(&processes::all()?, |process| {
            if process.zombie {
                return Ok(false);
            }
            let found = mark_of(process.pid, &dirs, &id)?;
            let is_left = found.is_some_and(|found| is_own_mark(&found, &mark) == Some(true))
                || is_of_guard(process.pid, &dirs, &id)?;
            if is_left {
                // Kill at once: examining the next process may take so long that this pid is reused.
                let _ = kill(Pid::from_raw(process.pid), ending_signal(process.pid)?);
            }
            Ok(is_left)
        });
        // Any process on the machine may hang in its exit.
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

/// The signal that ends one of a guard's processes. A watchdog only has to be resumed: once the guard is
/// dead, it kills the container without the engine and exits.
fn ending_signal(pid: i32) -> io::Result<Signal> {
    Ok(if processes::has_name(pid, WATCHDOG_NAME)? { Signal::SIGCONT } else { Signal::SIGKILL })
}

/// Runs a [`Hunt`] until nothing is left.
pub(super) async fn hunt_down(
    backend: &str,
    look: impl Fn() -> io::Result<bool> + Clone + Send + Sync + 'static,
) {
    let mut hunt = Hunt::default();
    loop {
        let (permit, look) = (LOOKS.acquire().await, look.clone());
        let looked = spawn_blocking(move || {
            let _permit = permit;
            look()
        });
        let looked = looked.await.map_err(io::Error::other).flatten();
        let Some(pause) = hunt.next(looked, |problem| warn!(backend, "{problem}")) else { return };
        tokio::time::sleep(pause).await;
    }
}

/// Whether a process is a backend's guard, or was forked by it (as the namespace's init is): by its command line, which
/// is cheap, and by its standard error, which is the log in this backend's directory and no other drone's. One that is ending
/// shows neither.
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
    // The kernel says so of a file that was removed.
    let removed = [log.as_slice(), b" (deleted)"].concat();
    Ok(stderr.is_some_and(|stderr| {
        let stderr = stderr.into_os_string().into_vec();
        stderr == log || stderr == removed
    }))
}

/// Reaps a process that has ended, if it is a child of this process.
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
    fn hunt(family: &Family, since: u64) -> bool {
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
        let family = Family::new().unwrap();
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

    #[tokio::test]
    async fn what_a_dead_guard_of_8c4fa31_has_left_is_found_by_id_and_token() {
        let _alone = ONE_HUNTER.lock().await;
        let dir = tempfile::tempdir().unwrap();
        let dirs = crate::DataDir::open(dir.path()).unwrap().backends();
        // As that commit wrote it.
        let json = r#"{"boot_id":"b","backend":"ba-of-8c4fa31","key":{"name":"k","namespace":"","tag":""},"token":5,"address":"127.0.0.1:9","soft_boot_ms":1,"hard_boot_ms":2}"#;
        let journal = serde_json::from_str::<Record>(json).unwrap().encode().unwrap();
        std::fs::write(dirs.create("ba-of-8c4fa31").unwrap().dir.join("journal"), journal).unwrap();
        let [mut own, mut of_another_cluster] = ["5", "6"].map(|token| {
            let env = [("SESSION_BACKEND_ID", "ba-of-8c4fa31"), ("SESSION_BACKEND_FENCING_TOKEN", token)];
            std::process::Command::new("sleep")
                .arg("30")
                .envs(env)
                .env_remove(ENV_BACKEND_DIR)
                .spawn()
                .unwrap()
        });
        end_left(dirs, "ba-of-8c4fa31".to_owned()).await;
        let ended = [&mut own, &mut of_another_cluster].map(|child| child.try_wait().unwrap().is_some());
        for mut child in [own, of_another_cluster] {
            let _ = (child.kill(), child.wait());
        }
        assert_eq!(ended, [true, false]);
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
            between_trials(|| command.spawn()).unwrap()
        };
        let (mut guard, mut watchdog) = (start("holdfast-drone"), start(WATCHDOG_NAME.to_str().unwrap()));
        let end = Instant::now() + Duration::from_secs(20);
        for process in [&guard, &watchdog] {
            while !dir.path().join(format!("{}.ready", process.id())).exists() {
                assert!(Instant::now() < end);
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        }
        tokio::time::timeout(Duration::from_secs(20), end_left(dirs, "ba".into())).await.unwrap();
        // Another test may have reaped them.
        let _ = (guard.wait(), watchdog.wait());
        let was_woken =
            [guard, watchdog].map(|process| dir.path().join(format!("{}.woken", process.id())).exists());
        assert_eq!(was_woken, [false, true]);
    }

    #[test]
    fn nothing_is_read_of_a_process_while_guards_cannot_be_started() {
        let _alone = ONE_HUNTER.blocking_lock();
        let family = Family::new().unwrap();
        let mark_of = |_| {
            assert!(crate::inherited::orphans::GUARDS.try_lock().is_some());
            Ok(None)
        };
        family.hunt_by(mark_of, OWN, 0).unwrap();
    }

    #[test]
    fn a_process_whose_number_means_another_one_by_now_is_spared() {
        let _alone = ONE_HUNTER.blocking_lock();
        let family = Family::new().unwrap();
        let other = leave(None);
        let before = Process { started: other.started - 1, ..other };
        family.end(&[before], |pid| kill(pid, Signal::SIGKILL).unwrap());
        assert!(lives(other));
        family.end(&[other], |pid| kill(pid, Signal::SIGKILL).unwrap());
    }
}
