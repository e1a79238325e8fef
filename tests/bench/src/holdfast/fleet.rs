//! The simulated drones that take the backends of connects.
//!
//! Each drone is one task. It renews all its keys once in each round, one frame for each batch. The rounds of the drones are
//! spread evenly over the renewal interval. Like a real drone, it asks again after two seconds for keys that were not granted,
//! and opens a lost session again at the next controller.

use super::Cluster;
use super::http::HttpClient;
use crate::place::NodeChoice;
use crate::problem::{During, Result};
use holdfast_tests::sim_drone::{Behaviour, Counts, Identity, LeanDrone as Drone};
use parking_lot::Mutex;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;

/// Time after which a renewal that was not granted is sent again.
const RENEW_AGAIN: Duration = Duration::from_secs(2);
/// Pause before a drone connects to the next controller.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How often a real drone asks its controller whether another one leads.
const HEALTH_EVERY: Duration = Duration::from_secs(3);

/// Shortest time between two lines about lost sessions.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);

/// How drones renew.
#[derive(Debug, Clone, Copy)]
pub struct Rounds {
    /// Time between two rounds of a drone.
    pub every: Duration,
    /// Largest number of keys in one frame.
    pub batch: usize,
}

/// The state that a drone publishes after each turn.
#[derive(Debug, Clone, Copy, Default)]
pub struct Published {
    /// Its counters.
    pub counts: Counts,
    /// Lost sessions.
    pub lost_sessions: u64,
}

struct FleetState {
    published: Vec<Mutex<Published>>,
    /// For each drone, whether it is to renew all its keys now, besides the rounds of its schedule.
    must_renew: Vec<AtomicBool>,
    complained: Mutex<Option<Instant>>,
    stop: AtomicBool,
}

/// All drones of a run.
pub struct Fleet {
    shared: Arc<FleetState>,
    tasks: Vec<JoinHandle<()>>,
}

struct Life {
    number: usize,
    identity: Identity,
    addrs: Vec<SocketAddr>,
    at: usize,
    rounds: Rounds,
    next_round: Instant,
    /// When the current round began and when it asks again; `None` once all its keys were granted.
    asking: Option<(Instant, Instant)>,
    shared: Arc<FleetState>,
    lost_sessions: u64,
}

/// Causes the load of a real drone's health checks. The answers are not used.
async fn check_health(addr: SocketAddr) -> ! {
    loop {
        tokio::time::sleep(HEALTH_EVERY).await;
        let Ok(mut client) = HttpClient::open(addr).await else { continue };
        while client.send("GET", "/pub/health", "").await.is_ok() && client.receive().await.is_ok() {
            tokio::time::sleep(HEALTH_EVERY).await;
        }
    }
}

impl Life {
    async fn run(mut self) {
        let mut kept = Behaviour::default();
        while !self.shared.stop.load(Ordering::Relaxed) {
            let addr = self.addrs[self.at % self.addrs.len()];
            self.at += 1;
            match Drone::connect(&format!("http://{addr}"), &self.identity, &mut kept).await {
                Ok(mut drone) => {
                    let ended = tokio::select! {
                        ended = self.session(&mut drone) => ended,
                        never = check_health(addr) => match never {},
                    };
                    kept = drone.close();
                    if let Err(problem) = ended {
                        self.lost_sessions += 1;
                        self.complain(&problem);
                    }
                }
                Err(error) => self.complain(&error),
            }
            tokio::time::sleep(RECONNECT_PAUSE).await;
        }
    }

    /// Drones lose their sessions together, so one line stands for all within [`COMPLAIN_EVERY`].
    fn complain(&self, problem: &dyn std::fmt::Display) {
        let mut last = self.shared.complained.lock();
        if last.is_none_or(|at| at.elapsed() >= COMPLAIN_EVERY) {
            *last = Some(Instant::now());
            eprintln!("{}, and perhaps others: {problem}", self.identity.name);
        }
    }

    fn wake_at(&self) -> Instant {
        self.asking.map_or(self.next_round, |(_, again)| self.next_round.min(again))
    }

    async fn session(&mut self, drone: &mut Drone) -> Result<()> {
        while !self.shared.stop.load(Ordering::Relaxed) {
            drone.turn(Some(self.wake_at())).await?;
            if self.shared.must_renew[self.number].swap(false, Ordering::Relaxed) {
                self.asking = Some((Instant::now(), Instant::now()));
            }
            self.renew_due(drone).await?;
            *self.shared.published[self.number].lock() =
                Published { counts: drone.counts, lost_sessions: self.lost_sessions };
        }
        Ok(())
    }

    async fn renew_due(&mut self, drone: &mut Drone) -> Result<()> {
        let now = Instant::now();
        if now >= self.next_round {
            while self.next_round <= now {
                self.next_round += self.rounds.every;
            }
            self.asking = Some((now, now));
        }
        let Some((since, again)) = self.asking else { return Ok(()) };
        if now < again {
            return Ok(());
        }
        let due = drone.due(since);
        self.asking = if due.is_empty() { None } else { Some((since, now + RENEW_AGAIN)) };
        for batch in due.chunks(self.rounds.batch) {
            drone.ask_many(batch).await?;
        }
        Ok(())
    }
}

impl Fleet {
    /// Starts `count` drones.
    pub fn start(cluster: &Cluster, count: usize, rounds: Rounds, place: NodeChoice) -> Self {
        let shared = Arc::new(FleetState {
            published: (0..count).map(|_| Mutex::default()).collect(),
            must_renew: (0..count).map(|_| AtomicBool::new(false)).collect(),
            complained: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let start = Instant::now();
        let mut tasks = Vec::new();
        for number in 0..count {
            let share = u32::try_from(number).unwrap_or(0);
            let of = u32::try_from(count.max(1)).unwrap_or(1);
            let life = Life {
                number,
                identity: cluster.identity(number),
                addrs: cluster.addrs.clone(),
                at: place.node(number, cluster.leader, cluster.addrs.len()),
                rounds,
                next_round: start + rounds.every * share / of,
                asking: None,
                shared: Arc::clone(&shared),
                lost_sessions: 0,
            };
            tasks.push(tokio::spawn(life.run()));
        }
        Self { shared, tasks }
    }

    /// Returns the sums over all drones.
    pub fn published(&self) -> Published {
        let mut all = Published::default();
        for one in &self.shared.published {
            let one = *one.lock();
            all.lost_sessions += one.lost_sessions;
            all.counts.renewed += one.counts.renewed;
            all.counts.refused += one.counts.refused;
        }
        all
    }

    /// Orders each drone to renew all its keys. An idle drone does so at its next ping, within a second.
    pub fn renew_now(&self) {
        for must_renew in &self.shared.must_renew {
            must_renew.store(true, Ordering::Relaxed);
        }
    }

    /// Stops the drones without a message to the controllers.
    pub async fn stop(self) -> Result<()> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.during("a drone")?;
        }
        Ok(())
    }
}
