//! The processes that a guard holds, and how they are ended when it has died.

use crate::disk::data_dir::BackendsDir;
use crate::inherited::adopt::pidfd;
use crate::runtime::evidence::note_init;
use crate::runtime::guard_process::GuardProcess;
use crate::runtime::leftovers::{Family, HUNT_INTERVAL, hunt_down, reap};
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

/// What is known of the thing that holds the backend.
enum Contained {
    /// Nothing was started yet.
    Unknown,
    /// The namespace's init, and a handle on it that is readable once the namespace is empty.
    Namespace(i32, OwnedFd),
    /// The namespace's init; its handle could not be had.
    NamespaceByPid(i32),
    /// The namespace is empty.
    NamespaceGone,
    /// No namespace.
    Tree,
}

impl Contained {
    fn in_namespace(init_pid: i32, handle: io::Result<OwnedFd>) -> Self {
        match handle {
            Ok(fd) => Self::Namespace(init_pid, fd),
            Err(e) if e.raw_os_error() == Some(libc::ESRCH) => Self::NamespaceGone,
            // Too many open files, no memory, an old kernel: that says nothing about the init.
            Err(e) => {
                warn!(init_pid, "no handle on a namespace's init: {e}");
                Self::NamespaceByPid(init_pid)
            }
        }
    }
}

/// The processes of one backend.
pub(super) struct HeldProcesses<'a> {
    dirs: &'a BackendsDir,
    family: &'a Family,
    backend: &'a str,
    contained: Contained,
    /// For the end of the main process.
    main: Option<AsyncFd<OwnedFd>>,
    main_pid: Option<i32>,
    /// When their guard was started, as `KnownGuard::started`.
    since: u64,
    /// Their port, if they have a network namespace of their own.
    pub(super) isolated_port: Option<u16>,
}

impl Held for HeldProcesses<'_> {
    fn reported(&mut self, report: &Report, guard: &GuardProcess) -> Option<Observation> {
        let backend = self.backend;
        match report {
            Report::Contained { init_pid } => {
                // An adopted guard has reported it long ago: the number may mean another process by now.
                let is_gone = match guard {
                    GuardProcess::Adopted(guard) => guard.has_child(*init_pid).is_ok_and(|is_init| !is_init),
                    GuardProcess::Child(_) => false,
                };
                self.contained = if is_gone {
                    Contained::NamespaceGone
                } else {
                    Contained::in_namespace(*init_pid, pidfd(*init_pid))
                };
                if matches!(guard, GuardProcess::Child(_)) {
                    note_init(self.dirs, backend, *init_pid);
                }
            }
            Report::Uncontained { problem } => {
                warn!(backend, "{problem}");
                self.contained = Contained::Tree;
            }
            Report::Started { pid } => {
                self.main_pid = Some(*pid);
                // SAFETY: an OwnedFd is the same open descriptor until it is dropped.
                let main = pidfd(*pid).and_then(|fd| unsafe {
                    AsyncFd::register_with_interest(fd, Interest::READABLE).map_err(Into::into)
                });
                // Without it a guard that is stopped keeps its key, and nothing worse.
                self.main = main.inspect_err(|e| debug!(backend, "its end is not seen: {e}")).ok();
                return self
                    .isolated_port
                    .map(|port| Observation::ConnectionsAt(ScanTarget { pid: Some(*pid), port }));
            }
            _ => {}
        }
        None
    }

    fn main_process(&self) -> Option<&AsyncFd<OwnedFd>> {
        self.main.as_ref()
    }
}

impl<'a> HeldProcesses<'a> {
    /// Nothing was started yet, or it is not known yet.
    pub(super) fn new(dirs: &'a BackendsDir, family: &'a Family, backend: &'a str, since: u64) -> Self {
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

    /// After the guard's death: waits until the kernel or this drone has ended what the guard held. `is_adopted`: an earlier
    /// drone has started the guard.
    pub(super) async fn end(mut self, is_adopted: bool) -> Left {
        // The orphans of an inherited guard do not come to this process, so only marks identify them.
        let may_miss = is_adopted && matches!(self.contained, Contained::Tree | Contained::Unknown);
        match std::mem::replace(&mut self.contained, Contained::NamespaceGone) {
            Contained::Namespace(init_pid, fd) => self.wait_for_namespace(init_pid, fd).await,
            Contained::NamespaceByPid(init_pid) => self.poll_namespace(init_pid).await,
            Contained::NamespaceGone => {}
            Contained::Unknown | Contained::Tree => {
                let (family, dirs, since) = (self.family.clone(), self.dirs.clone(), self.since);
                let backend = self.backend.to_owned();
                hunt_down(self.backend, move || family.hunt(&dirs, &backend, since)).await;
            }
        }
        if may_miss { Left::Unknown } else { Left::Nothing }
    }

    /// The init dies with its guard, but is gone only when everything in its namespace is reaped.
    async fn wait_for_namespace(&self, init_pid: i32, fd: OwnedFd) {
        // SAFETY: an OwnedFd is the same open descriptor until it is dropped.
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

    /// Reaps the main process, which this one has inherited from the guard. Its pid is unknown if the guard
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
        let family = Family::new().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let dirs = crate::disk::data_dir::DataDir::open(dir.path()).unwrap().backends();
        let mut init = std::process::Command::new("sleep").arg("300").spawn().unwrap();
        let pid = i32::try_from(init.id()).unwrap();
        let mut held = HeldProcesses::new(&dirs, &family, "ba", 0);
        held.contained = Contained::NamespaceByPid(pid);
        let ending = held.end(false);
        tokio::pin!(ending);
        assert!(tokio::time::timeout(HUNT_INTERVAL * 3, &mut ending).await.is_err(), "it is alive");
        init.kill().unwrap();
        let left = tokio::time::timeout(Duration::from_secs(20), ending).await.unwrap();
        assert_eq!(left, Left::Nothing);
        assert!(init.wait().is_err(), "it is reaped");
    }
}
