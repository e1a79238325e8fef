//! Finds the isolated backends of earlier drones in `/proc`, so that a stopped or slow guard delays nothing.

use super::Attached;
use crate::disk::data_dir::{BackendsDir, file_id};
use crate::disk::disk_tasks;
use crate::inherited::adopt::ProcessHandle;
use futures::future::join_all;
use holdfast_guard::HeldNamespace;
use holdfast_guard::processes::{self, if_there};
use std::collections::HashMap;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use tracing::warn;

#[derive(Debug)]
pub struct Survivors {
    dirs: BackendsDir,
    /// The router's network namespace, to which all these backends are linked.
    router: Option<OwnedFd>,
    guards: Vec<(String, ProcessHandle)>,
}

impl Survivors {
    pub fn find(dirs: BackendsDir) -> Self {
        let mut router = None;
        let mut guards = Vec::new();
        for (backend, pids) in dirs.earlier_guards.get().into_iter().flat_map(|all| all.processes()) {
            match isolating_guard(&dirs, backend, pids) {
                Ok(Some((guard, its_router))) => {
                    router = Some(its_router);
                    guards.push((backend.clone(), guard));
                }
                Ok(None) => {}
                Err(e) => {
                    warn!(backend, "cannot tell if the backend is isolated; it may lose its network: {e}")
                }
            }
        }
        Self { dirs, router, guards }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.guards.is_empty()
    }

    pub(super) fn router(&self) -> io::Result<Option<OwnedFd>> {
        self.router.as_ref().map(OwnedFd::try_clone).transpose()
    }

    /// Keeps each network link in `found` until its backend's guard exits. Releases those without a guard.
    pub(super) async fn keep_attached(self, found: Vec<Attached>) {
        let mut unclaimed: HashMap<u16, Attached> =
            found.into_iter().map(|it| (it.attachment.address.port(), it)).collect();
        let mut tasks = Vec::new();
        let mut without_journal = Vec::new();
        for (backend, guard) in self.guards {
            let dirs = self.dirs.clone();
            let Ok(Some(record)) = disk_tasks::run(move || dirs.last_record(&backend)).await else {
                without_journal.push(guard);
                continue;
            };
            let attached = unclaimed.remove(&record.address.port());
            tasks.push(tokio::spawn(async move {
                let _ = guard.ended().await;
                drop(attached);
            }));
        }
        // Without a journal, a backend's port is unknown, so any link in `unclaimed` may be its own. Keep
        // them all until every such backend's guard has exited.
        for guard in without_journal {
            let _ = guard.ended().await;
        }
        drop(unclaimed);
        join_all(tasks).await;
    }
}

/// Returns the guard among `pids` and its router namespace, if the backend is isolated and belongs to `dirs`.
fn isolating_guard(
    dirs: &BackendsDir,
    backend: &str,
    pids: &[i32],
) -> io::Result<Option<(ProcessHandle, OwnedFd)>> {
    let Some(log) = if_there(fs::metadata(dirs.guard_log(backend)))? else { return Ok(None) };
    for pid in pids {
        let Some(router) = HeldNamespace::Router.open(*pid)? else { continue };
        // Match the guard by its log file, since another cluster's drone may have a backend with the same id.
        let stderr = if_there(fs::metadata(format!("/proc/{pid}/fd/2")))?;
        let is_ours = stderr.is_some_and(|stderr| file_id(&stderr) == file_id(&log));
        let is_fork = processes::one(*pid)?.is_none_or(|process| pids.contains(&process.parent));
        if is_ours && !is_fork {
            let guard = if_there(ProcessHandle::new(*pid))?;
            return Ok(guard.map(|guard| (guard, router.into())));
        }
    }
    Ok(None)
}
