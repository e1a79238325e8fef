//! Hands new and inherited backends to the runtime, and keeps their sockets up to date.

use super::probing::pass_on;
use super::{EventLoop, Running};
use crate::backend_socket::{BackendSocket, Members, SavesFiles, SocketServices};
use crate::channels::event::Event;
use crate::inherited::adopt::reach;
use crate::probes::prober::Prober;
use crate::runtime::agent_link::AgentLink;
use crate::runtime::{BackendSpec, Runner};
use futures::FutureExt;
use futures::future::BoxFuture;
use holdfast_agent::{Desired, Input, Observation, Spawn};
use holdfast_api::KeyConfig;
use holdfast_api::http::RunOptions;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{mpsc, watch};

const OBSERVATIONS_MAX: usize = 16;

impl EventLoop {
    pub(super) fn connect(&mut self, backend: String) {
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

    pub(super) fn kill_leftovers(&mut self, backend: String) {
        if let Some(connecting) = self.connecting.remove(&backend) {
            connecting.abort();
        }
        let events = self.events.clone();
        let kill_leftovers = self.runner.kill_leftovers(backend.clone());
        self.unexamined.remove(&backend);
        tokio::spawn(async move {
            let left = kill_leftovers.await;
            let _ = events.send(Event::Learned(Input::LeftEnded { backend, left })).await;
        });
    }

    pub(super) fn start(&mut self, spawn: Spawn, address: SocketAddr, desired: Desired) {
        let backend = spawn.backend.clone();
        let running = Running { lease: spawn.options.lease, live: spawn.options.live.clone(), probing: None };
        self.running.insert(backend.clone(), running);
        let socket = self.add_socket(&backend, spawn.key.clone(), spawn.token, spawn.options.clone());
        self.show_deadline(&backend, desired);
        let watched = (address, spawn.options.clone());
        let files = self.files.clone().filter(|_| spawn.options.files.is_some());
        let before_ready = files.map(|files| files.save_after_start(spawn.key.clone(), spawn.token).boxed());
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
        let (agent, observations) = self.open_agent_link(&backend, desired);
        let run = self.runner.run(spec, agent);
        self.spawn_supervisor(backend, watched, run, before_ready, observations);
    }

    pub(super) fn adopt(&mut self, backend: String, desired: Desired, watched: (SocketAddr, RunOptions)) {
        let Some(link) = self.links.remove(&backend) else { return };
        self.show_deadline(&backend, desired);
        if let Some(socket) = self.sockets.get(&backend) {
            socket.rebind(match &link.hello.container {
                Some(container) => Members::InContainer(container.id.clone()),
                None => Members::BelowGuard(link.process.pid()),
            });
        }
        let (agent, observations) = self.open_agent_link(&backend, desired);
        let mut run = self.runner.adopt(backend.clone(), link, agent);
        // Poll `run` once now, so that it reads the backend's desired state before the agent can change it.
        // The runtime assumes that the guard already knows the first state that is read.
        let over = (&mut run).now_or_never().is_some();
        let run = if over { Box::pin(async {}) } else { run };
        self.spawn_supervisor(backend, watched, run, None, observations);
    }

    /// Creates a backend's channels. Returns the runtime's ends, and the receiver of its observations.
    fn open_agent_link(&mut self, backend: &str, first: Desired) -> (AgentLink, mpsc::Receiver<Observation>) {
        let (sender, desired) = watch::channel(first);
        self.desired.insert(backend.to_owned(), sender);
        let (observations, receiver) = mpsc::channel(OBSERVATIONS_MAX);
        (AgentLink { clock: self.clock, desired, observations }, receiver)
    }

    fn spawn_supervisor(
        &mut self,
        backend: String,
        (address, options): (SocketAddr, RunOptions),
        run: BoxFuture<'static, ()>,
        before_ready: Option<BoxFuture<'static, ()>>,
        observations: mpsc::Receiver<Observation>,
    ) {
        let prober = Arc::new(Prober::new(backend.clone(), address, options));
        self.probers.insert(backend, Arc::clone(&prober));
        let passed_on = pass_on(prober, before_ready, observations, self.events.clone());
        tokio::spawn(async move { tokio::join!(run, passed_on) });
    }

    pub(super) fn add_socket(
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

    /// Keeps the backend awake until the drone time `until`. Returns false if it is terminating.
    pub(super) fn keep_awake(&mut self, backend: &str, until: i64) -> bool {
        let is_taken = self.agent.keep_awake(backend, until, self.clock.now_ms());
        if is_taken && let Some(socket) = self.sockets.get(backend) {
            socket.awake_until.store(until, Ordering::Relaxed);
        }
        is_taken
    }

    pub(super) fn show_deadline(&self, backend: &str, desired: Desired) {
        if let Some(socket) = self.sockets.get(backend) {
            socket.soft_deadline.store(desired.deadlines.soft_terminate_at, Ordering::Relaxed);
        }
    }
}
