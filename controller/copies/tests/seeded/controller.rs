//! One life of a controller: the real store beside a simulated node.

use crate::log::Snapshot;
use crate::network;
use crate::oracle::{Check, Sabotage};
use crate::world::{DAY, Outage, SECOND, World};
use async_trait::async_trait;
use holdfast_copies::{BuiltInStore, Channel, RaftNode, ReplicaSettings};
use holdfast_state::entry::Outcome;
use holdfast_state::log::Command;
use holdfast_tables::{ReadState, Row, StateError, Table};
use parking_lot::Mutex;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

pub const KEEP_MS: u64 = DAY.as_millis() as u64;
/// Long, so that no scrub makes up for what a replica should have fetched by itself.
pub const SCRUB_EVERY: Duration = DAY.saturating_mul(60);
const LOG_TIMEOUT: Duration = Duration::from_secs(5);
const REQUEST_SECONDS_MAX: u32 = 180;
const DISK_THREADS_MAX: usize = 64;

pub struct Controller {
    pub copies: BuiltInStore,
    pub raft: Arc<SimulatedNode>,
}

pub struct SimulatedNode {
    world: Arc<World>,
    member: u64,
    applied: Mutex<Arc<Snapshot>>,
    stopping: CancellationToken,
    disk_jobs: Arc<AtomicUsize>,
    disk_jobs_begun: AtomicUsize,
}

/// Starts a controller whose node has applied the log up to this index.
pub fn start(world: &Arc<World>, member: u64, applied: u64) {
    world.note(format!("controller {member} starts at index {applied}"));
    let stopping = CancellationToken::new();
    let raft = Arc::new(SimulatedNode {
        world: world.clone(),
        member,
        applied: Mutex::new(world.log.lock().at(applied)),
        stopping: stopping.clone(),
        disk_jobs: Arc::default(),
        disk_jobs_begun: AtomicUsize::new(0),
    });
    tokio::spawn(stopping.clone().run_until_cancelled_owned(raft.clone().follow_log()));
    let settings = ReplicaSettings {
        dir: world.directory(member),
        last_opened: world.root.join(format!("last-opened-{member}")),
        reserve_bytes_min: if world.has(Outage::FullDisk(member)) { 1 << 60 } else { 0 },
        keep_ms: KEEP_MS,
        scrub_every_ms: SCRUB_EVERY.as_millis() as u64,
    };
    let copies = BuiltInStore::new(raft.clone(), Some(settings), Handle::current());
    let controller = Arc::new(Controller { copies, raft });
    world.running.lock().insert(member, controller.clone());
    tokio::task::spawn_local(
        async move { stopping.run_until_cancelled(controller.copies.run_tasks()).await },
    );
}

/// No further work of the controller reaches its disk. Returns its applied index, if it was running.
pub fn kill(world: &World, member: u64) -> Option<u64> {
    let controller = world.running.lock().remove(&member)?;
    world.note(format!("controller {member} is killed"));
    controller.raft.stopping.cancel();
    Some(controller.raft.applied())
}

impl Controller {
    pub fn is_using_disk(&self) -> bool {
        self.raft.disk_jobs.load(Relaxed) > 0
    }

    pub fn disk_jobs_begun(&self) -> usize {
        self.raft.disk_jobs_begun.load(Relaxed)
    }

    /// Runs a client's request, which fails if the controller is killed.
    pub async fn request<T, E: Display>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, String> {
        let SimulatedNode { world, member, stopping, .. } = &*self.raft;
        let overdue = async {
            // Time that is skipped counts as one second.
            for _ in 0..REQUEST_SECONDS_MAX {
                sleep(SECOND).await;
            }
        };
        tokio::select! {
            biased;
            () = stopping.cancelled() => Err("the controller was killed".into()),
            result = work => result.map_err(|error| error.to_string()),
            () = overdue => {
                world.fail(Check::Bounds, format!("a request to controller {member} does not end"));
                Err("no response".into())
            }
        }
    }
}

impl SimulatedNode {
    async fn follow_log(self: Arc<Self>) {
        let world = &self.world;
        loop {
            if self.applied() == world.last().index {
                world.appended.notified().await;
            }
            sleep(world.up_to_ms(10)).await;
            world.outlast(Outage::LaggingLog(self.member)).await;
            let index = self.applied() + 1 + world.below(world.last().index - self.applied());
            *self.applied.lock() = world.log.lock().at(index);
        }
    }

    fn check_running(&self) -> Result<(), String> {
        if self.stopping.is_cancelled() { Err("the controller was killed".into()) } else { Ok(()) }
    }
}

impl ReadState for SimulatedNode {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        if self.world.sabotage == Some(Sabotage::HideNames) && table == Table::Files {
            return Ok(None);
        }
        self.applied.lock().state.get(table, key)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        if self.world.sabotage == Some(Sabotage::HideRequiredSaves) && table == Table::RequiredSaveLog {
            return Ok(Vec::new());
        }
        self.applied.lock().state.scan(table, start, end, limit)
    }
}

#[async_trait]
impl RaftNode for SimulatedNode {
    fn id(&self) -> u64 {
        self.member
    }

    fn applied(&self) -> u64 {
        self.applied.lock().index
    }

    fn cluster_time_ms(&self) -> u64 {
        self.world.now_ms()
    }

    fn voters(&self) -> Result<Vec<Vec<u64>>, StateError> {
        Ok(self.applied.lock().voters.clone())
    }

    fn wall_ms(&self) -> u64 {
        self.world.now_ms()
    }

    async fn catch_up(&self) -> Result<(), String> {
        let index = self.world.last().index;
        let applied = async {
            while self.applied() < index {
                sleep(Duration::from_millis(20)).await;
            }
        };
        timeout(LOG_TIMEOUT, applied).await.map_err(|_| "the replica is behind".into())
    }

    async fn propose(&self, command: Command) -> Result<Outcome, String> {
        self.check_running()?;
        let (sender, mut outcomes) = mpsc::unbounded_channel();
        let cluster = self.world.log.lock().first_index;
        for delay in network::arrivals(&self.world) {
            let world = self.world.clone();
            let command = command.clone();
            let sender = sender.clone();
            tokio::spawn(async move {
                sleep(delay).await;
                if world.log.lock().first_index == cluster {
                    let _ = sender.send(world.commit(command));
                }
            });
        }
        let outcome =
            timeout(LOG_TIMEOUT, outcomes.recv()).await.ok().flatten().ok_or("the outcome is unknown")?;
        self.catch_up().await.map(|()| outcome)
    }

    async fn connect(&self, member: u64) -> Result<Box<dyn Channel>, String> {
        let world = &self.world;
        sleep(world.up_to_ms(10)).await;
        let reached = world.outlast(Outage::Cut { from: self.member, to: member });
        timeout(2 * SECOND, reached).await.map_err(|_| "timed out")?;
        self.check_running()?;
        let other = world.controller(member).ok_or("connection refused")?;
        let (client, server) = network::connect(world, self.member, member, self.stopping.clone());
        let served = other.copies.serve(Box::new(server));
        tokio::spawn(other.raft.stopping.clone().run_until_cancelled_owned(served));
        Ok(Box::new(client))
    }

    fn spawn_disk_work(&self, _is_bulk: bool, work: Box<dyn FnOnce() + Send>) {
        if self.stopping.is_cancelled() {
            return;
        }
        let world = self.world.clone();
        let member = self.member;
        let stopping = self.stopping.clone();
        self.disk_jobs_begun.fetch_add(1, Relaxed);
        let jobs = self.disk_jobs.clone();
        if jobs.fetch_add(1, Relaxed) >= DISK_THREADS_MAX {
            world.fail(Check::Bounds, format!("controller {member} uses over {DISK_THREADS_MAX} threads"));
        }
        tokio::spawn(async move {
            sleep(world.up_to_ms(if world.has(Outage::SlowDisk(member)) { 300 } else { 8 })).await;
            world.outlast(Outage::HangingDisk(member)).await;
            if !stopping.is_cancelled() {
                work();
            }
            jobs.fetch_sub(1, Relaxed);
        });
    }
}
