//! Tracks a guard's processes, and kills them if the guard dies.

use crate::disk::data_dir::BackendsDir;
use crate::inherited::adopt::{ProcessHandle, pidfd};
use crate::runtime::evidence::note_init;
use crate::runtime::leftovers::{ChildRegistry, HUNT_INTERVAL, hunt_down, reap};
use crate::runtime::watcher::Held;
use holdfast_agent::{Left, Observation, ScanTarget};
use holdfast_guard::Report;
use nix::errno::Errno;
use nix::sys::signal::kill;
use nix::unistd::Pid;
use std::io;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tracing::{debug, warn};

/// How a backend's processes are contained, as far as the guard has reported.
enum Contained {
    /// The guard has not yet reported whether the backend has a PID namespace.
    Unknown,
    /// The backend has a PID namespace. Holds the pid and pidfd of its init, which is the last to exit.
    Namespace(i32, OwnedFd),
    /// The backend has a PID namespace, but no pidfd could be opened for its init, which has this pid.
    NamespaceByPid(i32),
    /// The backend's PID namespace is empty.
    NamespaceGone,
    /// The backend is a plain process tree, without a PID namespace.
    Tree,
}

impl Contained {
    fn in_namespace(init_pid: i32, handle: io::Result<OwnedFd>) -> Self {
        match handle {
            Ok(fd) => Self::Namespace(init_pid, fd),
            Err(e) if e.raw_os_error() == Some(libc::ESRCH) => Self::NamespaceGone,
            // Other errors (no descriptors, no memory, an old kernel) do not mean that the init is gone.
            Err(e) => {
                warn!(init_pid, "cannot open a pidfd for a namespace's init: {e}");
                Self::NamespaceByPid(init_pid)
            }
        }
    }
}

pub(super) struct HeldProcesses<'a> {
    dirs: &'a BackendsDir,
    family: &'a ChildRegistry,
    backend: &'a str,
    contained: Contained,
    /// A pidfd that signals the main process's exit.
    main: Option<ProcessHandle>,
    main_pid: Option<i32>,
    /// The guard's start time, as in `KnownGuard::started`, or `None` if an earlier drone started it.
    since: Option<u64>,
    /// The backend's port, if it has its own network namespace.
    pub(super) isolated_port: Option<u16>,
}

impl Held for HeldProcesses<'_> {
    fn reported(&mut self, report: &Report, guard: &ProcessHandle) -> Option<Observation> {
        let backend = self.backend;
        match report {
            Report::Contained { init_pid } => {
                // An adopted guard replays this report from the backend's start. If `init_pid` is no longer
                // the guard's child, the init has exited, and another process may have its pid.
                let is_gone = self.is_adopted() && guard.has_child(*init_pid).is_ok_and(|is_init| !is_init);
                self.contained = if is_gone {
                    Contained::NamespaceGone
                } else {
                    Contained::in_namespace(*init_pid, pidfd(*init_pid))
                };
                if !self.is_adopted() {
                    note_init(self.dirs, backend, *init_pid);
                }
            }
            Report::Uncontained { problem } => {
                warn!(backend, "{problem}");
                self.contained = Contained::Tree;
            }
            Report::Started { pid } => {
                self.main_pid = Some(*pid);
                let main = ProcessHandle::new(*pid);
                // Tolerate a failure: the pidfd only serves to notice the backend's exit if the guard hangs.
                self.main = main.inspect_err(|e| debug!(backend, "cannot watch the main process: {e}")).ok();
                return self
                    .isolated_port
                    .map(|port| Observation::ConnectionsAt(ScanTarget { pid: Some(*pid), port }));
            }
            _ => {}
        }
        None
    }

    fn main_process(&self) -> Option<&ProcessHandle> {
        self.main.as_ref()
    }
}

impl<'a> HeldProcesses<'a> {
    pub(super) fn new(
        dirs: &'a BackendsDir,
        family: &'a ChildRegistry,
        backend: &'a str,
        since: Option<u64>,
    ) -> Self {
        Self {
            dirs,
            family,
            backend,
            contained: Contained::Unknown,
            main: None,
            main_pid: None,
            since,
            isolated_port: None,
        }
    }

    fn is_adopted(&self) -> bool {
        self.since.is_none()
    }

    /// Kills the processes of a dead guard and waits for them.
    pub(super) async fn end(mut self) -> Left {
        // If an earlier drone started the guard, its orphans do not become this drone's children. Without a
        // PID namespace, the search below can find them only by their environment, so it may miss some.
        let may_miss = self.is_adopted() && matches!(self.contained, Contained::Tree | Contained::Unknown);
        match std::mem::replace(&mut self.contained, Contained::NamespaceGone) {
            Contained::Namespace(init_pid, fd) => self.wait_for_namespace(init_pid, fd).await,
            Contained::NamespaceByPid(init_pid) => self.poll_namespace(init_pid).await,
            Contained::NamespaceGone => {}
            Contained::Unknown | Contained::Tree => {
                let family = self.family.clone();
                let mark = self.dirs.mark(self.backend);
                let since = self.since.unwrap_or(0);
                hunt_down(self.backend, move || family.hunt(&mark, since)).await;
            }
        }
        if may_miss { Left::Unknown } else { Left::Nothing }
    }

    /// Waits for the PID namespace's init. It is killed with its guard, but exits only after all other
    /// processes in the namespace are reaped.
    async fn wait_for_namespace(&self, init_pid: i32, fd: OwnedFd) {
        // SAFETY: an `OwnedFd` keeps the same open descriptor until it is dropped.
        let init = match unsafe { AsyncFd::register_with_interest(fd, Interest::READABLE) } {
            Ok(init) => init,
            Err(e) => {
                warn!(backend = self.backend, "cannot wait for the namespace: {e}");
                self.poll_namespace(init_pid).await;
                return;
            }
        };
        let mut looks = tokio::time::interval(HUNT_INTERVAL);
        loop {
            self.reap_main();
            tokio::select! {
                ended = init.readable() => {
                    if let Err(e) = ended {
                        warn!(backend = self.backend, "cannot wait for the namespace: {e}");
                        self.poll_namespace(init_pid).await;
                    }
                    reap(init_pid);
                    return;
                }
                _ = looks.tick() => {}
            }
        }
    }

    async fn poll_namespace(&self, init_pid: i32) {
        loop {
            self.reap_main();
            reap(init_pid);
            if kill(Pid::from_raw(init_pid), None) == Err(Errno::ESRCH) {
                return;
            }
            tokio::time::sleep(HUNT_INTERVAL).await;
        }
    }

    /// Reaps the main process, which the drone has inherited from the guard. Its pid is unknown if the guard
    /// was killed between the fork and its report.
    fn reap_main(&self) {
        match self.main_pid {
            Some(pid) => reap(pid),
            None => self.family.reap(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn only_a_process_that_is_not_there_is_gone() {
        let error = |code| Err(io::Error::from_raw_os_error(code));
        for code in [libc::EMFILE, libc::ENFILE, libc::ENOMEM, libc::ENOSYS, libc::EPERM] {
            assert!(
                matches!(Contained::in_namespace(7, error(code)), Contained::NamespaceByPid(7)),
                "{code}"
            );
        }
        assert!(matches!(Contained::in_namespace(7, error(libc::ESRCH)), Contained::NamespaceGone));
        let own = Pid::this().as_raw();
        assert!(matches!(Contained::in_namespace(own, pidfd(own)), Contained::Namespace(_, _)));
    }

    #[tokio::test]
    async fn an_init_without_a_handle_is_waited_for_by_its_number() {
        let family = ChildRegistry::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let dirs = crate::disk::data_dir::DataDir::open(dir.path()).unwrap().backends();
        let mut init = std::process::Command::new("sleep").arg("300").spawn().unwrap();
        let pid = i32::try_from(init.id()).unwrap();
        let mut held = HeldProcesses::new(&dirs, &family, "ba", Some(0));
        held.contained = Contained::NamespaceByPid(pid);
        let ending = held.end();
        tokio::pin!(ending);
        assert!(tokio::time::timeout(HUNT_INTERVAL * 3, &mut ending).await.is_err(), "it is alive");
        init.kill().unwrap();
        let left = tokio::time::timeout(Duration::from_secs(20), ending).await.unwrap();
        assert_eq!(left, Left::Nothing);
        assert!(init.wait().is_err(), "it is reaped");
    }
}
