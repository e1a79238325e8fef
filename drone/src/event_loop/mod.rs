//! The loop around the [`Agent`]: it brings inputs, arms the timer and carries out effects. It decides
//! nothing. Every effect that can wait (for a disk, a guard, an engine, a process that does not die) runs in a task of its
//! own, about one backend.

mod backend_store;
mod boot_timer;

use crate::backend_socket::{AlarmLink, BackendSocket, Members, SavesFiles, SocketServices, read_awake};
use crate::channels::event::{Event, SessionEvent};
use crate::disk::data_dir::{BackendsDir, DataDir};
use crate::disk::disk_tasks;
use crate::exec::Commands;
use crate::files::{BackendWatch, FilesKeeper, take_code_job};
use crate::inherited::adopt::{Link, reach};
use crate::inherited::orphans;
use crate::logs::log_readers::LogReaders;
use crate::logs::output_reader::read_whole;
use crate::output_archive::{OutputArchive, start_archiver};
use crate::probes::connections::{LOOK_EVERY, Polled, poll, quiet_backends};
use crate::probes::prober::Prober;
use crate::probes::readiness::NeverReady;
use crate::probes::{liveness, readiness};
use crate::reporting::condition::Checks;
use crate::resources::ports::Ports;
use crate::runtime::{BackendSpec, Runtime};
use crate::session::Holdings;
use backend_store::CreateError;
use boot_timer::AsyncBootTimer;
use futures::FutureExt;
use futures::future::{BoxFuture, Fuse};
use holdfast_agent::{
    Agent, Boot, CreateFailure, Desired, DroneClock, Effect, EndNote, Input, Observation, Record, ScanTarget,
    Spawn, Start, judge,
};
use holdfast_api::drone::{MessageFromDrone, MessageToDrone, ReadLogs};
use holdfast_api::http::{Executable, LiveCheck, RunOptions};
use holdfast_api::names::check_name;
use holdfast_api::output::TextSource;
use holdfast_api::{KeyConfig, LeaseConfig};
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::AbortHandle;
use tracing::{debug, info, warn};

/// Events that wait for the loop; the sender of one more waits.
pub const EVENTS_MAX: usize = 1_024;
/// How often the backends' directories are tidied.
const TIDY_INTERVAL: Duration = Duration::from_secs(10);
/// Observations of one backend that wait for being passed on.
const OBSERVATIONS_MAX: usize = 16;
/// Longest wait for files to be saved once the backends have ended, which takes up to 36 s. The systemd unit allows 90 s for both.
const STOP_SAVE_MAX: Duration = Duration::from_secs(50);
/// How often a stopping drone checks whether they are saved.
const STOP_SAVE_POLL: Duration = Duration::from_millis(25);

/// Why a drone gives up.
#[derive(Debug, thiserror::Error)]
pub enum EventLoopError {
    #[error("the deadline timer failed: {0}")]
    Timer(#[from] io::Error),
    #[error("cannot list the backends of --data-dir: {0}")]
    List(io::Error),
}

/// A backend that may be running, until it is released.
struct Running {
    /// Its key's own timeline, which says how long its port rests.
    lease: Option<LeaseConfig>,
    live: Option<LiveCheck>,
    /// The task that probes it, from when it is ready until it begins to end.
    probing: Option<AbortHandle>,
}

impl Running {
    fn stop_probing(&mut self) {
        if let Some(task) = self.probing.take() {
            task.abort();
        }
    }
}

/// The loop's side of the world.
pub struct EventLoop {
    clock: DroneClock,
    data_dir: Arc<DataDir>,
    dirs: BackendsDir,
    runtime: Arc<dyn Runtime>,
    events: mpsc::Sender<Event>,
    agent: Agent,
    /// The agent's first effects.
    first: Vec<Effect>,
    boot: Boot,
    ports: Ports,
    running: HashMap<String, Running>,
    holdings: watch::Sender<Holdings>,
    /// To the controller, while there is a session.
    session: Option<mpsc::Sender<MessageFromDrone>>,
    /// What is wanted of each backend that is watched.
    desired: HashMap<String, watch::Sender<Desired>>,
    /// The sockets of the backends in `running`.
    sockets: HashMap<String, Arc<BackendSocket>>,
    alarms: Arc<AlarmLink>,
    /// Guards that are being connected to.
    connecting: HashMap<String, AbortHandle>,
    /// Guards that have greeted.
    links: HashMap<String, Link>,
    /// The backends whose connections are polled.
    polled: BTreeMap<String, Arc<Polled>>,
    /// Connections are being looked at.
    looking: bool,
    log_readers: LogReaders,
    /// Takes the backends whose ends are acknowledged.
    archiver: mpsc::Sender<String>,
    /// Of the backends that are watched.
    probers: HashMap<String, Arc<Prober>>,
    commands: Commands,
    /// The session's lane for what must wait for everything else.
    output: Option<mpsc::Sender<MessageFromDrone>>,
    /// Held while the directories are being tidied.
    tidying: Arc<Mutex<()>>,
    files: Option<Arc<FilesKeeper>>,
    /// Backends of earlier drones that the runtime has not been given yet. One may be running although its guard has died.
    unexamined: HashMap<String, BackendWatch>,
    is_stopping: bool,
    /// After a reload or a second signal the drone does not wait for saves.
    is_hurried: bool,
}

impl EventLoop {
    /// A loop on a data directory. `events` is the other end of what [`EventLoop::run`] is given.
    pub fn new(
        clock: DroneClock,
        data_dir: Arc<DataDir>,
        runtime: Arc<dyn Runtime>,
        ip: IpAddr,
        events: mpsc::Sender<Event>,
        incarnation: &str,
        boot: Boot,
    ) -> Result<Self, EventLoopError> {
        let dirs = data_dir.backends();
        let start = Start {
            clock,
            incarnation: incarnation.to_owned(),
            boot_id: boot.id.clone(),
            cluster_id: data_dir.cluster_id().unwrap_or_else(|e| {
                warn!("the cluster's id is taken for unknown: {e}");
                None
            }),
            found: dirs.names().map_err(EventLoopError::List)?,
            guarded: dirs.earlier_guards.get().iter().flat_map(|all| all.backends()).cloned().collect(),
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
            looking: false,
            tidying: Arc::default(),
            files: None,
            unexamined: HashMap::new(),
            is_stopping: false,
            is_hurried: false,
        })
    }

    /// Tells the keeper of files about sessions and backends, if the drone has a store.
    pub fn with_files(self, files: Option<Arc<FilesKeeper>>) -> Self {
        Self { files, ..self }
    }

    /// Runs commands in backends, if that `is_allowed`.
    pub fn with_exec(self, is_allowed: bool) -> Self {
        Self { commands: Commands::new(is_allowed.then(|| Arc::clone(&self.runtime))), ..self }
    }

    /// Always the latest, for the session.
    pub fn holdings(&self) -> watch::Receiver<Holdings> {
        self.holdings.subscribe()
    }

    /// Runs until it was told to stop and has ended its backends, or to leave.
    pub async fn run(
        mut self,
        mut events: mpsc::Receiver<Event>,
        checks: Checks,
    ) -> Result<(), EventLoopError> {
        let timer = AsyncBootTimer::new()?;
        let mut tidy = tokio::time::interval(TIDY_INTERVAL);
        tidy.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut looks = tokio::time::interval(LOOK_EVERY);
        looks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        tokio::spawn(orphans::reap_forever());
        for effect in std::mem::take(&mut self.first) {
            self.carry_out(effect);
        }
        loop {
            self.step(Input::Tick);
            if self.agent.has_stopped(self.clock.now_ms()) {
                self.wait_for_saves(&mut events).await;
                return Ok(());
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
                    None => return Ok(()),
                },
                fired = timer.fired() => fired?,
                _ = tidy.tick() => self.tidy(),
                _ = looks.tick() => self.look_for_connections(),
            }
        }
    }

    /// Keeps the session until the files of the backends that have ended are saved.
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

    fn take(&mut self, event: Event) {
        let input = match event {
            Event::Session(SessionEvent::Connected { session, handshake, sender, output }) => {
                self.log_readers.begin_session(output.clone());
                self.output = Some(output);
                if let Some(files) = &self.files {
                    files.begin_session(&sender, &handshake);
                }
                self.alarms.set_session(Some(&sender), handshake.alarms);
                self.session = Some(sender);
                if let Some(lease) = &handshake.lease {
                    self.ports.set_lease(lease);
                }
                Input::Connected { session, handshake }
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::ReadLogs(request), .. }) => {
                return self.read_logs(request);
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::CodeJob(job), .. }) => {
                let session = self.files.clone().zip(self.output.clone());
                return session.map_or((), |(files, output)| take_code_job(files, job, output));
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::AlarmReply(reply), .. }) => {
                return self.alarms.take_reply(reply);
            }
            Event::Session(SessionEvent::Message { message: MessageToDrone::Exec(query), .. }) => {
                let backend = self.sockets.get(&query.body.backend).cloned();
                return self.output.clone().map_or((), |output| self.commands.take(query, backend, output));
            }
            Event::Session(SessionEvent::Message { session, message }) => {
                Input::Message { session, message: Box::new(message) }
            }
            Event::Session(SessionEvent::Lost { session }) => {
                self.session = None;
                self.output = None;
                self.log_readers.end_all();
                self.alarms.set_session(None, false);
                if let Some(files) = &self.files {
                    files.end_session();
                }
                Input::Lost { session }
            }
            Event::RoutedPorts(routed) => return self.ports.rest_routed(routed),
            Event::Stop => {
                self.is_hurried |= std::mem::replace(&mut self.is_stopping, true);
                Input::Stop
            }
            Event::Leave => {
                self.is_hurried = true;
                Input::Leave
            }
            Event::Greeted(backend, link) => {
                self.connecting.remove(&backend);
                let told = link.hello.update;
                self.links.insert(backend.clone(), *link);
                self.step(Input::Greeted { backend: backend.clone(), told });
                // Unless it was adopted: another connection commands the guard, or none.
                self.links.remove(&backend);
                self.unexamined.remove(&backend);
                return;
            }
            Event::Looked { backend, judged, last, awake_boot_ms } => {
                if let Some(record) = &last {
                    // When it ended is not known, so its port rests from now. The agent has those of running ones kept.
                    self.ports.rest(record.address, record.lease);
                }
                let is_read = judged.is_some();
                self.step(Input::Looked { backend: backend.clone(), judged });
                if let Some(record) = last.filter(|_| self.connecting.contains_key(&backend)) {
                    let Record { key, token, options, .. } = *record;
                    self.add_socket(&backend, key, token, options);
                    if let Some(until) = awake_boot_ms {
                        self.keep_awake(&backend, self.clock.of_boot_ms(until));
                    }
                }
                if is_read && !self.connecting.contains_key(&backend) {
                    self.unexamined.remove(&backend);
                }
                return;
            }
            Event::Awake { backend, for_ms, reply } => {
                let until = self.clock.now_ms().saturating_add(for_ms);
                let _ = reply.send(self.keep_awake(&backend, until).then_some(until));
                return;
            }
            Event::InUse { backend, for_ms } => {
                let Some(socket) = self.sockets.get(&backend) else { return };
                let now = self.clock.now_ms();
                let until = socket.awake_until.load(Ordering::Relaxed).max(now.saturating_add(for_ms));
                self.agent.keep_awake(&backend, until, now);
                return;
            }
            Event::NotCreated(backend, address, failure) => {
                self.ports.release(address, None);
                Input::Created { backend, result: Err(failure) }
            }
            Event::Measure(answer) => {
                let _ = answer.send(self.agent.load(self.clock.now_ms()));
                return;
            }
            Event::Learned(input) => {
                match &input {
                    Input::Connections(_) => self.looking = false,
                    Input::GuardEnded { backend } => drop(self.connecting.remove(backend)),
                    _ => {}
                }
                input
            }
        };
        self.step(input);
    }

    fn add_socket(
        &mut self,
        backend: &str,
        key: KeyConfig,
        token: u64,
        options: RunOptions,
    ) -> Arc<BackendSocket> {
        let services = SocketServices {
            clock: self.clock,
            dirs: self.dirs.clone(),
            events: self.events.clone(),
            alarms: Arc::clone(&self.alarms),
            files: self.files.clone().map(|files| files as Arc<dyn SavesFiles>),
        };
        let socket = BackendSocket::new(services, backend, key, token, options);
        self.sockets.insert(backend.to_owned(), Arc::clone(&socket));
        socket
    }

    /// Returns false if the backend is terminating.
    fn keep_awake(&mut self, backend: &str, until: i64) -> bool {
        let is_taken = self.agent.keep_awake(backend, until, self.clock.now_ms());
        if let Some(socket) = self.sockets.get(backend).filter(|_| is_taken) {
            socket.awake_until.store(until, Ordering::Relaxed);
        }
        is_taken
    }

    fn show_deadline(&self, backend: &str, desired: Desired) {
        if let Some(socket) = self.sockets.get(backend) {
            socket.soft_deadline.store(desired.deadlines.soft_terminate_at, Ordering::Relaxed);
        }
    }

    fn read_logs(&mut self, request: ReadLogs) {
        // It becomes part of a path.
        let backend = if check_name("backend", &request.backend).is_ok() {
            request.backend.clone()
        } else {
            String::new()
        };
        let archive = OutputArchive::new(self.data_dir.path());
        let tail = request.tail;
        let output = || match request.source.as_deref().cloned() {
            None => self.runtime.output(&backend, tail, request.follow),
            Some(TextSource::SlowFiles(key)) => {
                let line = self.files.as_ref().and_then(|files| files.slow_files(key));
                read_whole(move || Ok(line.unwrap_or_default().into_bytes()))
            }
            Some(TextSource::ArchiveIndex(scope)) => read_whole(move || archive.index(&scope)),
            Some(TextSource::Archived { scope, token }) => {
                read_whole(move || archive.read(&scope, token, tail))
            }
            Some(TextSource::LastProbe(backend)) => {
                let prober = self.probers.get(&backend).cloned();
                read_whole(move || {
                    Ok(prober
                        .as_deref()
                        .and_then(readiness::describe_last_probe)
                        .unwrap_or_default()
                        .into_bytes())
                })
            }
        };
        self.log_readers.read(&request, output);
    }

    fn carry_out(&mut self, effect: Effect) {
        match effect {
            Effect::Send(message) => self.send(*message),
            Effect::Create(spawn) => self.create(*spawn),
            Effect::Start { spawn, address, desired } => self.start(*spawn, address, desired),
            Effect::SetDesired { backend, desired } => {
                self.show_deadline(&backend, desired);
                if let Some(sender) = self.desired.get(&backend) {
                    sender.send_replace(desired);
                }
                if let Some(running) = self.running.get_mut(&backend).filter(|_| desired.end.is_some()) {
                    running.stop_probing();
                }
            }
            Effect::NoteEnd { backend, note } => self.note_end(backend, note),
            Effect::Forget { backend } => {
                let archiver = self.archiver.clone();
                let work = move |dirs: BackendsDir| {
                    if let Err(e) = dirs.forget_backend(&backend) {
                        warn!(backend, "its journal is not removed, so its end will be reported again: {e}");
                    }
                    // If the queue is full, the archiver's next pass finds the backend.
                    let _ = archiver.try_send(backend);
                    Event::Learned(Input::Tick)
                };
                self.ask_disk(work, Event::Learned(Input::Tick));
            }
            Effect::Look { backend } => self.look(backend),
            Effect::Connect { backend, address, lease, live } => {
                self.ports.keep(address);
                self.running.insert(backend.clone(), Running { lease, live, probing: None });
                self.connect(backend);
            }
            Effect::Adopt { backend, desired, address, options } => {
                self.adopt(backend, desired, (address, *options));
            }
            Effect::EndLeft { backend } => self.end_left(backend),
            Effect::Release { backend, address } => {
                let lease = self.running.remove(&backend).and_then(|mut running| {
                    running.stop_probing();
                    running.lease
                });
                self.desired.remove(&backend);
                self.polled.remove(&backend);
                self.probers.remove(&backend);
                if let Some(socket) = self.sockets.remove(&backend) {
                    socket.closed.cancel();
                }
                if let Some(address) = address {
                    self.ports.release(address, lease);
                }
            }
            Effect::WatchConnections { backend, token, scan_target } => {
                self.watch_ready(backend, token, scan_target)
            }
            Effect::PollDraining(backends) => self.poll_draining(backends),
            Effect::KeepClusterId(id) => self.keep_cluster_id(id),
        }
    }

    /// Polls the connections of a ready backend if it may have an idle limit, and probes it if it has a liveness check.
    fn watch_ready(&mut self, backend: String, token: u64, target: ScanTarget) {
        let polled = Arc::new(Polled::new(token, target));
        if self.agent.may_have_idle_limit(&backend) {
            self.polled.insert(backend.clone(), Arc::clone(&polled));
        }
        let Some(running) = self.running.get_mut(&backend) else { return };
        running.stop_probing();
        let Some(live) = running.live.clone() else { return };
        let Some(prober) = self.probers.get(&backend).cloned() else { return };
        let events = self.events.clone();
        let task = tokio::spawn(async move {
            let problem = liveness::until_failed(&prober, &live, &polled.probes).await;
            warn!(backend, "{problem}");
            let _ = events.send(Event::Learned(Input::NotLive { backend, problem })).await;
        });
        running.probing = Some(task.abort_handle());
    }

    fn send(&mut self, message: MessageFromDrone) {
        let Some(session) = &self.session else { return };
        let may_be_lost = matches!(message, MessageFromDrone::BackendMetrics(_));
        if session.try_send(message).is_err() && !may_be_lost {
            // It ends, and everything is said again in the next one.
            debug!("no room in the session");
            self.session = None;
        }
    }

    /// Does something with the disk, and passes on what comes of it; `failed` if it panics.
    fn ask_disk(&self, work: impl FnOnce(BackendsDir) -> Event + Send + 'static, failed: Event) {
        let dirs = self.dirs.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            let done = disk_tasks::run(move || work(dirs)).await;
            // Without a listener the drone is ending.
            let _ = events.send(done.unwrap_or(failed)).await;
        });
    }

    fn create(&mut self, spawn: Spawn) {
        let backend = spawn.backend.clone();
        let address = match self.ports.take() {
            Ok(address) => address,
            Err(e) => {
                let result = Err(CreateFailure::Failed { problem: format!("no port: {e}"), left: false });
                let event = Event::Learned(Input::Created { backend, result });
                return self.ask_disk(|_| event, Event::Learned(Input::Tick));
            }
        };
        let mut options = spawn.options;
        let lease = options.lease.take();
        let live = options.live.take();
        let record = Record {
            boot_id: self.boot.id.clone(),
            data_id: Some(self.boot.data_id.clone()),
            backend: spawn.backend,
            key: spawn.key,
            token: spawn.token,
            address,
            soft_boot_ms: self.clock.to_boot_ms(spawn.deadlines.soft_terminate_at),
            hard_boot_ms: self.clock.to_boot_ms(spawn.deadlines.hard_terminate_at),
            options,
            contained: self.runtime.contains(),
            is_container: matches!(spawn.executable, Executable::Docker(_)),
            guard_log: None,
            lease,
            live,
        };
        let panicked = CreateFailure::Failed { problem: "the disk's thread panicked".to_owned(), left: true };
        let panicked = Event::NotCreated(backend.clone(), address, panicked);
        let work = move |dirs: BackendsDir| {
            let failure = match dirs.create_backend(&record) {
                Ok(()) => return Event::Learned(Input::Created { backend, result: Ok(address) }),
                Err(CreateError::Exists) => CreateFailure::Exists,
                Err(e) => {
                    CreateFailure::Failed { problem: e.to_string(), left: matches!(e, CreateError::Left(_)) }
                }
            };
            Event::NotCreated(backend, address, failure)
        };
        self.ask_disk(work, panicked);
    }

    fn note_end(&self, backend: String, note: EndNote) {
        let failed = Event::Learned(Input::EndNoted { backend: backend.clone(), kind: None });
        let work = move |dirs: BackendsDir| {
            let noted = dirs.note_end(&backend, &note);
            if let Err(e) = &noted {
                warn!(backend, "its end cannot be made durable: {e}");
            }
            Event::Learned(Input::EndNoted { backend, kind: noted.is_ok().then_some(note.kind) })
        };
        self.ask_disk(work, failed);
    }

    fn look(&mut self, backend: String) {
        if let Some(files) = &self.files {
            self.unexamined.insert(backend.clone(), BackendWatch::new(files, &backend));
        }
        let boot = self.boot.clone();
        let failed =
            Event::Looked { backend: backend.clone(), judged: None, last: None, awake_boot_ms: None };
        let work = move |dirs: BackendsDir| {
            let judged = match dirs.look(&backend) {
                Ok(found) => Some(Box::new(judge(&backend, &found, &boot))),
                Err(e) => {
                    warn!(backend, "its directory cannot be read: {e}; trying again");
                    None
                }
            };
            let last = dirs.last_record(&backend).map(Box::new);
            let awake_boot_ms = read_awake(&dirs.path().join(&backend)).ok().flatten();
            Event::Looked { backend, judged, last, awake_boot_ms }
        };
        self.ask_disk(work, failed);
    }

    fn keep_cluster_id(&self, id: String) {
        let data_dir = Arc::clone(&self.data_dir);
        let work = move |_| {
            let kept = data_dir.set_cluster_id(&id);
            if let Err(e) = &kept {
                warn!("{e}");
            }
            Event::Learned(Input::ClusterIdKept { durable: kept.is_ok() })
        };
        self.ask_disk(work, Event::Learned(Input::ClusterIdKept { durable: false }));
    }

    fn connect(&mut self, backend: String) {
        let dirs = self.dirs.clone();
        let events = self.events.clone();
        let id = backend.clone();
        let task = tokio::spawn(async move {
            let event = match reach(&dirs, &id).await {
                Some(link) => Event::Greeted(id, Box::new(link)),
                None => Event::Learned(Input::GuardEnded { backend: id }),
            };
            let _ = events.send(event).await;
        });
        self.connecting.insert(backend, task.abort_handle());
    }

    fn end_left(&mut self, backend: String) {
        if let Some(connecting) = self.connecting.remove(&backend) {
            connecting.abort();
        }
        let events = self.events.clone();
        let end_left = self.runtime.end_left(backend.clone());
        self.unexamined.remove(&backend);
        tokio::spawn(async move {
            let left = end_left.await;
            let _ = events.send(Event::Learned(Input::LeftEnded { backend, left })).await;
        });
    }

    fn start(&mut self, spawn: Spawn, address: SocketAddr, desired: Desired) {
        let backend = spawn.backend.clone();
        let running = Running { lease: spawn.options.lease, live: spawn.options.live.clone(), probing: None };
        self.running.insert(backend.clone(), running);
        let socket = self.add_socket(&backend, spawn.key.clone(), spawn.token, spawn.options.clone());
        self.show_deadline(&backend, desired);
        let watched = (address, spawn.options.clone());
        let spec = BackendSpec {
            id: spawn.backend,
            executable: spawn.executable,
            key: spawn.key,
            token: spawn.token,
            static_token: spawn.static_token,
            proxy_secret: spawn.options.proxy_secret,
            address,
            egress: spawn.options.egress,
            files_config: spawn.options.files,
            files: None,
            code: spawn.options.code,
            code_dir: None,
            socket: Some(socket),
        };
        let (desired_sender, desired) = watch::channel(desired);
        let (sender, observations) = mpsc::channel(OBSERVATIONS_MAX);
        let run = self.runtime.run(spec, desired, sender);
        self.desired.insert(backend.clone(), desired_sender);
        self.watch_over(backend, watched, run, observations);
    }

    fn adopt(&mut self, backend: String, desired: Desired, watched: (SocketAddr, RunOptions)) {
        let Some(link) = self.links.remove(&backend) else { return };
        self.show_deadline(&backend, desired);
        if let Some(socket) = self.sockets.get(&backend) {
            socket.serve_again(match &link.hello.container {
                Some(container) => Members::InContainer(container.id.clone()),
                None => Members::BelowGuard(link.process.pid()),
            });
        }
        let (desired_sender, desired) = watch::channel(desired);
        let (sender, observations) = mpsc::channel(OBSERVATIONS_MAX);
        let mut run = self.runtime.adopt(backend.clone(), link, desired, sender);
        // What is wanted at first is what the guard was told. The runtime reads it when it begins, so it begins before
        // something else can be wanted.
        let over = (&mut run).now_or_never().is_some();
        self.desired.insert(backend.clone(), desired_sender);
        let run = if over { Box::pin(async {}) } else { run };
        self.watch_over(backend, watched, run, observations);
    }

    /// Runs the watch over a backend, and passes on what it finds out.
    fn watch_over(
        &mut self,
        backend: String,
        (address, options): (SocketAddr, RunOptions),
        run: BoxFuture<'static, ()>,
        observations: mpsc::Receiver<Observation>,
    ) {
        let prober = Arc::new(Prober::new(backend.clone(), address, options));
        self.probers.insert(backend, Arc::clone(&prober));
        let passed_on = pass_on(prober, observations, self.events.clone());
        tokio::spawn(async move { tokio::join!(run, passed_on) });
    }

    /// Tidies the backends' directories, beside everything else. Once at a time: the disk may hang.
    fn tidy(&self) {
        let Ok(turn) = Arc::clone(&self.tidying).try_lock_owned() else { return };
        let dirs = self.dirs.clone();
        let in_use = self.agent.in_use().cloned().collect();
        tokio::task::spawn_blocking(move || {
            let _turn = turn;
            if let Err(e) = dirs.tidy(&in_use) {
                warn!("cannot tidy the backends' directories: {e}");
            }
        });
    }

    fn poll_draining(&self, backends: Vec<(String, ScanTarget)>) {
        let events = self.events.clone();
        tokio::spawn(async move {
            let quiet =
                tokio::task::spawn_blocking(move || quiet_backends(backends)).await.unwrap_or_default();
            let _ = events.send(Event::Learned(Input::DrainingPolled { quiet })).await;
        });
    }

    /// Looks for connections, beside everything else. One look at a time.
    fn look_for_connections(&mut self) {
        if self.looking || self.polled.is_empty() {
            return;
        }
        self.looking = true;
        let polled = self.polled.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            // Not in line with what waits for the disk.
            let found = tokio::task::spawn_blocking(move || poll(&polled)).await.unwrap_or_default();
            let _ = events.send(Event::Learned(Input::Connections(found))).await;
        });
    }
}

/// Passes on what is found out of a backend, and looks whether it is ready from the moment when it runs.
async fn pass_on(
    prober: Arc<Prober>,
    mut observations: mpsc::Receiver<Observation>,
    events: mpsc::Sender<Event>,
) {
    let ready = Fuse::terminated();
    tokio::pin!(ready);
    // The scan target of a backend with a network of its own is observed before its start.
    let mut target = ScanTarget { pid: None, port: prober.address.port() };
    loop {
        let observation = tokio::select! {
            observation = observations.recv() => match observation {
                Some(observation) => observation,
                None => return,
            },
            result = &mut ready => match result {
                Ok(()) => Observation::Ready,
                Err(NeverReady::TimedOut) => readiness::timed_out(&prober, target).await,
                Err(NeverReady::OnlyErrors) => readiness::only_errors(&prober),
            },
        };
        match observation {
            Observation::Started => ready.set(readiness::gets_ready(&prober, target).fuse()),
            Observation::ConnectionsAt(at) => target = at,
            Observation::Ready | Observation::Exited { .. } | Observation::Killing => {
                // With its connection, which would keep the backend busy.
                ready.set(Fuse::terminated());
            }
            _ => {}
        }
        let input = Input::Observed { backend: prober.backend.clone(), observation };
        if events.send(Event::Learned(input)).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    /// An adopted backend is asked for an answer until its guard says that it has given one.
    #[tokio::test]
    async fn a_backend_that_is_ready_keeps_no_connection_of_the_drone() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (observe, observations) = mpsc::channel(1);
        let (events, _learned) = mpsc::channel(2);
        let prober = Prober::new("ba".into(), listener.local_addr().unwrap(), RunOptions::default());
        tokio::spawn(pass_on(Arc::new(prober), observations, events));
        observe.send(Observation::Started).await.unwrap();
        let (mut question, _) = listener.accept().await.unwrap();
        observe.send(Observation::Ready).await.unwrap();
        let closed =
            tokio::time::timeout(Duration::from_secs(4), question.read_to_end(&mut Vec::new())).await;
        assert!(closed.is_ok(), "it is still open");
    }
}
