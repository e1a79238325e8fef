//! The hosts of a run, with everything on them that can be broken.

use super::engine::{Engine, IMAGE};
use super::peer_certificates::PeerCertificates;
use super::power_cuts::PowerCutCounts;
use super::run::Options;
use super::schedule::Focus;
use super::store::{FaultyStore, unpack};
use crate::checker::durability::DurabilityCheck;
use crate::checker::history::{History, boot_us};
use crate::checker::{Checker, Resource};
use crate::harness::{
    Answer, BROKER_DIR, FileSystem, Machine, PowerCut, Process, binary, command, fill_disk, free_disk,
    libfaketime, start_file_broker,
};
use crate::hosts::{CLUSTER, Host, HostClient, HostThreads, Line, Lines, Network, make_hosts};
use crate::power::Shim;
use holdfast_api::LeaseConfig;
use holdfast_api::http::{ConnectResponse, InitCluster};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use reqwest::Method;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The lease of all keys: it ends within seconds, and a busy machine still renews and kills in time.
pub(super) const LEASE: LeaseConfig =
    LeaseConfig { renew_ms: 1_000, soft_terminate_ms: 3_000, hard_terminate_ms: 4_000, expiry_ms: EXPIRY_MS };
/// When a key that is not renewed expires, in milliseconds.
pub(super) const EXPIRY_MS: u64 = 6_500;
/// Members of the cluster. One more controller is the spare.
const MEMBERS: usize = 3;
/// The disk of a controller: several times what it keeps in an hour.
const DISK_MIB: u32 = 768;
/// The same with a copy of the built-in store, which collects nothing in its first hour.
const COPY_DISK_MIB: u32 = 4_096;
/// A controller's `--files-dir`, on its disk.
pub(super) const FILES_DIR: &str = "files";
const BUILT_IN_STORE: &str = "cluster://";
/// The disk of a drone, which also holds copies of its data directory.
const DRONE_DISK_MIB: u32 = 4_096;
/// Hosts of real drones.
const DRONES: usize = 3;
/// The drone that runs containers, in a run that has an engine.
pub(super) const ENGINE_DRONE: usize = DRONES - 1;
/// The pool of that drone.
const CONTAINER_POOL: &str = "containers";
/// The port of the resource on that drone's host. Containers that are not isolated reach no other host.
const RESOURCE_PORT: u16 = 7300;
/// The directory of the backends' journal and locks, in that of the run.
const SHARED: &str = "backends";
/// How long a backend lives that only shows that the checkers see it, in milliseconds.
const PROBE_LIVES_MS: u64 = 2_000;
/// Hosts of clients and simulated drones.
const CLIENTS: usize = 3;
/// The first so many of them run a proxy. Faults of their lines hit it.
pub(super) const PROXIES: usize = 2;
/// Within this time after a fault everything must work again, whatever else is broken meanwhile.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(150);
/// The drone's program in another file of the run's directory, as an upgrade brings it.
pub(super) const UPGRADED_DRONE: &str = "holdfast-drone-upgraded";
/// The `PATH` of the broken drone. The others also have the directory of `test-backend`.
const SYSTEM_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// Longest wait for one answer of a controller that may be stopped.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Longest wait for the answer to an operator's command.
const COMMAND_WITHIN: Duration = Duration::from_secs(10);
const POLL_EVERY: Duration = Duration::from_millis(50);

/// A host with one of our programs.
#[derive(Debug)]
pub(super) struct Node {
    /// Its place in the network.
    pub(super) at: usize,
    pub(super) name: String,
    /// Of a controller.
    pub(super) url: String,
    /// Of a controller.
    pub(super) peer_addr: String,
    /// Connects from this host.
    pub(super) client: HostClient,
    /// Locked by the fault that stops or starts the process.
    pub(super) host: tokio::sync::Mutex<Host>,
    /// Says by how much its wall clock is off.
    clock: PathBuf,
    /// The drone with the engine and the broken one have none.
    machine: Option<Arc<Machine>>,
    /// Of a controller.
    pub(super) shim: Option<Shim>,
}

impl Node {
    fn new(mut host: Host, dir: &Path, machine: Option<Arc<Machine>>, shim: Option<Shim>) -> Self {
        let name = host.process.label.clone();
        let clock = dir.join(format!("{name}.clock"));
        std::fs::write(&clock, "+0").expect("the file of a clock");
        let mut preloaded = Vec::new();
        if let Some(machine) = &machine {
            host.process.set_machine(Arc::clone(machine));
        }
        if let Some(shim) = &shim {
            for (variable, value) in shim.env() {
                host.process.set_env(&variable, &value);
                if variable == "LD_PRELOAD" {
                    preloaded.push(value);
                }
            }
        }
        if let Some(library) = libfaketime() {
            preloaded.push(library.display().to_string());
            host.process.set_wall_clock_file(&library, &clock);
            // The file is read once a second, not for each look at the clock.
            host.process.set_env("FAKETIME_NO_CACHE", "0");
            host.process.set_env("FAKETIME_CACHE_DURATION", "1");
        }
        host.process.set_env("LD_PRELOAD", &preloaded.join(":"));
        let (url, peer_addr, client) = (host.url(), host.peer_addr(), host.client());
        Self {
            at: host.at,
            name,
            url,
            peer_addr,
            client,
            host: tokio::sync::Mutex::new(host),
            clock,
            machine,
            shim,
        }
    }

    /// The machine of a controller, or of a drone that has the store.
    pub(super) fn machine(&self) -> &Machine {
        self.machine.as_ref().expect("a node with a machine")
    }

    /// Powers its machine off permanently. The next start is on a new one, with an empty disk.
    pub(super) fn replace_machine(&self, host: &mut Host) {
        host.process.power_off(PowerCut::Sudden);
        self.machine().replace();
    }

    /// The root of its machine's disk, unless the power is off.
    pub(super) fn disk(&self) -> Option<PathBuf> {
        self.machine.as_ref().and_then(|machine| machine.reach(machine.mount_point()))
    }

    pub(super) fn fill_disk(&self) -> std::io::Result<()> {
        self.disk().map_or(Ok(()), |root| fill_disk(&root))
    }

    pub(super) fn free_disk(&self) -> std::io::Result<()> {
        self.disk().map_or(Ok(()), |root| free_disk(&root))
    }

    /// Sets its wall clock, as an offset that libfaketime understands.
    pub(super) fn set_clock(&self, offset: &str) {
        std::fs::write(&self.clock, offset).expect("the file of a clock");
    }

    /// Whether the controller here serves linearizable reads.
    pub(super) async fn is_ready(&self) -> Result<(), String> {
        timeout(ANSWER_WITHIN, self.client.is_ready(&self.url)).await.map_err(|late| late.to_string())?
    }

    /// Waits until the controller here serves.
    pub(super) async fn wait_ready(&self) -> Result<(), String> {
        poll_until(&format!("{} serves", self.name), async || self.is_ready().await).await
    }
}

/// Lets a drone find `test-backend` by its name, as the templates ask for it.
pub(super) fn install_backend(drone: &mut Host) {
    let program = binary("test-backend");
    let dir = program.parent().expect("a program is in a directory");
    drone.process.set_env("PATH", &format!("{}:{SYSTEM_PATH}", dir.display()));
}

/// Polls until there is a result, or says after [`WAIT_MAX`] what was seen last.
pub(super) async fn poll_until<T>(
    what: &str,
    mut poll: impl AsyncFnMut() -> Result<T, String>,
) -> Result<T, String> {
    let end = Instant::now() + WAIT_MAX;
    loop {
        match poll().await {
            Err(seen) if Instant::now() > end => {
                return Err(format!("{what}: not within {} s; seen last: {seen}", WAIT_MAX.as_secs()));
            }
            Err(_) => sleep(POLL_EVERY).await,
            found => return found,
        }
    }
}

/// Faults of lines that are there now.
#[derive(Debug, Default)]
struct LineFaults {
    next_id: u64,
    by_id: BTreeMap<u64, Lines>,
}

impl LineFaults {
    fn together(&self) -> Lines {
        let mut all = Lines::new();
        for (pair, line) in self.by_id.values().flatten() {
            let entry = all.entry(*pair).or_default();
            *entry = entry.and(*line);
        }
        all
    }
}

/// All hosts of a run, and those who watch them. Everything ends when this is dropped.
#[derive(Debug)]
pub(super) struct TortureHosts {
    /// Those of the members and the spare.
    pub(super) controllers: Vec<Node>,
    pub(super) certificates: PeerCertificates,
    pub(super) drones: Vec<Node>,
    /// It lacks the templates' program. It is on the operator's host, and runs only after the faults.
    pub(super) broken_drone: Node,
    /// Locked by the fault that restarts it.
    pub(super) engine: Option<tokio::sync::Mutex<Engine>>,
    pub(super) clients: Vec<HostThreads>,
    /// No fault hits this host, which also has the S3 server.
    pub(super) operator: HostThreads,
    /// `None` with the built-in store.
    pub(super) s3: Option<FaultyStore>,
    proxies: Mutex<Vec<Process>>,
    pub(super) net: Network,
    lines: Mutex<LineFaults>,
    pub(super) checker: Checker,
    pub(super) durability: DurabilityCheck,
    pub(super) history: Arc<History>,
    /// The controller that is no member.
    spare: AtomicUsize,
    /// Held while the membership changes or a disk or a copy is broken: a second one could cost the majority.
    pub(super) membership: tokio::sync::Mutex<()>,
    /// Held by a fault that aims at the home of a key's files: a second one would leave the key no drone to go on at.
    pub(super) aimed_at_home: tokio::sync::Mutex<()>,
    /// Until then no client writes to the keys whose files tear.
    pub(super) quiet_until: Mutex<Instant>,
    pub(super) power_cuts: PowerCutCounts,
    isolates_backends: bool,
    pub(super) dir: PathBuf,
}

impl TortureHosts {
    /// Makes the hosts, with logs and history in `dir`. None of our programs runs on them yet.
    pub(super) async fn make(dir: &Path, has_engine: bool, options: &Options) -> std::io::Result<Self> {
        let Options { has_built_in_store, isolates_backends, .. } = *options;
        binary("test-backend");
        std::fs::copy(binary("holdfast-drone"), dir.join(UPGRADED_DRONE))?;
        let drone_count = if options.focus == Focus::Locks { 0 } else { DRONES };
        let net = Network::make(MEMBERS + 1 + drone_count + CLIENTS + 1);
        let file_system = |number: usize| FileSystem::ALL[number % FileSystem::ALL.len()];
        let disk_mib = if has_built_in_store { COPY_DISK_MIB } else { DISK_MIB };
        let (controller_hosts, drone_hosts) = make_hosts(&net, MEMBERS + 1, drone_count, dir);
        let addresses = controller_hosts.iter().map(|host| net.addr(host.at).to_string()).collect();
        let certificates = PeerCertificates::make(dir, addresses)?;
        let mut controllers = Vec::new();
        for (at, mut host) in controller_hosts.into_iter().enumerate() {
            let machine = Machine::new(&dir.join(format!("disk-{}", at + 1)), file_system(at), disk_mib);
            let shim = Shim::new(&machine.data_dir(), &dir.join(format!("disk-{}-faults", at + 1)));
            if has_built_in_store {
                let copy = machine.mount_point().join(FILES_DIR);
                host.process.set_flag("--files-dir", &copy.display().to_string());
            }
            certificates.offer_to(&mut host);
            controllers.push(Node::new(host, dir, Some(machine), Some(shim)));
        }
        let urls: Vec<String> = controllers.iter().map(|node| node.url.clone()).collect();
        let drone = |(number, mut host): (usize, Host)| {
            install_backend(&mut host);
            // The engine would not see the disk of a machine.
            let has_machine = !has_engine || number != ENGINE_DRONE;
            let machine =
                has_machine.then(|| Machine::new(&host.data_dir, file_system(number), DRONE_DISK_MIB));
            Node::new(host, dir, machine, None)
        };
        let mut drones: Vec<Node> = drone_hosts.into_iter().enumerate().map(drone).collect();
        std::fs::create_dir_all(dir.join(SHARED))?;
        if isolates_backends {
            start_file_broker(dir)?;
        }
        let mut resource =
            Resource::on(if isolates_backends { net.public_listener() } else { net.listener() });
        let mut engine = None;
        if has_engine {
            let host = drones[ENGINE_DRONE].host.get_mut();
            let started = Engine::start(&net.namespace(host.at), dir)?;
            host.process.set_flag("--runtime", "docker");
            host.process.set_flag("--docker-socket", &started.socket());
            host.process.set_flag("--mount-base", &dir.display().to_string());
            host.process.set_flag("--pool", CONTAINER_POOL);
            resource.serve_on(net.listener_at(host.at, RESOURCE_PORT));
            engine = Some(tokio::sync::Mutex::new(started));
        }
        let first_client = MEMBERS + 1 + drone_count;
        let clients = (first_client..first_client + CLIENTS).map(|at| HostThreads::start(&net, at)).collect();
        let mut broken = Host::drone(&net, first_client + CLIENTS, "dr-broken", &urls, dir);
        broken.process.set_env("PATH", SYSTEM_PATH);
        let mut checker = Checker::new(&dir.join(SHARED).join("journal"), resource);
        controllers.iter_mut().for_each(|node| node.host.get_mut().poll_for(&mut checker));
        let operator = HostThreads::start(&net, first_client + CLIENTS);
        let s3 = if has_built_in_store {
            None
        } else {
            Some(FaultyStore::start(&net, first_client + CLIENTS, &operator, dir).await?)
        };
        Ok(Self {
            controllers,
            certificates,
            drones,
            broken_drone: Node::new(broken, dir, None, None),
            engine,
            clients,
            operator,
            s3,
            proxies: Mutex::default(),
            checker,
            durability: DurabilityCheck::new(&dir.join("starts.jsonl")),
            history: Arc::new(History::create(&dir.join("history.jsonl"))?),
            net,
            lines: Mutex::default(),
            spare: AtomicUsize::new(MEMBERS),
            membership: tokio::sync::Mutex::default(),
            aimed_at_home: tokio::sync::Mutex::default(),
            quiet_until: Mutex::new(Instant::now()),
            power_cuts: PowerCutCounts::default(),
            isolates_backends,
            dir: dir.to_owned(),
        })
    }

    /// Starts everything and forms the cluster.
    pub(super) async fn form(&self) -> Result<(), String> {
        if let Some(engine) = &self.engine {
            let (engine, shared) = (engine.lock().await, self.dir.join(SHARED));
            let import = async || engine.import_image(&shared).map_err(|error| error.to_string());
            poll_until("the engine has the image", import).await?;
        }
        for node in &self.controllers {
            node.host.lock().await.process.start();
        }
        let members = self.controllers[..MEMBERS].iter().map(|node| node.peer_addr.clone()).collect();
        let first = &self.controllers[0];
        let init = InitCluster::new(members).with_lease(LEASE);
        poll_until("the cluster is formed", async || first.client.init(&first.url, &init).await).await?;
        if self.drones.is_empty() {
            return self.wait_all().await;
        }
        for node in self.store_drones() {
            self.offer_store(&mut *node.host.lock().await);
        }
        for node in self.drones.iter().chain([&self.broken_drone]) {
            self.set_isolation(&mut *node.host.lock().await);
        }
        for node in &self.drones {
            node.host.lock().await.process.start();
        }
        let controllers: Vec<String> = self.controllers.iter().map(|node| node.url.clone()).collect();
        for (number, host) in self.clients[..PROXIES].iter().enumerate() {
            self.proxies.lock().push(host.start_proxy(&format!("proxy-{number}"), &controllers, &self.dir));
        }
        self.wait_all().await
    }

    /// The drones that have the store: all that run processes.
    pub(super) fn store_drones(&self) -> &[Node] {
        if self.engine.is_some() { &self.drones[..ENGINE_DRONE] } else { &self.drones }
    }

    /// Lets a drone use the store from its next start on.
    pub(super) fn offer_store(&self, drone: &mut Host) {
        match &self.s3 {
            Some(s3) => s3.offer_to(drone),
            None => drone.process.set_flag("--files-store", BUILT_IN_STORE),
        }
    }

    /// Has a drone isolate its backends from its next start on, if this run does.
    pub(super) fn set_isolation(&self, drone: &mut Host) {
        if self.isolates_backends {
            drone.process.set_flag("--isolate-backends", "true");
        }
    }

    /// Unpacks a key's newest save into an empty directory, from the operator's host.
    pub(super) async fn export(&self, key: &str, into: &Path) -> Result<(), String> {
        if let Some(s3) = &self.s3 {
            return s3.export(key, into).await;
        }
        let urls: Vec<&str> = self.members().into_iter().map(|node| node.url.as_str()).collect();
        let mut export = command(&binary("holdfast"), Some(&self.net.namespace(self.broken_drone.at)));
        export.env("HOLDFAST_CONTROLLER", urls.join(","));
        export.args(["files", "export", key, "--files-store", BUILT_IN_STORE]);
        unpack(export, into).await
    }

    /// The proxies that have ended. No fault ends one.
    pub(super) fn ended_proxies(&self) -> Vec<String> {
        let ended = |proxy: &mut Process| {
            proxy.ended().map(|status| format!("{} ended by itself ({status})", proxy.label))
        };
        self.proxies.lock().iter_mut().filter_map(ended).collect()
    }

    /// Waits until all members serve and all drones can be scheduled to.
    pub(super) async fn wait_all(&self) -> Result<(), String> {
        for node in self.members() {
            node.wait_ready().await?;
        }
        for node in &self.drones {
            self.wait_drone(node).await?;
        }
        if self.isolates_backends && !self.drones.is_empty() {
            self.wait_probe(Self::process).await?;
        }
        if self.engine.is_some() { self.wait_container().await } else { Ok(()) }
    }

    /// Waits until a new container is in the process table and has written to the resource: both checkers see containers.
    pub(super) async fn wait_container(&self) -> Result<(), String> {
        self.wait_probe(Self::container).await
    }

    /// The same for a backend with the `spawn_config` that this function makes.
    async fn wait_probe(&self, spawn_config: fn(&Self, Value) -> Value) -> Result<(), String> {
        let key = format!("probe-{}", boot_us());
        let config = spawn_config(self, self.backend_env(&key, PROBE_LIVES_MS));
        let body = json!({"key": {"name": key}, "spawn_config": config});
        let mut backends = BTreeSet::new();
        poll_until("a new backend writes to the resource", async || {
            let held: ConnectResponse =
                self.command(Method::POST, "/ctrl/connect", Some(body.clone())).await?.read();
            backends.insert(held.backend_id.clone());
            let is_seen = |id: &String| {
                self.checker.processes.life(id).is_some() && self.checker.resource.accepted(id) > 0
            };
            if backends.iter().any(is_seen) { Ok(()) } else { Err(format!("{held:?}")) }
        })
        .await
    }

    /// Waits until some controller says that a drone can be scheduled to.
    pub(super) async fn wait_drone(&self, node: &Node) -> Result<(), String> {
        poll_until(&format!("{} is ready", node.name), async || {
            let (operator, mut seen) = (self.operator.client(), String::new());
            for controller in self.members() {
                match timeout(ANSWER_WITHIN, operator.is_drone_ready(&controller.url, &node.name)).await {
                    Ok(Ok(())) => return Ok(()),
                    other => seen = format!("{other:?}"),
                }
            }
            Err(seen)
        })
        .await
    }

    /// Processes that have ended although no fault ended them. They are started again.
    pub(super) fn ended_by_themselves(&self) -> Vec<String> {
        let mut found = Vec::new();
        for node in self.controllers.iter().chain(&self.drones) {
            // A host that is locked has a fault.
            let Ok(mut host) = node.host.try_lock() else { continue };
            if let Some(status) = host.process.ended() {
                found.push(format!("{} ended by itself ({status}):\n{}", node.name, host.process.log_tail()));
                host.process.kill9();
                host.process.start();
            }
        }
        found
    }

    /// Takes back what a fault that was interrupted has left.
    pub(super) async fn mend_all(&self) {
        self.lines.lock().by_id.clear();
        self.net.heal();
        // A certificate that stays bad is noticed.
        let _ = self.certificates.renew(None);
        if let Some(engine) = &self.engine {
            let mut engine = engine.lock().await;
            if engine.dockerd.pid().is_none() {
                // An engine that stays down is noticed.
                let _ = engine.run(false);
            }
        }
        for node in self.controllers.iter().chain(&self.drones) {
            node.set_clock("+0");
            node.shim.iter().for_each(Shim::heal);
            let mut host = node.host.lock().await;
            match host.process.pid() {
                Some(_) => host.process.signal(Signal::SIGCONT),
                None => host.process.start(),
            }
            // A disk that stays full is noticed.
            let _ = node.free_disk();
        }
    }

    /// Copies the disks that have keys' files, which end with the run, into its directory.
    pub(super) fn keep_disks(&self) {
        let with_replicas = if self.s3.is_none() { self.controllers.as_slice() } else { &[] };
        for node in self.drones.iter().chain(with_replicas) {
            let Some(root) = node.disk() else { continue };
            // It fails for the files that are deleted meanwhile.
            let _ = Command::new("cp").arg("-a").arg(root.join(".")).arg(self.dir.join(&node.name)).output();
        }
    }

    /// The controllers that are members.
    pub(super) fn members(&self) -> Vec<&Node> {
        let spare = self.spare.load(Ordering::Relaxed);
        self.controllers.iter().enumerate().filter(|(at, _)| *at != spare).map(|(_, node)| node).collect()
    }

    /// The controller that is no member.
    pub(super) fn spare(&self) -> &Node {
        &self.controllers[self.spare.load(Ordering::Relaxed)]
    }

    /// From now on this one is the spare.
    pub(super) fn set_spare(&self, node: &Node) {
        self.spare.store(node.at, Ordering::Relaxed);
    }

    /// Sends an operator's command to the controllers in turn until one carries it out.
    pub(super) async fn command(
        &self,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Answer, String> {
        let turn = AtomicUsize::new(0);
        poll_until(&format!("{method} {path}"), async || {
            self.command_once(turn.fetch_add(1, Ordering::Relaxed), method.clone(), path, body.clone()).await
        })
        .await
    }

    /// Sends an operator's command to the controller whose turn it is.
    pub(super) async fn command_once(
        &self,
        turn: usize,
        method: Method,
        path: &str,
        body: Option<Value>,
    ) -> Result<Answer, String> {
        let node = &self.controllers[turn % self.controllers.len()];
        let (operator, url) = (self.operator.client(), format!("{}{path}", node.url));
        match timeout(COMMAND_WITHIN, operator.send(method, &url, body)).await {
            Ok(Ok(answer)) if answer.status.is_success() => Ok(answer),
            other => Err(format!("{}: {other:?}", node.name)),
        }
    }

    /// Makes lines faulty until [`Self::mend_lines`] with the number that this gives.
    pub(super) fn break_lines(&self, lines: Lines) -> u64 {
        let mut faults = self.lines.lock();
        faults.next_id += 1;
        let id = faults.next_id;
        faults.by_id.insert(id, lines);
        self.net.set_lines(faults.together());
        id
    }

    pub(super) fn mend_lines(&self, id: u64) {
        let mut faults = self.lines.lock();
        faults.by_id.remove(&id);
        self.net.set_lines(faults.together());
    }

    /// The lines between a host and all others, in both directions.
    pub(super) fn lines_of(&self, host: usize, line: Line) -> Lines {
        let hosts = self.controllers.len() + self.drones.len() + self.clients.len();
        let others = (0..hosts).filter(|other| *other != host);
        others.flat_map(|other| [((other, host), line), ((host, other), line)]).collect()
    }

    /// The environment of a `test-backend`.
    pub(super) fn backend_env(&self, key: &str, lives_ms: u64) -> Value {
        let path = |name: &str| self.dir.join(SHARED).join(name).display().to_string();
        json!({
            "JOURNAL": path("journal"), "LOCKDIR": path("locks"), "LOCK_NAME": key, "SITTERS": "1",
            "ALIVE_EVERY_MS": "500", "EXIT_AFTER_MS": lives_ms.to_string(),
        })
    }

    /// The `spawn_config` of a `test-backend` in a container.
    pub(super) fn container(&self, mut env: Value) -> Value {
        env["RESOURCE"] = if self.isolates_backends {
            json!(self.checker.resource.addr())
        } else {
            json!(format!("{}:{RESOURCE_PORT}", self.net.addr(self.drones[ENGINE_DRONE].at)))
        };
        let executable = json!({"image": IMAGE, "pull_policy": "Never", "mount": SHARED, "env": env});
        json!({"cluster": CLUSTER, "pool": CONTAINER_POOL, "executable": executable})
    }

    /// The `spawn_config` of a `test-backend` as a process.
    pub(super) fn process(&self, mut env: Value) -> Value {
        env["RESOURCE"] = json!(self.checker.resource.addr());
        if self.isolates_backends {
            env[BROKER_DIR] = json!(self.dir);
        }
        json!({"cluster": CLUSTER, "executable": {"command": [binary("test-backend")], "env": env}})
    }
}
