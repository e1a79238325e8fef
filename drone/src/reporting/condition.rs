//! The drone's health checks of its machine. The controllers prefer other drones while a check fails.
//!
//! Each check runs in its own task, one attempt at a time, so a hung check delays no other and holds one
//! thread at most. Each change of a result costs a Raft log entry, so messages must be stable.

use crate::isolation::Isolation;
use crate::random_id::random_id;
use crate::resources::memory::MemoryPool;
use crate::resources::ports::own_ip;
use crate::runtime::Runtime;
use holdfast_api::DroneCondition;
use holdfast_api::backend::message;
use holdfast_link::interfaces::public_addresses;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

const INTERVAL: Duration = Duration::from_secs(4);
/// Minimum interval between runs of a health check, when failed backend starts trigger it early.
const INTERVAL_MIN: Duration = Duration::from_millis(500);
const ATTEMPT_MAX: Duration = Duration::from_secs(10);
/// The number of consecutive equal results needed to clear or replace a reported problem.
const RESULTS_TO_REPLACE: u32 = 3;
/// The size of the test write: about as much as a backend's start needs.
const WRITTEN_BYTES: usize = 16 * 1024;

/// A check's debounced result. A failure is reported at once, and later changes only if they persist.
#[derive(Debug, Default)]
struct Debounced {
    reported: Option<String>,
    last: Option<String>,
    in_a_row: u32,
}

impl Debounced {
    fn take(&mut self, problem: Option<String>) {
        self.in_a_row = if problem == self.last { self.in_a_row.saturating_add(1) } else { 1 };
        self.last = problem;
        if self.reported.is_none() || self.in_a_row >= RESULTS_TO_REPLACE {
            self.reported.clone_from(&self.last);
        }
    }
}

/// Runs the checks and publishes their results. Clones share them.
#[derive(Debug, Clone)]
pub struct Checks {
    condition: watch::Sender<DroneCondition>,
    /// Each health check's result, keyed by its failure message, such as "cannot write in --data-dir".
    results: Arc<Mutex<BTreeMap<&'static str, Debounced>>>,
    asked: watch::Sender<()>,
}

impl Checks {
    /// Starts the checks. `condition` holds the facts that stay constant while the drone runs.
    pub fn start(
        condition: DroneCondition,
        memory: MemoryPool,
        data_dir: PathBuf,
        mount_base: Option<PathBuf>,
        local_ip: Option<IpAddr>,
        runtime: Arc<dyn Runtime>,
        isolation: Option<Isolation>,
    ) -> Self {
        let (condition, asked) = (watch::Sender::new(condition), watch::Sender::new(()));
        let checks = Self { condition, results: Arc::default(), asked };
        // Name the test file so that it clashes with no backend's `mount` and no other drone's test file.
        let name = format!("@.holdfast-check-{}", random_id());
        let dirs =
            [("cannot write in --data-dir", Some(data_dir)), ("cannot write in --mount-base", mount_base)];
        for (failure, dir) in dirs {
            let Some(file) = dir.map(|dir| dir.join(&name)) else { continue };
            tokio::spawn(checks.clone().repeat(failure, move || {
                let file = file.clone();
                async move { spawn_blocking(move || try_writing(&file)).await? }
            }));
        }
        if let Some(ip) = local_ip {
            tokio::spawn(checks.clone().repeat("cannot listen at its --ip", move || async move {
                match own_ip(ip).is_unspecified() {
                    true => Err(io::Error::other(format!("its machine does not have the address {ip}"))),
                    false => Ok(()),
                }
            }));
        }
        tokio::spawn(checks.clone().repeat("cannot reach the container engine", move || runtime.ping()));
        if let Some(isolation) = isolation {
            let failure = "cannot maintain the network of isolated backends";
            tokio::spawn(checks.clone().repeat(failure, move || isolation.clone().check()));
        }
        tokio::spawn(checks.clone().watch_addresses());
        tokio::spawn(checks.clone().watch_memory(memory));
        checks
    }

    pub fn condition(&self) -> watch::Receiver<DroneCondition> {
        self.condition.subscribe()
    }

    /// Returns a sender for the parts of the condition that other modules maintain.
    pub fn publisher(&self) -> watch::Sender<DroneCondition> {
        self.condition.clone()
    }

    /// Reruns the checks early. Called after a backend has failed to start.
    pub fn hurry(&self) {
        self.asked.send_replace(());
    }

    async fn repeat<F: Future<Output = io::Result<()>>>(
        self,
        failure: &'static str,
        attempt: impl Fn() -> F,
    ) {
        let mut asked = self.asked.subscribe();
        loop {
            let mut running = pin!(attempt());
            let result = loop {
                match timeout(ATTEMPT_MAX, &mut running).await {
                    Ok(result) => break result,
                    Err(_) => self.record(failure, Some(format!("no response within {ATTEMPT_MAX:?}"))),
                }
            };
            self.record(failure, result.err().map(|e| e.to_string()));
            sleep(INTERVAL_MIN).await;
            let _ = timeout(INTERVAL - INTERVAL_MIN, asked.changed()).await;
        }
    }

    fn record(&self, failure: &'static str, cause: Option<String>) {
        let mut results = self.results.lock();
        results.entry(failure).or_default().take(cause);
        let failed =
            results.iter().filter_map(|(what, it)| Some(format!("{what}: {}", it.reported.as_ref()?)));
        let problem = failed.reduce(|all, next| format!("{all}; {next}")).as_deref().map(message);
        if problem == self.condition.borrow().problem {
            return;
        }
        match &problem {
            Some(problem) => warn!("new backends go to other drones if possible: this one {problem}"),
            None => info!("this drone's checks pass again"),
        }
        self.condition.send_modify(|condition| condition.problem = problem);
    }

    /// Publishes this machine's public addresses, which other drones block for their isolated backends.
    async fn watch_addresses(self) {
        loop {
            sleep(INTERVAL).await;
            let Ok(addresses) = spawn_blocking(public_addresses).await else { continue };
            if addresses != self.condition.borrow().public_addresses {
                self.condition.send_modify(|condition| condition.public_addresses = addresses);
            }
        }
    }

    async fn watch_memory(self, memory: MemoryPool) {
        let mut short = Debounced::default();
        loop {
            let was_short = short.reported.is_some();
            short.take(memory.is_short(was_short).then(String::new));
            let is_short = short.reported.is_some();
            match (was_short, is_short) {
                (false, true) => {
                    warn!("new backends go to other drones if possible: this one is short of memory")
                }
                (true, false) => info!("this drone has enough memory again"),
                _ => {}
            }
            if is_short != was_short {
                self.condition.send_modify(|condition| condition.is_short_of_memory = is_short);
            }
            sleep(INTERVAL).await;
        }
    }
}

/// Writes and syncs a test file, following no symlink. Unlinks it before writing, so a hang leaves no file.
fn try_writing(path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    let mut file = File::create_new(path)?;
    fs::remove_file(path)?;
    file.write_all(&[0; WRITTEN_BYTES])?;
    file.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_counts_at_once_and_anything_after_it_only_when_it_lasts() {
        let mut damped = Debounced::default();
        let mut reported = |result: char| {
            damped.take((result != '.').then(|| result.to_string()));
            damped.reported.clone().unwrap_or_else(|| ".".to_owned())
        };
        let results = "..a.a..ab.bbb...a";
        assert_eq!(results.chars().map(&mut reported).collect::<String>(), "..aaaaaaaaaabbb.a");
    }

    #[test]
    fn an_attempt_leaves_no_file_and_writes_through_no_link() {
        let dir = tempfile::tempdir().unwrap();
        let (path, other) = (dir.path().join("check"), dir.path().join("other"));
        std::os::unix::fs::symlink(&other, &path).unwrap();
        try_writing(&path).unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
        assert_eq!(try_writing(&other.join("check")).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
