//! A host: a network namespace with an address, one of our programs that runs there, and clients that connect from there.

use super::net::Network;
use crate::checker::Checker;
use crate::harness::{
    Answer, HostClient, Http, LONG, Namespace, Process, binary, command, copy_dir, wait_until,
};
use holdfast_api::http::ClusterInfo;
use serde_json::Value;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::runtime::{Builder, Handle, Runtime};

/// Port of every controller's HTTP API.
pub(super) const HTTP_PORT: u16 = 7100;
/// Port of every controller's peer protocol.
pub(super) const PEER_PORT: u16 = 7200;
/// Longest wait for an answer: longer than a controller takes to say that it has no leader.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
/// Time between two polls of who holds the keys, at each controller.
const HOLDERS_EVERY: Duration = Duration::from_millis(100);
/// For how long the command line keeps trying.
const CLI_TIMEOUT: &str = "5s";
/// For how long it looks for a leader before it shows what one controller knows.
const STATUS_TIMEOUT: &str = "1s";

/// The cluster that the drones serve.
pub const CLUSTER: &str = "test.local:9090";
/// Where a proxy serves the clients on its own host.
pub const LOCAL_PROXY: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 9090);

/// What the command line answered.
#[derive(Debug, Clone)]
pub struct Said {
    /// Exit code.
    pub code: i32,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

impl Said {
    /// Its output. Panics unless it succeeded.
    #[track_caller]
    pub fn ok(&self) -> &str {
        assert_eq!(self.code, 0, "{self:?}");
        &self.out
    }

    /// Panics unless it was refused with a message that holds all of these.
    #[track_caller]
    pub fn refused(&self, parts: &[&str]) {
        assert_eq!(self.code, 1, "{self:?}");
        parts.iter().for_each(|part| assert!(self.err.contains(part), "{part:?} is not in {self:?}"));
    }

    /// Everything that it wrote.
    pub fn text(&self) -> String {
        format!("{}{}", self.out, self.err)
    }
}

/// Threads on a host: what their tasks connect to, they connect to from there.
pub struct HostThreads {
    namespace: Namespace,
    runtime: Option<Runtime>,
    http: Http,
}

impl fmt::Debug for HostThreads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HostThreads").field("namespace", &self.namespace.name).finish_non_exhaustive()
    }
}

impl HostThreads {
    /// Starts a thread on the host at this place.
    pub fn start(net: &Network, at: usize) -> Self {
        let namespace = net.namespace(at);
        let entered = namespace.clone();
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .on_thread_start(move || entered.enter().expect("entering a namespace"))
            .build()
            .expect("a runtime in a namespace");
        // Pooled connections would be ones to a killed process.
        let http = holdfast_test_support::http::builder().pool_max_idle_per_host(0).timeout(ANSWER_WITHIN);
        let http = Http { raw: http.build().expect("an HTTP client") };
        Self { namespace, runtime: Some(runtime), http }
    }

    /// Starts `holdfast-proxy` on this host, at [`LOCAL_PROXY`] and with its log in `dir`.
    pub fn start_proxy(&self, label: &str, controllers: &[String], dir: &Path) -> Process {
        let mut proxy = Process::proxy(label, dir, controllers, CLUSTER, LOCAL_PROXY);
        proxy.namespace = Some(self.namespace.clone());
        proxy.start();
        proxy
    }

    /// A client on this host.
    pub fn client(&self) -> HostClient {
        HostClient { handle: self.handle(), http: self.http.clone() }
    }

    /// Runs tasks whose connections begin and end on this host.
    pub fn handle(&self) -> Handle {
        self.runtime.as_ref().expect("there until it is dropped").handle().clone()
    }
}

impl Drop for HostThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A network namespace with a controller or a drone. Its clients connect from there.
#[derive(Debug)]
pub struct Host {
    /// Its place in the network.
    pub at: usize,
    /// Its process: a controller or a drone.
    pub process: Process,
    /// That process's data directory.
    pub data_dir: PathBuf,
    addr: String,
    /// The host in its peer address: `addr`, or a name.
    pub(super) peer_host: String,
    threads: HostThreads,
}

impl Host {
    fn new(net: &Network, at: usize, mut process: Process) -> Self {
        let (threads, addr) = (HostThreads::start(net, at), net.addr(at).to_string());
        process.namespace = Some(net.namespace(at));
        Self { at, data_dir: process.data_dir(), process, peer_host: addr.clone(), addr, threads }
    }

    /// Lets its process keep its data elsewhere, from its next start on.
    pub(crate) fn set_data_dir(&mut self, dir: &Path) {
        dir.clone_into(&mut self.data_dir);
        self.process.set_flag("--data-dir", &dir.display().to_string());
    }

    /// The host at this place with a controller, whose data and log are below `dir`. It does not run yet.
    pub(crate) fn controller(net: &Network, at: usize, dir: &Path) -> Self {
        let url = format!("http://{}:{HTTP_PORT}", net.addr(at));
        let peer = format!("{}:{PEER_PORT}", net.addr(at));
        let mut process = Process::controller(&format!("controller-{}", at + 1), dir, &url, &peer);
        process.set_flag("--default-cluster", CLUSTER);
        process.set_flag("--election-timeout", "400ms");
        // Only this test's hosts reach it.
        process.set_flag("--insecure", "true");
        // The last release's controller refuses the flag, and ignores the variable.
        process.set_env("HOLDFAST_PLAIN_TEXT", "true");
        Self::new(net, at, process)
    }

    /// The host at this place with a drone of that name, as [`Self::controller`].
    pub(crate) fn drone(net: &Network, at: usize, name: &str, controllers: &[String], dir: &Path) -> Self {
        Self::new(net, at, Process::drone(name, dir, controllers, CLUSTER, &net.addr(at).to_string()))
    }

    /// Lets the checker ask the controller here who holds the keys, which works even if it is cut off.
    pub(crate) fn poll_for(&self, checker: &mut Checker) {
        checker.poll(&self.handle(), self.threads.http.clone(), vec![self.url()], HOLDERS_EVERY);
    }

    /// URL of the controller here.
    pub fn url(&self) -> String {
        format!("http://{}:{HTTP_PORT}", self.addr)
    }

    /// Peer address of the controller here.
    pub fn peer_addr(&self) -> String {
        format!("{}:{PEER_PORT}", self.peer_host)
    }

    /// A client on this host.
    pub fn client(&self) -> HostClient {
        self.threads.client()
    }

    /// Runs tasks whose connections begin and end on this host.
    pub(super) fn handle(&self) -> Handle {
        self.threads.handle()
    }

    /// GET at the controller here, by a client on this host.
    pub async fn get(&self, path: &str) -> Result<Answer, String> {
        self.client().get(&format!("{}{path}", self.url())).await
    }

    /// POST at the controller here, by a client on this host.
    pub async fn post(&self, path: &str, body: Value) -> Result<Answer, String> {
        self.client().post(&format!("{}{path}", self.url()), body).await
    }

    /// Runs one of our programs here.
    pub async fn run(&self, program: &str, args: &[&str]) -> Said {
        let mut command = command(&binary(program), Some(&self.threads.namespace));
        command.args(args);
        let ran = tokio::task::spawn_blocking(move || command.output()).await.expect("no panic");
        let output = ran.unwrap_or_else(|error| panic!("{program} can't be started: {error}"));
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Said {
            code: output.status.code().unwrap_or(-1),
            out: text(&output.stdout),
            err: text(&output.stderr),
        }
    }

    /// `holdfast --controller URL ARGS` on this host.
    pub async fn cli_at(&self, url: &str, args: &[&str]) -> Said {
        let timeout = if args == ["cluster", "status"] { STATUS_TIMEOUT } else { CLI_TIMEOUT };
        let all: Vec<&str> =
            ["--controller", url, "--timeout", timeout].iter().chain(args).copied().collect();
        self.run("holdfast", &all).await
    }

    /// `holdfast ARGS` on this host, for the controller here.
    pub async fn cli(&self, args: &[&str]) -> Said {
        self.cli_at(&self.url(), args).await
    }

    /// Waits until the controller here responds at all.
    pub(super) async fn wait_answers(&self) {
        let what = format!("{} answers", self.process.label);
        wait_until(&what, LONG, async || self.get("/pub/health").await).await;
    }

    /// Waits until the controller here sees that a drone can be scheduled to.
    pub async fn wait_drone(&self, name: &str) {
        let is_ready = async || self.client().is_drone_ready(&self.url(), name).await;
        wait_until(&format!("{name} is ready"), LONG, is_ready).await;
    }

    /// Waits until the controller here serves linearizable reads.
    pub async fn wait_ready(&self) {
        let what = format!("{} is ready", self.process.label);
        wait_until(&what, LONG, async || self.client().is_ready(&self.url()).await).await;
    }

    /// Waits until the controller here says that it is not ready, for a reason that holds these words.
    pub async fn wait_not_ready(&self, reason: &str) {
        let what = format!("{} is not ready: {reason:?}", self.process.label);
        wait_until(&what, LONG, async || {
            let answer = self.get("/ctrl/ready").await?;
            let said = answer.json()["reason"].as_str().is_some_and(|said| said.contains(reason));
            if answer.status.as_u16() == 503 && said { Ok(()) } else { Err(format!("{answer:?}")) }
        })
        .await;
    }

    /// Waits until `holdfast cluster status` here holds these words, and gives all of it.
    pub async fn wait_status(&self, words: &str) -> String {
        wait_until(&format!("cluster status at {} says {words:?}", self.process.label), LONG, async || {
            let said = self.cli(&["cluster", "status"]).await.text();
            if said.contains(words) { Ok(said) } else { Err(said) }
        })
        .await
    }

    /// What the controller here knows of its cluster, confirmed by a majority or not.
    pub async fn local_view(&self) -> Result<ClusterInfo, String> {
        self.client().local_view(&self.url()).await
    }

    /// Removes everything on the disk of this host's process.
    pub fn wipe(&self) {
        assert!(self.process.pid().is_none(), "{} still runs", self.process.label);
        std::fs::remove_dir_all(&self.data_dir).expect("removing a data directory");
    }

    /// Copies the data directory, for [`Self::set_back`].
    pub fn copy_data(&self) -> PathBuf {
        let copy = self.data_dir.with_extension("copy");
        copy_dir(&self.data_dir, &copy);
        copy
    }

    /// Replaces the data directory by a copy of it.
    pub fn set_back(&self, copy: &Path) {
        self.wipe();
        copy_dir(copy, &self.data_dir);
    }
}
