//! Many drones in one process, connected by the real drone's session: its discovery, backoff and heartbeats. For what a
//! fleet does together.

use super::behaviour::{Behaviour, DroneStats};
use crate::harness::boot_ms;
use holdfast_api::ControllerUrl;
use holdfast_api::Offer;
use holdfast_api::drone::{BackendsPage, ListedBackend, MessageFromDrone, MessageToDrone};
use holdfast_api::limits::BACKENDS_PER_PAGE_MAX;
use holdfast_client::ClientTls;
use holdfast_drone::{Discovery, DroneClock, Event, Identity, Session, SessionEvent, random_id};
use parking_lot::Mutex;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

/// Inputs of a drone that wait.
const INPUTS_MAX: usize = 1_024;
/// Longest time between two looks at what is due.
const LOOK_EVERY: Duration = Duration::from_secs(1);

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
            let given = urls.iter().map(|url| ControllerUrl::parse("url", url).expect("a URL")).collect();
            let tls = ClientTls::new(None, None).expect("TLS");
            let discovery = Discovery::new(given, tls).expect("an HTTP client");
            let session = Session::new(identity, clock, discovery, inputs);
            let drone = Drone {
                number,
                clock,
                behaviour: Behaviour::new(Arc::clone(&fleet.stats)),
                session: None,
                pages: VecDeque::new(),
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
    clock: DroneClock,
    behaviour: Behaviour,
    session: Option<mpsc::Sender<MessageFromDrone>>,
    /// Pages of its list that were not sent yet on this session.
    pages: VecDeque<Vec<ListedBackend>>,
    stats: Arc<DroneStats>,
    arrivals: Arc<Mutex<Vec<Arrival>>>,
}

impl Drone {
    async fn run(mut self, mut inputs: mpsc::Receiver<Event>) {
        loop {
            match tokio::time::timeout(LOOK_EVERY, inputs.recv()).await {
                Ok(Some(Event::Session(event))) => self.session(event),
                Ok(Some(_)) | Err(_) => {}
                Ok(None) => return,
            }
            let due = self.behaviour.renewals(self.clock.now_ms());
            self.say(due);
        }
    }

    fn session(&mut self, event: SessionEvent) {
        match event {
            SessionEvent::Connected { sender, .. } => {
                let arrival = Arrival { drone: self.number, boot_ms: boot_ms() };
                self.arrivals.lock().push(arrival);
                self.stats.connected.fetch_add(1, Ordering::Relaxed);
                self.session = Some(sender);
                let listed = self.behaviour.listed();
                self.pages = listed.chunks(BACKENDS_PER_PAGE_MAX).map(<[ListedBackend]>::to_vec).collect();
                if self.pages.is_empty() {
                    self.pages.push_back(Vec::new());
                }
                self.list_page();
                self.say(self.behaviour.unacknowledged());
            }
            SessionEvent::Lost { .. } => {
                self.stats.connected.fetch_sub(1, Ordering::Relaxed);
                self.session = None;
            }
            SessionEvent::Message { message: MessageToDrone::AckBackends {}, .. } => self.list_page(),
            SessionEvent::Message { message, .. } => {
                let answers = self.behaviour.answer(message, self.clock.now_ms());
                self.say(answers);
            }
        }
    }

    fn list_page(&mut self) {
        if let Some(backends) = self.pages.pop_front() {
            let last = self.pages.is_empty();
            self.say(vec![MessageFromDrone::Backends(BackendsPage { backends, last })]);
        }
    }

    /// What finds no room or no session is said again later, as by the drone's agent.
    fn say(&self, messages: Vec<MessageFromDrone>) {
        if let Some(session) = &self.session {
            messages.into_iter().for_each(|message| drop(session.try_send(message)));
        }
    }
}
