//! Many drones in one process, connected by the real drone's session: its discovery, backoff and heartbeats. For what a
//! fleet does together.

use super::behaviour::Behaviour;
use super::frames::{read, write};
use super::identity::LocalClock;
use crate::harness::boot_ms;
use holdfast_api::ControllerUrl;
use holdfast_api::Offer;
use holdfast_api::drone::MessageFromDrone;
use holdfast_client::ClientTls;
use holdfast_drone::{
    Discovery, DroneClock, Event, Holdings, Identity, Members, Session, SessionEvent, random_id,
};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Inputs of a drone that wait.
const INPUTS_MAX: usize = 1_024;
/// Longest time between two looks at what is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The state of all drones of a fleet.
#[derive(Debug, Default)]
pub struct DroneStats {
    /// Renewals that were refused, and leases whose soft deadline passed.
    pub lapsed: AtomicU64,
    /// Drones that have a session now.
    pub connected: AtomicUsize,
    /// Least time that was left until a key's soft deadline when its renewal was granted, in milliseconds.
    pub least_margin_ms: AtomicI64,
}

/// A session that was opened.
#[derive(Debug, Clone, Copy)]
pub struct Arrival {
    /// The drone's number.
    pub drone: usize,
    /// `CLOCK_BOOTTIME`, in milliseconds.
    pub boot_ms: u64,
}

/// Drones that behave and run nothing. When it is dropped they break their connections, as killed drones do.
pub struct Fleet {
    /// What they have done.
    pub stats: Arc<DroneStats>,
    arrivals: Arc<Mutex<Vec<Arrival>>>,
    tasks: Vec<JoinHandle<()>>,
}

impl Drop for Fleet {
    fn drop(&mut self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }
}

impl Fleet {
    /// Starts `dr-fleet-0`, `dr-fleet-1`, …
    pub fn start(urls: &[String], cluster: &str, count: usize) -> Self {
        let mut fleet = Self { stats: Arc::default(), arrivals: Arc::default(), tasks: Vec::new() };
        fleet.stats.least_margin_ms.store(i64::MAX, Ordering::Relaxed);
        for number in 0..count {
            let clock = DroneClock::start();
            let (inputs, waiting) = mpsc::channel(INPUTS_MAX);
            let identity = Identity {
                name: format!("dr-fleet-{number}"),
                cluster: cluster.to_owned(),
                pool: String::new(),
                offer: Offer::default(),
                incarnation: random_id(),
                data_id: random_id(),
            };
            let given: Vec<_> =
                urls.iter().map(|url| ControllerUrl::parse("url", url).expect("a URL")).collect();
            let tls = ClientTls::new(None, None).expect("TLS");
            let discovery = Discovery::new(Members::new(&given), tls).expect("an HTTP client");
            let holdings = watch::Sender::new(Holdings::default());
            let session = Session::new(identity, None, clock, discovery, inputs, holdings.subscribe());
            let drone = Drone {
                number,
                holdings,
                behaviour: Behaviour::brief(LocalClock::reading(clock.now_ms())),
                session: None,
                stats: Arc::clone(&fleet.stats),
                arrivals: Arc::clone(&fleet.arrivals),
            };
            fleet.tasks.push(tokio::spawn(session.run(CancellationToken::new())));
            fleet.tasks.push(tokio::spawn(drone.run(waiting)));
        }
        fleet
    }

    /// All sessions that were opened after a moment of `CLOCK_BOOTTIME`, in milliseconds.
    pub fn arrivals(&self, after_ms: u64) -> Vec<Arrival> {
        let arrivals = self.arrivals.lock();
        arrivals.iter().copied().filter(|arrival| arrival.boot_ms > after_ms).collect()
    }

    /// The first of them of each drone.
    pub fn first_arrivals(&self, after_ms: u64) -> Vec<Arrival> {
        let mut first: BTreeMap<usize, Arrival> = BTreeMap::new();
        for arrival in self.arrivals(after_ms) {
            first.entry(arrival.drone).or_insert(arrival);
        }
        first.into_values().collect()
    }
}

struct Drone {
    number: usize,
    holdings: watch::Sender<Holdings>,
    behaviour: Behaviour,
    session: Option<mpsc::Sender<MessageFromDrone>>,
    stats: Arc<DroneStats>,
    arrivals: Arc<Mutex<Vec<Arrival>>>,
}

impl Drone {
    async fn run(mut self, mut inputs: mpsc::Receiver<Event>) {
        let mut due = None;
        loop {
            let latest = Instant::now() + LOOK_EVERY;
            match tokio::time::timeout_at(latest.min(due.unwrap_or(latest)).into(), inputs.recv()).await {
                Ok(Some(Event::Session(event))) => self.session(event),
                Ok(Some(_)) | Err(_) => {}
                Ok(None) => return,
            }
            due = self.behaviour.renew_by_deadlines();
            let (renewal_room_ms, digest) = (self.behaviour.renewal_room_ms(), Some(self.behaviour.digest));
            self.holdings.send_replace(Holdings { renewal_room_ms, digest });
            let counts = std::mem::take(&mut self.behaviour.counts);
            self.stats.lapsed.fetch_add(counts.lapsed + counts.refused, Ordering::Relaxed);
            self.stats
                .least_margin_ms
                .fetch_min(counts.least_margin_ms.unwrap_or(i64::MAX), Ordering::Relaxed);
            if let Some(session) = &self.session {
                for text in self.behaviour.take_outgoing() {
                    // What finds no room is sent again later, as by the drone's agent.
                    let _ = session.try_send(read(&text).expect("a drone's message"));
                }
            }
        }
    }

    fn session(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Connected { sender, handshake, .. } => {
                self.arrivals.lock().push(Arrival { drone: self.number, boot_ms: boot_ms() });
                self.stats.connected.fetch_add(1, Ordering::Relaxed);
                self.session = Some(sender);
                self.behaviour.begin_session(&handshake);
            }
            SessionEvent::Lost { .. } => {
                self.stats.connected.fetch_sub(1, Ordering::Relaxed);
                self.session = None;
            }
            SessionEvent::Message { message, .. } => {
                self.behaviour.receive(&write(&message)).expect("a controller's message");
            }
        }
    }
}
