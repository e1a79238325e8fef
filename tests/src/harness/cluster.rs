//! A cluster of real processes.

use super::backend::{Journal, TestBackend};
use super::certificates::Certificates;
use super::host_client::HostClient;
use super::http::Http;
use super::machine::{FileSystem, Machine};
use super::plan::{Clock, ClusterBuilder, FilesDirs, FilesStore, Who};
use super::ports::PortBlock;
use super::process::{Process, binary, flag, kill_writers_below, libfaketime, target_tmp};
use super::proxy::ProxySet;
use super::wait::{LONG, SHORT, wait_until};
use futures::stream::{FuturesUnordered, StreamExt};
use holdfast_api::http::{
    BackendInfo, ClusterInfo, ConnectResponse, InitCluster, KeyInfo, KeyPage, MemberInfo,
};
use holdfast_api::{ApiErrorKind, BackendStatus, ControllerUrl};
use holdfast_client::{Client, RequestOptions};
use reqwest::Method;
use serde_json::{Value, json};
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;
use tempfile::TempDir;
use tokio::time::timeout;

/// How often a start is tried on other ports.
const STARTS_MAX: usize = 4;
/// What a process says whose port is taken.
const ADDRESS_IN_USE: &str = "Address already in use";
/// Longest wait for one controller's answer about the cluster.
const INFO_WITHIN: Duration = Duration::from_secs(2);
/// Longest wait for one attempt to form the cluster.
const INIT_WITHIN: Duration = Duration::from_secs(10);
/// The disk of a machine.
const DISK_MIB: u32 = 1_024;

/// Controllers and drones, their data and their logs. Everything ends when this is dropped; logs are shown if the test
/// failed.
#[derive(Debug)]
pub struct Cluster {
    /// In the order in which `cluster init` named them, so that the first of them are members 1, 2, …; then those that
    /// were made later. See [`Cluster::id`].
    pub controllers: Vec<Process>,
    /// `dr-0`, `dr-1`, …
    pub drones: Vec<Process>,
    /// Each drone's proxies in front of the controllers; empty unless asked for.
    pub links: Vec<ProxySet>,
    /// The name of the cluster that the drones serve.
    pub name: String,
    /// Sends single requests.
    pub http: Http,
    /// What all backends of [`Cluster::backend`] write down.
    pub journal: Journal,
    /// If all connections are encrypted.
    pub certificates: Option<Certificates>,
    /// The test's own access token, if any are needed.
    pub token: Option<String>,
    pub(super) addrs: Vec<SocketAddr>,
    /// Member id of each controller, as far as it is known. One that has lost its disk has none.
    pub(super) ids: Vec<Option<u64>>,
    pub(super) ports: PortBlock,
    dir: Option<TempDir>,
}

/// Where its peers reach a controller.
pub(super) fn peer_addr(controller: &Process) -> String {
    let addr = controller.flag("--advertise-peer").or_else(|| controller.flag("--peer-listen"));
    addr.expect("every controller has one").to_owned()
}

impl Cluster {
    /// Three controllers and a drone, unless the builder is given other numbers.
    pub fn builder() -> ClusterBuilder {
        ClusterBuilder::default()
    }

    pub(super) async fn start(plan: ClusterBuilder) -> Self {
        for attempt in 1.. {
            let mut cluster = Self::prepare(&plan).await;
            cluster.controllers.iter_mut().for_each(Process::start);
            if !plan.tokens {
                cluster.drones.iter_mut().for_each(Process::start);
            }
            let started = match plan.formed {
                true => cluster.form(&plan).await,
                false => cluster.wait_waiting().await,
            };
            if plan.tokens && started.is_ok() {
                cluster.start_drones_with_tokens().await;
            }
            let ready = match started {
                Ok(()) if plan.formed => cluster.wait_ready(&plan).await,
                started => started,
            };
            match ready {
                Ok(()) => return cluster,
                Err(problem) if attempt < STARTS_MAX && problem.contains(ADDRESS_IN_USE) => {}
                Err(problem) => panic!("the cluster can't be started: {problem}"),
            }
        }
        unreachable!("the last attempt returns or panics");
    }

    async fn prepare(plan: &ClusterBuilder) -> Self {
        binary("test-backend");
        let parent = if plan.is_dir_public { std::env::temp_dir() } else { target_tmp() };
        let dir = tempfile::Builder::new().prefix("cluster-").tempdir_in(parent).expect("a directory");
        if plan.is_dir_public {
            std::fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("a public directory");
        }
        let path = |name: String| dir.path().join(name);
        let mut ports = PortBlock::take();
        let addrs: Vec<_> = (0..plan.controllers).map(|_| (ports.give(), ports.give())).collect();
        let name = plan.name.clone();
        let certificates = plan.tls.then(|| Certificates::make(path("certs".to_owned())));
        let token =
            plan.tokens.then(|| format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>()));
        let token_file = path("bootstrap-token".to_owned());
        if let Some(token) = &token {
            std::fs::write(&token_file, token).expect("a file with a token");
        }
        let scheme = if plan.tls { "https" } else { "http" };
        let mut controllers = Vec::new();
        for (index, (listen, peer)) in addrs.iter().enumerate() {
            let label = format!("controller-{}", index + 1);
            let url = format!("{scheme}://{listen}");
            let mut process = Process::controller(&label, dir.path(), &url, &peer.to_string());
            let flags = &mut process.flags;
            if !plan.election_timeout.is_empty() {
                flags.push(flag("--election-timeout", &plan.election_timeout));
            }
            if plan.default_cluster {
                flags.push(flag("--default-cluster", &name));
            }
            flags.extend(plan.controller_flags.iter().cloned());
            flags.extend(certificates.iter().flat_map(Certificates::controller_flags));
            if let Some(token) = &token {
                flags.push(flag("--bootstrap-token-file", token_file.display()));
                // For those that join later.
                process.set_env("HOLDFAST_TOKEN", token);
            } else {
                // Some tests run drones, backends and commands as another user.
                process.set_flag("--auth", "none");
            }
            controllers.push(process);
        }
        let addrs: Vec<SocketAddr> = addrs.into_iter().map(|(listen, _)| listen).collect();
        let files_store = plan.files_store.as_ref().map(|store| match store {
            FilesStore::Local => {
                let store = path("store".to_owned());
                std::fs::create_dir(&store).expect("a directory for the store");
                format!("file://{}", store.display())
            }
            FilesStore::Url(url) => url.clone(),
        });
        let (mut drones, mut links) = (Vec::new(), Vec::new());
        for index in 0..plan.drones {
            let label = format!("dr-{index}");
            let urls = if plan.proxied_drones {
                links.push(ProxySet::start(&mut ports, &addrs).await);
                links[index].urls()
            } else {
                addrs.iter().map(|addr| format!("{scheme}://{addr}")).collect()
            };
            let mut process = Process::drone(&label, dir.path(), &urls, &name, "127.0.0.1");
            // For those who run the tests without root.
            process.set_flag("--shared-user", "true");
            process.flags.extend(certificates.iter().map(|made| flag("--ca", made.ca().display())));
            process.flags.extend(files_store.iter().map(|url| flag("--files-store", url)));
            let env = plan.drone_env.iter().filter(|(only, ..)| only.is_none_or(|only| only == index));
            env.for_each(|(_, name, value)| process.set_env(name, value));
            drones.push(process);
        }
        for (who, clock) in &plan.clocks {
            let library = libfaketime().expect("libfaketime, which the test must look for first");
            let process = match who {
                Who::Controller(index) => &mut controllers[*index],
                Who::Drone(index) => &mut drones[*index],
            };
            match clock {
                Clock::Offset(offset) => process.set_wall_clock(&library, offset),
                Clock::Rate(rate) => process.set_clock_rate(&library, rate),
                Clock::File(file) => process.set_wall_clock_file(&library, file),
            }
        }
        for (index, data_dir, env) in &plan.disks {
            controllers[*index].set_flag("--data-dir", &data_dir.display().to_string());
            env.iter().for_each(|(name, value)| controllers[*index].set_env(name, value));
        }
        for (processes, file_system) in
            [(&mut controllers, plan.controller_machines), (&mut drones, plan.drone_machines)]
        {
            let Some(file_system) = file_system else { continue };
            for process in processes {
                process.set_machine(Machine::new(&path(process.label.clone()), file_system, DISK_MIB));
            }
        }
        for process in &mut controllers {
            let files = path(format!("{}-files", process.label));
            match plan.files_dirs {
                None => {}
                Some(FilesDirs::OwnDisks) => {
                    process.set_files_disk(Machine::new(&files, FileSystem::Ext4, DISK_MIB))
                }
                Some(_) => {
                    let files = if plan.controller_machines.is_some() {
                        process.machine().files_dir()
                    } else {
                        files
                    };
                    process.set_flag("--files-dir", &files.display().to_string());
                }
            }
        }
        let journal = Journal::new(dir.path().join("journal"));
        let http = Http::new(certificates.as_ref(), token.as_deref());
        let ids = vec![None; controllers.len()];
        Self {
            controllers,
            drones,
            links,
            name,
            http,
            journal,
            certificates,
            token,
            addrs,
            ids,
            ports,
            dir: Some(dir),
        }
    }

    /// Asks the first controller to form the cluster, until it is formed. An error is a process that has ended.
    async fn form(&mut self, plan: &ClusterBuilder) -> Result<(), String> {
        let members = self.controllers.iter().map(peer_addr).collect();
        let lease = plan.lease.parse().unwrap_or_else(|e| panic!("the lease {}: {e}", plan.lease));
        let mut init = InitCluster::new(members).with_lease(lease);
        init.max_ttl_ms = plan.max_ttl_ms;
        let client = self.local_client();
        let first = self.url(0);
        self.wait_while_running("the cluster is formed", async || {
            timeout(INIT_WITHIN, client.init(&first, &init)).await.map_err(|late| late.to_string())?
        })
        .await?;
        self.ids = (1..=self.controllers.len() as u64).map(Some).collect();
        Ok(())
    }

    /// Asks the first controller to form the cluster of all, as an operator does whose first init may have been interrupted.
    pub async fn form_again(&mut self, lease: &str) {
        let plan = ClusterBuilder::default().lease(lease);
        self.form(&plan).await.unwrap_or_else(|problem| panic!("the cluster can't be formed: {problem}"));
    }

    /// Waits until all controllers answer.
    async fn wait_waiting(&mut self) -> Result<(), String> {
        let client = self.local_client();
        let urls = self.urls();
        self.wait_while_running("the controllers answer", async || {
            for url in &urls {
                client.get(&format!("{url}/pub/health")).await?;
            }
            Ok(())
        })
        .await
    }

    async fn wait_ready(&mut self, plan: &ClusterBuilder) -> Result<(), String> {
        let client = self.local_client();
        let urls = self.urls();
        self.wait_while_running("the cluster is ready", async || {
            for url in &urls {
                client.is_ready(url).await?;
            }
            for index in 0..plan.drones {
                client.is_drone_ready(&urls[0], &format!("dr-{index}")).await?;
            }
            Ok(())
        })
        .await
    }

    /// As [`wait_until`], but stops as soon as a process has ended, and returns its log as the error.
    async fn wait_while_running(
        &mut self,
        what: &str,
        mut poll: impl AsyncFnMut() -> Result<(), String>,
    ) -> Result<(), String> {
        wait_until(what, LONG, async || {
            for process in self.controllers.iter_mut().chain(&mut self.drones) {
                if let Some(status) = process.ended() {
                    return Ok(Err(format!("{} ended ({status}): {}", process.label, process.log())));
                }
            }
            poll().await.map(Ok)
        })
        .await
    }

    fn local_client(&self) -> HostClient {
        HostClient::local(self.http.clone())
    }

    /// A client of all controllers. It also waits for a drone that can be chosen: on a busy machine a heartbeat may be late.
    pub fn client(&self) -> Client {
        self.client_with(self.token.as_deref())
    }

    /// As [`Cluster::client`], with another access token.
    pub fn client_with(&self, token: Option<&str>) -> Client {
        let options = RequestOptions { retry_no_drone: true, ..RequestOptions::default() };
        let user = token.map_or_else(String::new, |token| format!("{token}@"));
        let urls: Vec<_> =
            self.urls().iter().map(|url| url.replacen("://", &format!("://{user}"), 1)).collect();
        let client = match &self.certificates {
            Some(certificates) => {
                let urls = urls.iter().map(|url| ControllerUrl::parse("url", url).expect("a URL"));
                Client::with_tls(&urls.collect::<Vec<_>>(), &certificates.client())
            }
            None => Client::new(urls),
        };
        client.expect("URLs of controllers").with_options(options)
    }

    /// Member id of the controller at `index`. Panics if it has none, or none that the test has asked about.
    pub fn id(&self, index: usize) -> u64 {
        self.ids[index].unwrap_or_else(|| panic!("controller {} has no id", self.controllers[index].label))
    }

    /// Where its peers reach the controller at `index`.
    pub fn peer_addr(&self, index: usize) -> String {
        peer_addr(&self.controllers[index])
    }

    /// The member that the controller at `index` is, if it is one.
    pub(super) fn member<'a>(&self, info: &'a ClusterInfo, index: usize) -> Option<&'a MemberInfo> {
        let addr = peer_addr(&self.controllers[index]);
        info.members.iter().find(|member| match self.ids[index] {
            Some(id) => member.id == id,
            None => member.peer_addr == addr,
        })
    }

    /// The controller that is the member of that id.
    fn index_of(&self, info: &ClusterInfo, id: u64) -> Option<usize> {
        (0..self.controllers.len())
            .find(|index| self.member(info, *index).is_some_and(|found| found.id == id))
    }

    /// Controllers' URLs.
    pub fn urls(&self) -> Vec<String> {
        (0..self.addrs.len()).map(|index| self.url(index)).collect()
    }

    /// The URL of the controller at `index`.
    pub fn url(&self, index: usize) -> String {
        self.url_at(self.addrs[index])
    }

    /// The URL of a controller that listens there.
    pub(super) fn url_at(&self, addr: SocketAddr) -> String {
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        format!("{scheme}://{addr}")
    }

    /// Proxies in front of the controllers, for a client that is to be cut off.
    pub async fn proxies(&mut self) -> ProxySet {
        ProxySet::start(&mut self.ports, &self.addrs).await
    }

    /// This cluster's directory: data, logs, journal.
    pub fn dir(&self) -> PathBuf {
        self.dir.as_ref().expect("there until it is dropped").path().to_owned()
    }

    /// The test's backend, to be adapted.
    pub fn backend(&self) -> TestBackend {
        TestBackend::new(&self.dir())
    }

    /// Asks all running controllers for the cluster by linearizable reads, again and again, until `look` finds something in
    /// an answer. All are asked at once: one that is stopped answers nothing, and waiting for it would take longer than some
    /// leases last.
    async fn look_at_info<T>(&self, what: &str, look: impl Fn(usize, &ClusterInfo) -> Option<T>) -> T {
        wait_until(what, LONG, async || {
            let running =
                (0..self.controllers.len()).filter(|index| self.controllers[*index].pid().is_some());
            let asked = running.map(|index| async move { (index, self.ask_for_info(index).await) });
            let mut asked: FuturesUnordered<_> = asked.collect();
            let mut seen = Vec::new();
            while let Some((index, answer)) = asked.next().await {
                if let Ok(info) = &answer
                    && let Some(found) = look(index, info)
                {
                    return Ok(found);
                }
                seen.push(answer);
            }
            Err(seen)
        })
        .await
    }

    /// What the cluster says of itself, at the first controller that answers.
    pub async fn info(&self) -> ClusterInfo {
        self.look_at_info("some controller answers for the cluster", |_, info| Some(info.clone())).await
    }

    async fn ask_for_info(&self, index: usize) -> Result<ClusterInfo, String> {
        let url = format!("{}/ctrl/cluster", self.url(index));
        match timeout(INFO_WITHIN, self.http.send(Method::GET, &url, &[], None)).await {
            Ok(Ok(answer)) if answer.status.is_success() => {
                let info: ClusterInfo = answer.read();
                if info.leader.is_some() { Ok(info) } else { Err(format!("{url}: no leader")) }
            }
            other => Err(format!("{url}: {other:?}")),
        }
    }

    /// The index of the leader.
    pub async fn leader(&self) -> usize {
        let info = self.info().await;
        let id = info.leader.expect("checked");
        self.index_of(&info, id)
            .unwrap_or_else(|| panic!("the leader {id} is no controller of the test: {info:?}"))
    }

    /// Waits until another controller than `old` leads, and gives its index.
    pub async fn leader_other_than(&self, old: usize) -> usize {
        // Its own word: a linearizable read at itself, which a deposed leader can't give.
        self.look_at_info("another controller leads", |index, info| {
            let own_id = self.member(info, index).map(|member| member.id);
            (index != old && info.leader == own_id).then_some(index)
        })
        .await
    }

    /// Lets the controller at `index` lead: asks the present leader to hand over to it, until it has.
    pub async fn make_leader(&self, index: usize) {
        let to = json!({"to": self.id(index)});
        wait_until(&format!("{} leads", self.controllers[index].label), LONG, async || {
            let leader = self.leader().await;
            if leader == index {
                return Ok(());
            }
            let url = format!("{}/ctrl/cluster/transfer-leader", self.url(leader));
            Err((leader, self.http.post(&url, &to).await))
        })
        .await;
    }

    /// Waits until every controller that runs serves linearizable reads.
    pub async fn wait_controllers(&self) {
        for index in (0..self.controllers.len()).filter(|index| self.controllers[*index].pid().is_some()) {
            self.wait_controller(index).await;
        }
    }

    /// Waits until the controller at `index` serves linearizable reads.
    pub async fn wait_controller(&self, index: usize) {
        let url = self.url(index);
        wait_until(&format!("{url} is ready"), LONG, async || self.local_client().is_ready(&url).await).await;
    }

    /// Waits until a drone can be scheduled to.
    pub async fn wait_drone(&self, index: usize) {
        let label = &self.drones[index].label;
        let client = self.client();
        wait_until(&format!("{label} is ready"), LONG, async || {
            let page = client.list_drones_page(&Default::default(), None).await;
            let ready =
                page.as_ref().is_ok_and(|page| page.drones.iter().any(|d| d.name == *label && d.ready));
            if ready { Ok(()) } else { Err(page) }
        })
        .await;
    }

    /// Waits until a backend has a status, or a later one.
    pub async fn wait_status(&self, backend: &str, status: BackendStatus) -> BackendInfo {
        let client = self.client();
        wait_until(&format!("{backend} is {status}"), LONG, async || {
            match client.get_backend(backend).await {
                Ok(Some(info)) if info.status >= status => Ok(info),
                other => Err(other),
            }
        })
        .await
    }

    /// Waits until a backend is ready, and no more than that.
    pub async fn assert_ready(&self, backend: &str) {
        let info = self.wait_status(backend, BackendStatus::Ready).await;
        assert_eq!(info.status, BackendStatus::Ready, "{info:?}, which wrote: {}", self.output(backend));
    }

    /// What a backend has written to its standard output and error, whichever drone runs it.
    pub fn output(&self, backend: &str) -> String {
        let of = |drone: &Process| {
            let log = drone.data_dir().join("backends").join(backend).join("output.log");
            std::fs::read_to_string(log).ok()
        };
        self.drones.iter().find_map(of).unwrap_or_else(|| "nothing that is left".to_owned())
    }

    /// Waits until a backend is ready, and asks it: its environment, `instance` and `pid`.
    pub async fn ask(&self, backend: &str) -> Value {
        let info = self.wait_status(backend, BackendStatus::Ready).await;
        let address = info.address.unwrap_or_else(|| panic!("{backend} has no address: {info:?}"));
        self.http.get(&format!("http://{address}/")).await.ok()
    }

    /// Connects by the client, which must succeed, and waits until the backend is ready.
    pub async fn connect_ready(&self, key: &str) -> ConnectResponse {
        let request = self.backend().request(key);
        let answer =
            self.client().connect_key(&request).await.unwrap_or_else(|e| panic!("connect {key}: {e}"));
        self.assert_ready(&answer.backend_id).await;
        answer
    }

    /// All held keys (of the first page of a thousand).
    pub async fn keys(&self) -> Vec<KeyInfo> {
        let url = format!("{}/ctrl/keys?limit=1000", self.url(self.leader().await));
        // If another member is elected meanwhile, this one forwards the request.
        let page =
            wait_until("the keys are listed", LONG, async || self.http.get(&url).await.success::<KeyPage>());
        page.await.keys
    }

    /// One key; none if it is free.
    pub async fn key(&self, name: &str) -> Option<KeyInfo> {
        match self.client().get_key(name, "").await {
            Ok(key) => Some(key),
            Err(e) if e.kind() == Some(ApiErrorKind::NotFound) => None,
            Err(e) => panic!("key {name}: {e}"),
        }
    }

    /// Waits until a key is free.
    pub async fn wait_free(&self, name: &str) {
        wait_until(&format!("key {name} is free"), SHORT, async || self.key(name).await.map_or(Ok(()), Err))
            .await;
    }

    /// The `/metrics` page of the controller at `index`.
    pub async fn metrics(&self, index: usize) -> String {
        self.http.get(&format!("{}/metrics", self.url(index))).await.text
    }

    /// A port that no one uses.
    pub fn free_addr(&mut self) -> SocketAddr {
        self.ports.give()
    }

    /// Starts `holdfast-proxy`, and says where it will serve clients.
    pub fn start_proxy(&mut self) -> (Process, SocketAddr) {
        let (mut proxy, address) = self.prepare_proxy();
        proxy.start();
        (proxy, address)
    }

    /// As [`Cluster::start_proxy`], but the proxy does not run yet, so its flags can be changed.
    pub fn prepare_proxy(&mut self) -> (Process, SocketAddr) {
        let address = self.free_addr();
        (Process::proxy("proxy", &self.dir(), &self.urls(), &self.name, address), address)
    }

    /// Starts a controller that does not run, on its old data and ports.
    pub fn restart_controller(&mut self, index: usize) {
        self.controllers[index].start();
    }

    /// Starts a drone like the first one, with a new name and an empty disk, that knows the controllers at
    /// these URLs. Waits until it can be scheduled to.
    pub async fn add_drone(&mut self, controllers: &[String]) {
        let index = self.drones.len();
        let label = format!("dr-{index}");
        let mut process = self.drones[0].sibling(label.clone(), self.dir().join(format!("{label}.log")));
        process.set_flag("--name", &label);
        process.set_flag("--data-dir", &self.dir().join(&label).display().to_string());
        process.set_flag("--controller", &controllers.join(","));
        process.start();
        self.drones.push(process);
        self.wait_drone(index).await;
    }

    /// Starts a drone that does not run, on its old data.
    pub fn restart_drone(&mut self, index: usize) {
        self.drones[index].start();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let failed = std::thread::panicking();
        // Drones first: they would report the end of the controllers.
        for process in self.drones.iter_mut().chain(&mut self.controllers) {
            process.kill9();
        }
        let Some(dir) = self.dir.take() else { return };
        // Guards would end the backends of a killed drone only at their deadlines.
        kill_writers_below(dir.path());
        if failed {
            for process in self.controllers.iter().chain(&self.drones) {
                eprintln!("── log of {}:\n{}", process.label, process.log_tail());
            }
            eprintln!(
                "── journal:\n{}",
                std::fs::read_to_string(dir.path().join("journal")).unwrap_or_default()
            );
            if std::env::var_os("HOLDFAST_KEEP").is_some() {
                eprintln!("── kept: {}", dir.keep().display());
            }
        }
    }
}
