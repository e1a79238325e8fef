//! Tracks a container's state from its guard's reports.

use super::engine::Engine;
use crate::inherited::adopt::ProcessHandle;
use crate::runtime::permit;
use crate::runtime::watcher::Held;
use holdfast_agent::{Observation, ScanTarget};
use holdfast_guard::Report;
use holdfast_guard::container_processes::Init;
use std::path::{Path, PathBuf};
use tokio::sync::watch;
use tracing::warn;

pub(super) struct HeldContainer<'a> {
    engine: &'a Engine,
    container: &'a str,
    permit: &'a Path,
    is_running: watch::Sender<bool>,
    /// The container's first process was seen by this drone.
    pub(super) seen: bool,
}

impl<'a> HeldContainer<'a> {
    /// Creates the container's tracker, and a channel that tells whether the container is running.
    pub(super) fn new(
        engine: &'a Engine,
        container: &'a str,
        permit: &'a Path,
    ) -> (Self, watch::Receiver<bool>) {
        let (is_running, runs) = watch::channel(false);
        (Self { engine, container, permit, is_running, seen: false }, runs)
    }
}

/// Recreates the source of the permit's mount, which was removed to block restarts, since `docker cp` fails
/// without it. Does so only on Docker, the only engine where a missing device file blocks restarts instead.
async fn allow_copying(engine: Engine, permit: PathBuf) {
    if engine.is_docker().await {
        tokio::task::spawn_blocking(move || {
            if let Err(e) = permit::allow_copying(&permit) {
                warn!(permit = %permit.display(), "docker cp will fail for this container: {e}");
            }
        });
    }
}

impl Held for HeldContainer<'_> {
    fn reported(&mut self, report: &Report, _guard: &ProcessHandle) -> Option<Observation> {
        match report {
            Report::Started { pid } => {
                self.is_running.send_replace(true);
                tokio::spawn(allow_copying(self.engine.clone(), self.permit.to_owned()));
                if *pid <= 0 {
                    return None;
                }
                self.seen = matches!(Init::open(self.container, *pid), Ok(Some(_)));
                // Remote connections arrive through NAT, so they appear only in the container's TCP tables.
                Some(Observation::ConnectionsAt(ScanTarget {
                    pid: Some(*pid),
                    port: holdfast_api::drone::CONTAINER_PORT,
                }))
            }
            Report::NotStarted { .. } | Report::Exited { .. } => {
                self.is_running.send_replace(false);
                None
            }
            _ => None,
        }
    }
}
