//! What the tasks of one run share: the random numbers, the clock, the log, the controllers and the trace.

use crate::controller::Controller;
use crate::directories;
use crate::log::{Log, Snapshot};
use crate::oracle::{Check, Exemptions, Sabotage};
use crate::reference::Reference;
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_types::KeyConfig;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use xxhash_rust::xxh3::xxh3_64_with_seed;

pub const SECOND: Duration = Duration::from_secs(1);
pub const HOUR: Duration = Duration::from_secs(3_600);
pub const DAY: Duration = Duration::from_secs(24 * 3_600);
const FIRST_WALL_MS: u64 = 1_700_000_000_000;

pub fn keys() -> [KeyConfig; 3] {
    ["a", "b", "c"].map(|name| KeyConfig { name: name.into(), ..KeyConfig::default() })
}

/// A fault that ends by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outage {
    /// Messages and proposals are lost, late and repeated.
    BadNetwork,
    Cut {
        from: u64,
        to: u64,
    },
    LaggingLog(u64),
    SlowDisk(u64),
    HangingDisk(u64),
    /// A controller that starts meanwhile has no room until its next start.
    FullDisk(u64),
}

pub struct World {
    pub seed: u64,
    pub sabotage: Option<Sabotage>,
    pub root: PathBuf,
    pub log: Mutex<Log>,
    pub appended: Notify,
    pub running: Mutex<BTreeMap<u64, Arc<Controller>>>,
    pub reference: Reference,
    pub exemptions: Mutex<Exemptions>,
    pub trace: Mutex<Vec<String>>,
    pub violation: OnceLock<(Check, String)>,
    pub failed: CancellationToken,
    outages: Mutex<BTreeMap<Outage, Instant>>,
    began: Instant,
    draws: AtomicU64,
    last_member: AtomicU64,
}

impl World {
    pub fn new(seed: u64, sabotage: Option<Sabotage>, root: &Path) -> Arc<Self> {
        Arc::new(Self {
            seed,
            sabotage,
            root: root.to_owned(),
            log: Mutex::default(),
            appended: Notify::new(),
            running: Mutex::default(),
            reference: Reference::new(root.join("drone")),
            exemptions: Mutex::default(),
            trace: Mutex::default(),
            violation: OnceLock::new(),
            failed: CancellationToken::new(),
            outages: Mutex::default(),
            began: Instant::now(),
            draws: 0.into(),
            last_member: 0.into(),
        })
    }

    pub fn below(&self, bound: u64) -> u64 {
        xxh3_64_with_seed(&self.draws.fetch_add(1, Relaxed).to_le_bytes(), self.seed) % bound
    }

    pub fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    pub fn pick<T: Clone>(&self, among: &[T]) -> Option<T> {
        among.get(self.below(among.len().max(1) as u64) as usize).cloned()
    }

    pub fn up_to_ms(&self, ms: u64) -> Duration {
        Duration::from_millis(1 + self.below(ms))
    }

    pub fn now_ms(&self) -> u64 {
        FIRST_WALL_MS + self.began.elapsed().as_millis() as u64
    }

    /// Lets time pass at once, as if all machines had been suspended.
    pub async fn skip(&self, time: Duration) {
        self.note(format!("{} hours pass", time.as_secs() / HOUR.as_secs()));
        directories::age(&self.root, time);
        tokio::time::advance(time).await;
    }

    pub fn note(&self, event: impl Display) {
        self.trace.lock().push(format!("{:12.3} {event}", self.began.elapsed().as_secs_f64()));
    }

    /// Ends the run.
    pub fn fail(&self, check: Check, why: String) {
        self.violation.get_or_init(|| (check, why));
        self.failed.cancel();
    }

    pub fn last(&self) -> Arc<Snapshot> {
        self.log.lock().last()
    }

    pub fn commit(&self, command: Command) -> Outcome {
        self.appended.notify_waiters();
        self.log.lock().commit(command, self.now_ms())
    }

    pub fn set_members(&self, members: &[u64], voters: &[&[u64]]) {
        self.note(format!("members {members:?}, voters {voters:?}"));
        self.appended.notify_waiters();
        self.log.lock().set_members(members.to_vec(), voters.iter().map(|set| set.to_vec()).collect());
    }

    pub fn new_member(&self) -> u64 {
        self.last_member.fetch_add(1, Relaxed) + 1
    }

    pub fn directory(&self, member: u64) -> PathBuf {
        self.root.join(format!("files-{member}"))
    }

    pub fn controller(&self, member: u64) -> Option<Arc<Controller>> {
        self.running.lock().get(&member).cloned()
    }

    pub async fn any_controller(&self) -> Arc<Controller> {
        loop {
            match self.pick(&self.last().members).and_then(|member| self.controller(member)) {
                Some(controller) => return controller,
                None => sleep(self.up_to_ms(100)).await,
            }
        }
    }

    pub fn begin(&self, outage: Outage, time: Duration) {
        self.note(format!("{outage:?} for {time:?}"));
        self.outages.lock().insert(outage, Instant::now() + time);
    }

    fn end_of(&self, outage: Outage) -> Option<Instant> {
        self.outages.lock().get(&outage).copied().filter(|end| *end > Instant::now())
    }

    pub fn has(&self, outage: Outage) -> bool {
        self.end_of(outage).is_some()
    }

    pub async fn outlast(&self, outage: Outage) {
        while let Some(end) = self.end_of(outage) {
            sleep_until(end).await;
        }
    }

    pub async fn outlast_all(&self) {
        let end = self.outages.lock().values().max().copied();
        sleep_until(end.unwrap_or_else(Instant::now)).await;
    }
}
