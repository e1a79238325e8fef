//! The judge of exclusion that believes no drone.
//!
//! ```text
//!   /proc ──▶ ProcessWatch ─┐   which backends of a key have processes, all the time
//!   keys  ──▶ holders ──────┼─▶ Checker ──▶ what is wrong
//!   TCP   ──▶ Resource ─────┘   which tokens were used, and in what order
//! ```
//!
//! Rules (numbers in brackets are the design's):
//!
//! 1. At no moment have two backends of a key processes, children of children included (1).
//! 2. Once a controller has answered that a key is another's, free or expired, no look at the process table that begins
//!    after that finds anything of its old holder (1).
//! 3. A resource that refuses tokens lower than the highest it saw has nothing to refuse, and accepts them in rising
//!    order (2).
//! 4. The answers to clients can be explained by one key that does one thing at a time: [`linearizable`].
//! 5. Nothing is judged that was not looked at: a run with too few looks, or with backends that wrote nothing, fails.
//! 6. No key is renewed after nothing of its backend has run for a lease (12).
//! 7. A kept key runs again within its lease and 5 s (13): [`kept`].
//! 8. No acknowledged write to a key's files is lost, and a backend starts only on files that existed at some instant:
//!    [`durability`].
//!
//! Each rule reports only what is certain from the order of reads; an overlap shorter than the time between two looks can
//! be missed by the first, but not by the lock and the record that each `test-backend` keeps (`Journal`).

pub mod durability;
pub mod history;
pub mod kept;
pub mod ledger;
pub mod linearizable;
mod processes;
mod resource;

pub use processes::{Life, ProcessWatch, guard_of, processes_of};
pub use resource::{Resource, Turn};

use crate::harness::{Cluster, Http, OVERLAP, TestBackend, boot_ms};
use reqwest::Method;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

/// Time between two polls of who holds the keys, if one controller at a time is asked.
const HOLDERS_EVERY: Duration = Duration::from_millis(60);
/// Longest wait for one controller's answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A backend that lived this long must have written: it connects at its start.
const WROTE_BY_MS: u64 = 1_500;
/// And at least so often.
const WRITES_MIN: u64 = 3;
/// Least looks at the process table a second; below, the run has not been watched.
const LOOKS_PER_S_MIN: u64 = 5;

/// Watches a cluster until it is dropped.
#[derive(Debug)]
pub struct Checker {
    /// The processes.
    pub processes: Arc<ProcessWatch>,
    /// What the backends write to.
    pub resource: Resource,
    journal: PathBuf,
    began_ms: u64,
    pollers: Vec<AbortOnDropHandle<()>>,
}

impl Checker {
    /// Begins to watch a cluster on this host.
    pub fn start(cluster: &Cluster) -> Self {
        let mut checker = Self::new(&cluster.dir().join("journal"), Resource::start());
        checker.poll(&Handle::current(), cluster.http.clone(), cluster.urls(), HOLDERS_EVERY);
        checker
    }

    /// Begins to watch the backends that write to `journal`. It asks no controller until [`Self::poll`].
    pub(crate) fn new(journal: &Path, resource: Resource) -> Self {
        let processes = ProcessWatch::start(("JOURNAL".to_owned(), journal.display().to_string()));
        Self { processes, resource, journal: journal.to_owned(), began_ms: boot_ms(), pollers: Vec::new() }
    }

    /// Adds a task on `runtime` that keeps asking who holds the keys. It moves to the next of `urls` when one fails.
    pub(crate) fn poll(&mut self, runtime: &Handle, http: Http, urls: Vec<String>, every: Duration) {
        let task = runtime.spawn(holders(http, urls, every, Arc::clone(&self.processes)));
        self.pollers.push(AbortOnDropHandle::new(task));
    }

    /// Stops the polling task at this index, because the controller that it asks now belongs to another cluster.
    pub fn ignore(&self, poller: usize) {
        self.pollers[poller].abort();
    }

    /// The tokens of the backends of a key that were seen, in the order in which they began.
    pub fn tokens(&self, key: &str) -> Vec<u64> {
        let lives = self.processes.lives();
        let mut seen: Vec<_> = lives.values().filter(|life| life.key == key).collect();
        seen.sort_by_key(|life| life.first_ms);
        seen.into_iter().map(|life| life.token).collect()
    }

    /// A backend that uses the resource all the time, notes that it lives, and has children that outlive it if no one
    /// ends them.
    pub fn backend(&self, cluster: &Cluster) -> TestBackend {
        let resource = self.resource.addr().to_string();
        cluster.backend().env("RESOURCE", &resource).env("ALIVE_EVERY_MS", "50").env("SITTERS", "1")
    }

    /// What is wrong so far.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = self.processes.problems();
        problems.extend(self.resource.problems());
        let journal = std::fs::read_to_string(&self.journal).unwrap_or_default();
        problems.extend(journal.lines().filter(|line| line.starts_with(OVERLAP)).map(str::to_owned));
        problems
    }

    /// Panics if anything is wrong so far.
    #[track_caller]
    pub fn assert_clean(&self) {
        let problems = self.problems();
        assert!(problems.is_empty(), "{problems:#?}");
    }

    /// Panics if anything is wrong, or the process table was scanned too seldom to tell.
    #[track_caller]
    pub fn assert_watched_and_clean(&self) {
        self.assert_clean();
        let (looks, watched_ms) = (self.processes.looks(), boot_ms() - self.began_ms);
        assert!(looks * 1_000 >= watched_ms * LOOKS_PER_S_MIN, "only {looks} looks in {watched_ms} ms");
    }

    /// Judges a whole run in which backends have run, and gives a line about it.
    pub fn finish(&self, cluster: &Cluster) -> String {
        self.pollers.iter().for_each(AbortOnDropHandle::abort);
        self.assert_watched_and_clean();
        cluster.journal.assert_no_overlap();
        let (looks, watched_ms) = (self.processes.looks(), boot_ms() - self.began_ms);
        let lives = self.processes.lives();
        assert!(!lives.is_empty(), "no backend was seen");
        let mut writes_all = 0;
        for (backend, life) in &lives {
            let writes = self.resource.accepted(backend);
            writes_all += writes;
            let lived_ms = life.last_ms - life.first_ms;
            assert!(
                lived_ms < WROTE_BY_MS || writes >= WRITES_MIN,
                "{backend} lived {lived_ms} ms and wrote {writes} times: {life:?}"
            );
        }
        format!(
            "{} backends, {looks} looks at the process table in {watched_ms} ms (longest pause {} ms), \
             {writes_all} writes accepted and {} refused by the resource",
            lives.len(),
            self.processes.longest_pause_ms(),
            self.resource.refused(),
        )
    }
}

/// Tells the process watch whose keys are whose no more.
async fn holders(http: Http, urls: Vec<String>, every: Duration, processes: Arc<ProcessWatch>) {
    let mut at = 0;
    loop {
        let url = format!("{}/ctrl/keys?limit=1000", urls[at % urls.len()]);
        let asked_ms = boot_ms();
        // Linearizable: what it says was true at some moment after it was asked for.
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, http.send(Method::GET, &url, &[], None)).await;
        match answer {
            Ok(Ok(answer)) if answer.status.is_success() => {
                processes.keys(asked_ms, answer.read());
            }
            // Down or without a leader: the next one.
            _ => at += 1,
        }
        tokio::time::sleep(every).await;
    }
}
