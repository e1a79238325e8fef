//! The drones and clients of the long runs.
//!
//! Each drone is one task. It renews all its keys once in each round, one frame for each batch. The rounds of the drones are
//! spread evenly over the renewal interval. Like a real drone, it asks again after two seconds for keys that were not granted,
//! and opens a lost session again at the next controller.

use super::http::HttpClient;
use super::{Cluster, connect, connect_body_with};
use crate::place::NodeChoice;
use crate::problem::{During, Problem, Result};
use holdfast_tests::sim_drone::{Behaviour, Counts, Identity, LeanDrone as Drone};
use parking_lot::Mutex;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

/// Time after which a renewal that was not granted is sent again.
const RENEW_AGAIN: Duration = Duration::from_secs(2);
/// Pause before a drone connects to the next controller.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
/// How often a real drone asks its controller whether another one leads.
const HEALTH_EVERY: Duration = Duration::from_secs(3);
/// How long the order to end a backend waits for its spawn, which may arrive later.
const END_WAIT_MAX: Duration = Duration::from_secs(20);

/// Shortest time between two lines about lost sessions.
const COMPLAIN_EVERY: Duration = Duration::from_secs(10);

/// How drones renew.
#[derive(Debug, Clone, Copy)]
pub struct Rounds {
    /// Time between two rounds of a drone.
    pub every: Duration,
    /// Largest number of keys in one frame.
    pub batch: usize,
    /// If set, a backend whose key was not renewed for so long is ended, as by a real drone.
    pub end_after: Option<Duration>,
}

/// An order to a drone.
enum Order {
    /// End a backend at this time.
    End { backend: String, at: Instant },
    /// End all backends now. With a time, close the session first and open the next one then.
    EndAll(Option<Instant>),
    /// Renew all keys now, besides the rounds of its schedule.
    Renew,
    /// Return the backends and tokens that it holds.
    Keys(oneshot::Sender<Vec<(String, u64)>>),
}

/// The state that a drone publishes after each turn.
#[derive(Debug, Clone, Copy, Default)]
pub struct Published {
    /// Its counters.
    pub counts: Counts,
    /// Keys that it holds.
    pub held: usize,
    /// Lost sessions.
    pub lost_sessions: u64,
    /// When its present session was established, if it has one.
    established: Option<Instant>,
    /// Drones without an established session, or with reports that are not acknowledged.
    pub unsettled: u64,
    /// When it asked for renewals that are not all answered yet.
    waiting_since: Option<Instant>,
}

struct FleetState {
    published: Vec<Mutex<Published>>,
    /// How long each round of renewals took until all its keys were answered.
    round_times: Mutex<Vec<Duration>>,
    complained: Mutex<Option<Instant>>,
    stop: AtomicBool,
}

/// All drones of a run.
pub struct Fleet {
    shared: Arc<FleetState>,
    orders: Vec<mpsc::UnboundedSender<Order>>,
    tasks: Vec<JoinHandle<()>>,
}

/// Orders to the drones of a fleet.
#[derive(Clone)]
pub struct Orders(Vec<mpsc::UnboundedSender<Order>>);

impl Orders {
    /// Orders a drone, by its name (`dr-7`), to end a backend after `delay`.
    pub fn end(&self, drone: &str, backend: &str, delay: Duration) {
        let number = drone.strip_prefix("dr-").and_then(|number| number.parse::<usize>().ok());
        if let Some(orders) = number.and_then(|number| self.0.get(number)) {
            // Fails only if the drone has stopped.
            let _ = orders.send(Order::End { backend: backend.to_owned(), at: Instant::now() + delay });
        }
    }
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
    /// When the oldest unanswered round began, and the count of answers that completes it.
    timed: Option<(Instant, u64)>,
    ends: VecDeque<(String, Instant)>,
    orders: mpsc::UnboundedReceiver<Order>,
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
                    let published = &self.shared.published[self.number];
                    let last = *published.lock();
                    *published.lock() = Published { established: None, unsettled: 1, ..last };
                    match ended {
                        Ok(None) => {}
                        Ok(Some(back)) => {
                            self.at -= 1;
                            tokio::time::sleep_until(back.into()).await;
                        }
                        Err(problem) => {
                            self.lost_sessions += 1;
                            self.complain(&problem);
                        }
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
        let mut at = self.next_round;
        if let Some((_, again)) = self.asking {
            at = at.min(again);
        }
        // All delays are equal, so the first order is the next one due.
        self.ends.front().map_or(at, |(_, end)| at.min(*end))
    }

    /// Returns when to open the next session, if it was ordered to close this one.
    async fn session(&mut self, drone: &mut Drone) -> Result<Option<Instant>> {
        while !self.shared.stop.load(Ordering::Relaxed) {
            drone.turn(Some(self.wake_at())).await?;
            while let Ok(order) = self.orders.try_recv() {
                match order {
                    Order::End { backend, at } => self.ends.push_back((backend, at)),
                    Order::EndAll(back) => {
                        let all = drone.keys();
                        drone.terminate(&all);
                        self.timed = None;
                        if back.is_some() {
                            return Ok(back);
                        }
                    }
                    Order::Renew => self.asking = Some((Instant::now(), Instant::now())),
                    // Fails only if the asking task has ended.
                    Order::Keys(answer) => drop(answer.send(drone.keys())),
                }
            }
            self.end_due(drone);
            if let Some((since, _)) =
                self.timed.take_if(|(_, answers)| drone.counts.answered >= *answers || drone.held.is_empty())
            {
                self.shared.round_times.lock().push(since.elapsed());
            }
            self.renew_due(drone).await?;
            *self.shared.published[self.number].lock() = Published {
                counts: drone.counts,
                held: drone.held.len(),
                lost_sessions: self.lost_sessions,
                established: drone.established,
                unsettled: u64::from(drone.established.is_none() || drone.has_reports_open()),
                waiting_since: self.timed.map(|(since, _)| since),
            };
        }
        Ok(None)
    }

    fn end_due(&mut self, drone: &mut Drone) {
        let now = Instant::now();
        while let Some((backend, at)) = self.ends.front() {
            if *at > now {
                break;
            }
            if drone.held.contains_key(backend) {
                drone.end(backend);
            } else if *at + END_WAIT_MAX > now {
                // Its spawn has not arrived yet.
                let later = now + RENEW_AGAIN;
                if let Some((backend, _)) = self.ends.pop_front() {
                    self.ends.push_back((backend, later));
                }
                continue;
            }
            self.ends.pop_front();
        }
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
        if let Some(too_old) = self.rounds.end_after.and_then(|after| now.checked_sub(after)) {
            let lapsed = drone.due(too_old);
            drone.counts.lapsed += lapsed.len() as u64;
            drone.terminate(&lapsed);
        }
        let due = drone.due(since);
        if !due.is_empty() {
            self.timed.get_or_insert((now, drone.counts.answered + due.len() as u64));
        }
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
        Self::start_on(cluster, count, rounds, place, |_| Handle::current())
    }

    /// The same, each on the runtime that belongs to its number.
    pub fn start_on(
        cluster: &Cluster,
        count: usize,
        rounds: Rounds,
        place: NodeChoice,
        runtime: impl Fn(usize) -> Handle,
    ) -> Self {
        let shared = Arc::new(FleetState {
            published: (0..count).map(|_| Mutex::default()).collect(),
            round_times: Mutex::default(),
            complained: Mutex::default(),
            stop: AtomicBool::new(false),
        });
        let start = Instant::now();
        let mut orders = Vec::new();
        let mut tasks = Vec::new();
        for number in 0..count {
            let (order, ordered) = mpsc::unbounded_channel();
            orders.push(order);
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
                timed: None,
                ends: VecDeque::new(),
                orders: ordered,
                shared: Arc::clone(&shared),
                lost_sessions: 0,
            };
            tasks.push(runtime(number).spawn(life.run()));
        }
        Self { shared, orders, tasks }
    }

    /// Returns a handle for orders to these drones.
    pub fn orders(&self) -> Orders {
        Orders(self.orders.clone())
    }

    /// Returns the sums over all drones, and the longest gap of any.
    pub fn published(&self) -> Published {
        self.published_of(0..self.orders.len())
    }

    /// Orders these drones to end all their backends. With `back` they close their sessions first, and return at that time.
    pub fn end_all(&self, drones: Range<usize>, back: Option<Instant>) {
        for orders in &self.orders[drones] {
            // Fails only if the drone has stopped.
            let _ = orders.send(Order::EndAll(back));
        }
    }

    /// Orders each drone to renew all its keys. An idle drone does so at its next ping, within a second.
    pub fn renew_now(&self) {
        for orders in &self.orders {
            // Fails only if the drone has stopped.
            let _ = orders.send(Order::Renew);
        }
    }

    /// Takes the times of the rounds of renewals since the last call. A round that is still waiting counts with its age.
    pub fn take_round_times(&self) -> Vec<Duration> {
        let mut times = std::mem::take(&mut *self.shared.round_times.lock());
        times
            .extend(self.shared.published.iter().filter_map(|one| Some(one.lock().waiting_since?.elapsed())));
        times
    }

    /// As [`Self::published`], of these drones.
    pub fn published_of(&self, drones: Range<usize>) -> Published {
        let mut all = Published::default();
        for one in &self.shared.published[drones] {
            let one = *one.lock();
            all.held += one.held;
            all.unsettled += one.unsettled;
            all.counts.lapsed += one.counts.lapsed;
            all.lost_sessions += one.lost_sessions;
            all.counts.spawned += one.counts.spawned;
            all.counts.lists += one.counts.lists;
            all.counts.renewed += one.counts.renewed;
            all.counts.refused += one.counts.refused;
            all.counts.ended += one.counts.ended;
            all.counts.longest_gap = all.counts.longest_gap.max(one.counts.longest_gap);
        }
        all
    }

    /// Returns for each drone when its present session was established.
    pub fn sessions(&self) -> Vec<Option<Instant>> {
        self.shared.published.iter().map(|one| one.lock().established).collect()
    }

    /// Returns the backends and tokens that the drones hold.
    pub async fn keys(&self) -> Result<Vec<(String, u64)>> {
        // A drone may answer only at its next heartbeat, so all are asked before any is awaited.
        let mut answers = Vec::new();
        for orders in &self.orders {
            let (answer, keys) = oneshot::channel();
            orders.send(Order::Keys(answer)).map_err(|_| Problem("a drone has stopped".to_owned()))?;
            answers.push(keys);
        }
        let mut all = Vec::new();
        for keys in answers {
            all.extend(keys.await.during("a drone has stopped")?);
        }
        Ok(all)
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

/// One acquisition as a client saw it.
#[derive(Debug, Clone, Copy)]
pub struct Sample {
    /// When it was answered.
    pub answered: Instant,
    /// How long it took.
    pub took: Duration,
}

/// What all clients of a run have seen.
#[derive(Debug, Default)]
pub struct Notes {
    samples: Mutex<Vec<Sample>>,
    errors: AtomicU64,
    first_error: Mutex<Option<String>>,
}

impl Notes {
    /// Notes a request that is answered now and was due at `asked`.
    pub fn answered(&self, asked: Instant) {
        let answered = Instant::now();
        self.samples.lock().push(Sample { answered, took: answered - asked });
    }

    /// Notes a request that failed.
    pub fn failed(&self, problem: &Problem) {
        self.errors.fetch_add(1, Ordering::Relaxed);
        self.first_error.lock().get_or_insert_with(|| problem.to_string());
    }

    /// Takes the samples that came since the last call.
    pub fn take(&self) -> Vec<Sample> {
        std::mem::take(&mut self.samples.lock())
    }

    /// Returns the number of failed requests and the first error.
    pub fn errors(&self) -> (u64, Option<String>) {
        (self.errors.load(Ordering::Relaxed), self.first_error.lock().clone())
    }
}

/// A client that goes to the next controller after an error.
pub struct Following {
    addrs: Vec<SocketAddr>,
    at: usize,
    http: Option<HttpClient>,
    cluster: String,
    ttl_ms: Option<u64>,
}

impl Following {
    /// Makes client number `client` of a cluster.
    pub fn new(cluster: &Cluster, client: usize, place: NodeChoice) -> Self {
        Self {
            addrs: cluster.addrs.clone(),
            at: place.node(client, cluster.leader, cluster.addrs.len()),
            http: None,
            cluster: cluster.inner.name.clone(),
            ttl_ms: cluster.ttl_ms,
        }
    }

    /// Connects to a free key once. Returns the drone and the backend. A call that is given up counts as failed.
    pub async fn connect(&mut self, key: &str) -> Result<(String, String)> {
        let body = connect_body_with(&self.cluster, "", key, self.ttl_ms);
        let at = self.at;
        // Connection and place are put back only after an answer.
        self.at += 1;
        let mut http = match self.http.take() {
            Some(http) => http,
            None => HttpClient::open(self.addrs[at % self.addrs.len()]).await?,
        };
        let connected = connect(&mut http, &body, |answer| {
            (answer.drone.unwrap_or_default().to_owned(), answer.backend_id.to_owned())
        })
        .await?;
        (self.http, self.at) = (Some(http), at);
        Ok(connected)
    }
}

/// Acquires the keys `PREFIX-N` for all `numbers` with `clients` clients, each with one request in flight. The key of a failed
/// request is left out.
pub async fn fill(
    cluster: &Cluster,
    clients: usize,
    place: NodeChoice,
    prefix: &'static str,
    numbers: Range<u64>,
    notes: &Arc<Notes>,
) -> Result<()> {
    let next = Arc::new(AtomicU64::new(numbers.start));
    let mut tasks = Vec::new();
    for client in 0..clients {
        let mut http = Following::new(cluster, client, place);
        let next = Arc::clone(&next);
        let notes = Arc::clone(notes);
        tasks.push(tokio::spawn(async move {
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= numbers.end {
                    return;
                }
                let asked = Instant::now();
                match http.connect(&format!("{prefix}-{number}")).await {
                    Ok(_) => notes.answered(asked),
                    Err(problem) => notes.failed(&problem),
                }
            }
        }));
    }
    for task in tasks {
        task.await.during("a filler")?;
    }
    Ok(())
}

/// Acquisitions at a fixed rate. Their times count from when a request was due, so waiting for a free connection counts too.
pub struct Probes {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
    /// What they have seen.
    pub notes: Arc<Notes>,
}

impl Probes {
    /// Starts `per_second` connects to free keys over `clients` connections. Each backend is ended by its drone after `keep`.
    pub fn start(
        cluster: &Cluster,
        orders: &Orders,
        clients: usize,
        place: NodeChoice,
        per_second: u32,
        keep: Duration,
        prefix: &str,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let notes = Arc::new(Notes::default());
        let next = Arc::new(AtomicU64::new(0));
        let begin = Instant::now();
        let tasks = (0..clients)
            .map(|client| {
                let mut http = Following::new(cluster, client, place);
                let stop = Arc::clone(&stop);
                let notes = Arc::clone(&notes);
                let next = Arc::clone(&next);
                let orders = orders.clone();
                let prefix = prefix.to_owned();
                tokio::spawn(async move {
                    while !stop.load(Ordering::Relaxed) {
                        let number = next.fetch_add(1, Ordering::Relaxed);
                        let due_us = number.saturating_mul(1_000_000) / u64::from(per_second.max(1));
                        let due = begin + Duration::from_micros(due_us);
                        tokio::time::sleep_until(due.into()).await;
                        match http.connect(&format!("{prefix}-{number}")).await {
                            Ok((drone, backend)) => {
                                notes.answered(due);
                                orders.end(&drone, &backend, keep);
                            }
                            Err(problem) => notes.failed(&problem),
                        }
                    }
                })
            })
            .collect();
        Self { stop, tasks, notes }
    }

    /// Stops the clients and returns what they have seen.
    pub async fn stop(self) -> Result<Arc<Notes>> {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.during("a probe")?;
        }
        Ok(self.notes)
    }
}
