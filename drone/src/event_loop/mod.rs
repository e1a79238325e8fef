//! The event loop around the [`Agent`]. It delivers inputs, arms the timer and carries out effects, but makes
//! no decisions. Each effect that can block runs in its own task.

mod backend_store;
mod backends;
mod boot_timer;
mod disk_work;
mod effects;
mod events;
mod probing;

use crate::backend_socket::{AlarmLink, BackendSocket};
use crate::channels::event::Event;
use crate::disk::data_dir::{BackendsDir, DataDir};
use crate::exec::Commands;
use crate::files::{BackendWatch, FilesKeeper, WithFiles};
use crate::inherited::adopt::Link;
use crate::inherited::orphans;
use crate::logs::log_readers::LogReaders;
use crate::output_archive::{OutputArchive, start_archiver};
use crate::probes::connections::{POLL_INTERVAL, Polled};
use crate::probes::prober::Prober;
use crate::reporting::condition::Checks;
use crate::resources::ports::Ports;
use crate::runtime::Runtime;
use crate::runtime::supervised::Supervised;
use crate::session::Holdings;
use boot_timer::AsyncBootTimer;
use holdfast_agent::{Agent, Boot, Desired, DroneClock, Effect, Input, Start};
use holdfast_api::LeaseConfig;
use holdfast_api::drone::MessageFromDrone;
use holdfast_api::http::LiveCheck;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::AbortHandle;
use tracing::{info, warn};

pub const EVENTS_MAX: usize = 1_024;
const TIDY_INTERVAL: Duration = Duration::from_secs(10);
/// How long a stopping drone waits for final saves, after up to 36 s to end backends. systemd allows 90 s.
const STOP_SAVE_MAX: Duration = Duration::from_secs(50);
const STOP_SAVE_POLL: Duration = Duration::from_millis(25);

#[derive(Debug, thiserror::Error)]
pub enum EventLoopError {
    #[error("the deadline timer failed: {0}")]
    Timer(#[from] io::Error),
    #[error("cannot list the backends of --data-dir: {0}")]
    List(io::Error),
}

/// A backend that may be running, tracked until the agent releases it.
struct Running {
    /// The key's custom lease timing, if any, which extends the delay before the backend's port is reused.
    lease: Option<LeaseConfig>,
    live: Option<LiveCheck>,
    /// The liveness probe task, which runs from readiness until termination begins.
    probing: Option<AbortHandle>,
}

impl Running {
    fn stop_probing(&mut self) {
        if let Some(task) = self.probing.take() {
            task.abort();
        }
    }
}

/// The agent, and the tasks, sockets and ports through which its effects are carried out.
pub struct EventLoop {
    clock: DroneClock,
    data_dir: Arc<DataDir>,
    dirs: BackendsDir,
    runtime: Arc<dyn Runtime>,
    /// Wraps `runtime`, adding the preparation and saving of backends' files, and recovery from panics.
    runner: Supervised,
    events: mpsc::Sender<Event>,
    agent: Agent,
    /// The effects that `Agent::new` returned, which are carried out when the loop starts.
    first: Vec<Effect>,
    boot: Boot,
    ports: Ports,
    running: HashMap<String, Running>,
    holdings: watch::Sender<Holdings>,
    /// The queue of messages to the controller, while there is a session.
    session: Option<mpsc::Sender<MessageFromDrone>>,
    desired: HashMap<String, watch::Sender<Desired>>,
    /// The sockets of the backends in `running`.
    sockets: HashMap<String, Arc<BackendSocket>>,
    alarms: Arc<AlarmLink>,
    /// The tasks that are connecting to inherited guards.
    connecting: HashMap<String, AbortHandle>,
    /// Connections to inherited guards that have sent their greeting.
    links: HashMap<String, Link>,
    polled: BTreeMap<String, Arc<Polled>>,
    is_polling: bool,
    log_readers: LogReaders,
    /// Queues backends for output archiving once their termination is acknowledged.
    archiver: mpsc::Sender<String>,
    probers: HashMap<String, Arc<Prober>>,
    commands: Commands,
    /// The session's low-priority queue, for output.
    output: Option<mpsc::Sender<MessageFromDrone>>,
    /// Held while old backend directories and output are being removed.
    tidying: Arc<Mutex<()>>,
    files: Option<Arc<FilesKeeper>>,
    /// A lock on the files of each backend left by an earlier drone, held until the runtime supervises or
    /// kills that backend. Until then the backend may be writing to them, even if its guard is dead.
    unexamined: HashMap<String, BackendWatch>,
    is_stopping: bool,
    /// Whether to exit without waiting for final saves. Set by a reload or by a second stop signal.
    is_hurried: bool,
}

impl EventLoop {
    /// Creates the loop. `events` must be the sender of the channel passed to [`EventLoop::run`].
    pub fn new(
        clock: DroneClock,
        data_dir: Arc<DataDir>,
        backends: WithFiles,
        ip: IpAddr,
        events: mpsc::Sender<Event>,
        incarnation: &str,
        boot: Boot,
    ) -> Result<Self, EventLoopError> {
        let WithFiles { inner: runtime, keeper: files } = backends.clone();
        let dirs = data_dir.backends();
        let guarded = dirs.earlier_guards.get().into_iter().flat_map(|all| all.processes().keys());
        let start = Start {
            clock,
            incarnation: incarnation.to_owned(),
            boot_id: boot.id.clone(),
            cluster_id: data_dir.cluster_id().unwrap_or_else(|e| {
                warn!("cannot read the cluster id, so it counts as unknown: {e}");
                None
            }),
            found: dirs.names().map_err(EventLoopError::List)?,
            guarded: guarded.cloned().collect(),
            seed: rand::random(),
        };
        let (agent, first) = Agent::new(start, clock.now_ms());
        let archiver =
            start_archiver(OutputArchive::new(data_dir.path()), dirs.clone(), Arc::clone(&runtime));
        Ok(Self {
            clock,
            data_dir,
            log_readers: LogReaders::default(),
            archiver,
            probers: HashMap::new(),
            commands: Commands::new(None),
            output: None,
            dirs,
            runtime,
            runner: Supervised::new(Arc::new(backends)),
            events,
            agent,
            first,
            boot,
            ports: Ports::new(ip),
            running: HashMap::new(),
            holdings: watch::Sender::new(Holdings::default()),
            session: None,
            desired: HashMap::new(),
            sockets: HashMap::new(),
            alarms: Arc::default(),
            connecting: HashMap::new(),
            links: HashMap::new(),
            polled: BTreeMap::new(),
            is_polling: false,
            tidying: Arc::default(),
            files,
            unexamined: HashMap::new(),
            is_stopping: false,
            is_hurried: false,
        })
    }

    pub fn with_exec(self, is_allowed: bool) -> Self {
        Self { commands: Commands::new(is_allowed.then(|| Arc::clone(&self.runtime))), ..self }
    }

    /// Returns a watch on the backends' digest and renewal margin, for the session's handshake and timeouts.
    pub fn holdings(&self) -> watch::Receiver<Holdings> {
        self.holdings.subscribe()
    }

    /// Runs until the drone has shut down or is reloaded. Returns true if it left backends running.
    pub async fn run(
        mut self,
        mut events: mpsc::Receiver<Event>,
        checks: Checks,
    ) -> Result<bool, EventLoopError> {
        let timer = AsyncBootTimer::new()?;
        let mut tidy = tokio::time::interval(TIDY_INTERVAL);
        tidy.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        polls.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tokio::spawn(orphans::reap_forever());
        for effect in std::mem::take(&mut self.first) {
            self.carry_out(effect);
        }
        loop {
            self.step(Input::Tick);
            if self.agent.has_stopped(self.clock.now_ms()) {
                self.wait_for_saves(&mut events).await;
                return Ok(self.agent.exits_for_reload());
            }
            timer.arm(self.agent.next_wake().map(|at| self.clock.to_boot_ms(at)))?;
            tokio::select! {
                event = events.recv() => match event {
                    Some(event) => {
                        if event.is_failed_start() {
                            checks.hurry();
                        }
                        self.take(event);
                    }
                    None => return Ok(true),
                },
                fired = timer.fired() => fired?,
                _ = tidy.tick() => self.tidy(),
                _ = polls.tick() => self.poll_connections(),
            }
        }
    }

    /// Keeps the session open until the files of ended backends are saved, or the wait times out.
    async fn wait_for_saves(&mut self, events: &mut mpsc::Receiver<Event>) {
        let Some(files) = self.files.clone().filter(|files| !self.is_hurried && !files.has_saved_all())
        else {
            return;
        };
        info!("waiting up to {STOP_SAVE_MAX:?} for files to be saved; another signal ends the wait");
        let saved = async {
            while !self.is_hurried && !files.has_saved_all() {
                if let Ok(Some(event)) = tokio::time::timeout(STOP_SAVE_POLL, events.recv()).await {
                    self.take(event);
                }
                self.step(Input::Tick);
            }
        };
        let _ = tokio::time::timeout(STOP_SAVE_MAX, saved).await;
        if !files.has_saved_all() {
            warn!("some keys' files are not saved: start this drone again, and it saves them");
        }
    }

    fn step(&mut self, input: Input) {
        let effects = self.agent.step(input, self.clock.now_ms());
        let renewal_room_ms = self.agent.renewal_room_ms();
        let digest = self.agent.backends_digest();
        self.holdings.send_replace(Holdings { renewal_room_ms, digest });
        for effect in effects {
            self.carry_out(effect);
        }
    }
}
