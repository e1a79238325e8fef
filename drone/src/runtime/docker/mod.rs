//! Runs backends as containers of this machine's engine, each under a guard process.
//!
//! ```text
//!   run ──image, create──▶ engine        run ──Arm, Update──▶ guard ──start, kill──▶ engine
//!    ▲                                    └◀────Report─────────┘└──SIGTERM, SIGKILL──▶ the container's processes
//!    └──Desired, Observation──▶ agent                            sweep ──ends what has no guard──▶ engine
//! ```
//!
//! The drone creates a container, and its guard starts it: see `holdfast_guard`. The drone must share the
//! engine's PID namespace, since the guard kills the container's processes itself. Both must also see
//! `--data-dir` and `--mount-base` at the same paths, since mounts come from there.
//!
//! Invariants, in addition to those of [`Runner`]:
//!
//! 1. Only its guard starts a container, and containers have no restart policy.
//! 2. Once the engine responds, and periodically after that, this drone's unguarded containers are killed.
//! 3. Containers that belong to anyone else, including other drones, are never touched.
//! 4. Containers are started only if the drone can see the engine's processes. A container that the engine
//!    reports as running, but whose processes were never seen, counts as running until it is removed.
//! 5. Only starts and cleanups after a dead guard wait for the engine, each backend independently.

mod account;
mod create;
mod end;
mod enforcement;
mod engine;
mod exec;
mod exec_stream;
mod fields;
mod held;
mod image_files;
mod image_user;
mod images;
mod init;
mod isolated;
mod labels;
mod macvlan;
mod network;
mod output;
mod preflight;
mod prune;
mod stats;

pub use labels::Owner;

use super::agent_link::AgentLink;
use super::command::{CommandStreams, RunningCommand};
use super::evidence::note_container;
use super::guard_process::{Guard, open_guard_log};
use super::guard_program::OWN_PROGRAM;
use super::leftovers::{ChildRegistry, kill_leftovers};
use super::proof::prove_end;
use super::watcher::{GUARD_DIED, Watcher};
use super::{BackendSpec, Runner, Runtime, mount, permit};
use crate::backend_socket::{Members, Reach};
use crate::disk::data_dir::BackendsDir;
use crate::inherited::adopt::Link;
use crate::isolation::{Attached, Isolation};
use crate::logs::output_reader::Output;
use account::AccountCache;
use bollard::Docker;
use create::CreateError;
use engine::{ENGINE_MAX, Engine, REACH_INTERVAL};
use fields::ContainerFields;
use futures::future::BoxFuture;
use held::HeldContainer;
use holdfast_agent::{Desired, Left, Observation};
use holdfast_api::FieldError;
use holdfast_api::drone::CONTAINER_PORT;
use holdfast_api::exec::ExecRequest;
use holdfast_api::http::{DockerExecutable, Executable};
use holdfast_guard::{Arm, ContainerTarget, Update};
use parking_lot::Mutex;
use std::collections::HashSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tracing::warn;

/// Timeout for creating a container: the image pull's timeout plus a minute.
const MAKE_MAX: Duration = create::PULL_MAX.saturating_add(Duration::from_secs(60));

#[derive(Debug, Clone)]
pub struct DockerConfig {
    pub socket: PathBuf,
    /// The directory that contains all backends' mounts. With `None`, mounts are disabled.
    pub mount_base: Option<PathBuf>,
    pub runtime: Option<String>,
    pub log: Option<(String, Vec<(String, String)>)>,
    /// Age at which ended containers and unused images are removed.
    pub prune_after: Option<Duration>,
    /// Whether containers join the bridge of `--isolate-containers`.
    pub isolate: bool,
    /// The backends' network with `--isolate-backends`, which replaces the bridge of `--isolate-containers`.
    pub isolation: Option<Isolation>,
    /// The user of all containers, as a numeric `UID:GID`, since the image would control what a name means.
    pub backend_user: Option<String>,
}

#[derive(Debug, Clone)]
pub struct DockerRuntime {
    dirs: BackendsDir,
    engine: Engine,
    config: DockerConfig,
    owner: Owner,
    /// Reaps watchdogs: helper processes that kill a container if its guard dies, and that we then inherit.
    family: ChildRegistry,
    stats_permits: Arc<Semaphore>,
    /// The backends that a task of this drone supervises.
    watched: Arc<Mutex<HashSet<String>>>,
    /// With `--prune-after`, the images that sweeps have seen in use since the last prune.
    used_images: Arc<Mutex<HashSet<String>>>,
    accounts: AccountCache,
}

struct MadeContainer {
    id: String,
    /// With `--isolate-backends`, the container's link to the router, which is released on drop.
    attached: Option<Attached>,
}

/// Checks that the engine listens at `socket`, and that its processes are visible from here.
pub async fn check_engine(socket: &Path) -> Result<(), String> {
    preflight::check(socket).await.map_err(|e| e.to_string())
}

pub async fn check_engine_isolates(socket: &Path) -> Result<(), String> {
    let engine = Engine::new(socket.to_owned());
    let silent = |_| format!("--docker-socket {}: the engine does not respond", socket.display());
    tokio::time::timeout(preflight::CONNECT_MAX, engine.reach()).await.map_err(silent)?;
    isolated::require_docker(&engine).await.map_err(|e| e.to_string())
}

/// Marks a backend as supervised until it is dropped.
struct Watched {
    all: Arc<Mutex<HashSet<String>>>,
    backend: String,
}

impl Drop for Watched {
    fn drop(&mut self) {
        self.all.lock().remove(&self.backend);
    }
}

impl DockerRuntime {
    /// Creates the runtime. Unless there are backends to adopt, waits until containers can be started, so
    /// that the drone does not register while it can run nothing.
    pub async fn start(dirs: BackendsDir, owner: Owner, config: DockerConfig) -> io::Result<Self> {
        let runtime = Self {
            dirs,
            engine: Engine::new(config.socket.clone()),
            config,
            owner,
            family: ChildRegistry::new()?,
            stats_permits: Arc::new(Semaphore::new(stats::REQUESTS_MAX)),
            watched: Arc::default(),
            used_images: Arc::default(),
            accounts: AccountCache::default(),
        };
        tokio::spawn(runtime.clone().monitor_engine());
        if !runtime.dirs.has_unfinished()? {
            runtime.engine.usable().await?;
            if let Some(isolation) = &runtime.config.isolation {
                create::isolated_network(&runtime.engine, isolation).await.map_err(io::Error::other)?;
            }
        }
        Ok(runtime)
    }

    /// Connects to the engine, then periodically rechecks it and sweeps unguarded containers.
    async fn monitor_engine(self) {
        self.engine.reach().await;
        if let Some(age) = self.config.prune_after {
            // Prune in a separate task, since it can take minutes and must not delay the sweeps.
            tokio::spawn(images::keep_pruning(self.clone(), age));
        }
        loop {
            let checked = self.engine.check().await;
            if let Err(e) = prune::sweep(&self).await {
                warn!("containers without a guard may be left: {e}");
            }
            tokio::time::sleep(if checked { prune::INTERVAL } else { REACH_INTERVAL }).await;
            // Ignore errors: the sweep and the health checks already report an unreachable engine.
            let _ = self.engine.identify().await;
        }
    }

    fn watched(&self) -> HashSet<String> {
        self.watched.lock().clone()
    }

    fn mark_watched(&self, backend: &str) -> Watched {
        self.watched.lock().insert(backend.to_owned());
        Watched { all: Arc::clone(&self.watched), backend: backend.to_owned() }
    }

    async fn run_backend(self, spec: BackendSpec, agent: AgentLink) {
        let backend = spec.id.clone();
        let watched = self.mark_watched(&backend);
        if let Err(e) = self.try_run(spec, &agent).await {
            warn!(backend, "not started: {e}");
            agent.tell(Observation::Failed(e.to_string())).await;
        }
        drop(watched);
        agent.tell(Observation::Gone).await;
    }

    async fn try_run(&self, spec: BackendSpec, agent: &AgentLink) -> Result<(), CreateError> {
        let Executable::Docker(docker) = &spec.executable else {
            let problem = "is for a drone that runs processes; this one runs containers";
            return Err(FieldError::new("executable.command", problem).into());
        };
        // Create the file that permits the container's start here, and not in the cancellable `make`, where
        // its blocking write could finish after the cleanup.
        let dir = self.make_permit(&spec.id).await?;
        let permit = permit::path(&dir);
        let made = tokio::select! {
            made = self.make(&spec, docker, &dir, agent) => made.map(Some),
            // Cancelling is safe: the container cannot start once its permit file is removed.
            () = agent.end_requested() => Ok(None),
            () = renew_while_creating(agent) => Ok(None),
        };
        let MadeContainer { id: container, attached } = match made {
            Ok(Some(made)) => made,
            not_made => {
                permit::remove(&permit).await?;
                return not_made.map(|_| ());
            }
        };
        let first = *agent.desired.borrow();
        let target = ContainerTarget {
            engine: self.config.socket.clone(),
            id: container.clone(),
            permit: permit.clone(),
        };
        let update = first.update(agent.clock);
        let guard = match self.start_guard(&spec, target, attached.as_ref(), update).await {
            Ok(started) => started,
            Err(e) => {
                end::end(&self.engine, &container, &permit, false).await;
                return Err(io::Error::other(format!("cannot start a guard: {e}")).into());
            }
        };
        let target = (container.as_str(), permit.as_path());
        self.watch(&spec.id, target, guard, first, agent).await;
        Ok(())
    }

    async fn watch_adopted(self, id: String, link: Link, agent: AgentLink) {
        let watched = self.mark_watched(&id);
        let left = match link.hello.container.clone() {
            Some(target) => {
                // The guard already has the initial desired state, so only changes are sent.
                let first = *agent.desired.borrow();
                let container = (target.id.as_str(), target.permit.as_path());
                self.watch(&id, container, Guard::adopted(link), first, &agent).await;
                Left::Nothing
            }
            None => {
                warn!(backend = id, "killing an inherited process backend: this drone now runs containers");
                let left = self.clone().kill_all_leftovers(id).await;
                agent.tell(Observation::Lost).await;
                left
            }
        };
        drop(watched);
        agent.tell(left.into()).await;
    }

    /// Supervises a container until it is gone, and kills it if its guard dies or is too slow.
    async fn watch(
        &self,
        backend: &str,
        (container, permit): (&str, &Path),
        guard: Guard,
        first: Desired,
        agent: &AgentLink,
    ) {
        let (mut held, is_running) = HeldContainer::new(&self.engine, container, permit);
        let watcher = Watcher { backend, agent };
        let report_usage =
            stats::report_usage(&self.engine, &self.stats_permits, (backend, container), is_running, agent);
        let ended = tokio::select! {
            ended = watcher.watch(guard, first, &mut held) => ended,
            never = report_usage => match never {},
        };
        if ended.gone {
            return;
        }
        if !ended.exited {
            agent.tell(Observation::Failed(GUARD_DIED.to_owned())).await;
        }
        end::end(&self.engine, container, permit, held.seen).await;
        self.family.reap();
    }

    /// Kills a backend's guard and then its containers, retrying until they are gone.
    async fn kill_all_leftovers(self, id: String) -> Left {
        kill_leftovers(self.dirs.clone(), id.clone()).await;
        let by_engine = async {
            while let Err(e) = prune::end_backend(&self, &id).await {
                warn!(backend = id, "cannot remove the backend's container: {e}; trying again");
                tokio::time::sleep(REACH_INTERVAL).await;
            }
        };
        tokio::join!(prove_end(&self.dirs, &id, true), by_engine).0
    }

    /// Creates the backend's directory with the file that permits its container's start, and returns it.
    async fn make_permit(&self, backend: &str) -> io::Result<PathBuf> {
        let dirs = self.dirs.clone();
        let backend = backend.to_owned();
        let make = move || {
            let dir = dirs.create(&backend)?.dir;
            permit::create(&dir)?;
            Ok(dir)
        };
        spawn_blocking(make).await.map_err(io::Error::other)?
    }

    /// Creates the container and everything that it needs, except the file that permits it to start.
    async fn make(
        &self,
        spec: &BackendSpec,
        executable: &DockerExecutable,
        dir: &Path,
        agent: &AgentLink,
    ) -> Result<MadeContainer, CreateError> {
        let mut fields = ContainerFields::check(executable)?;
        if self.config.isolation.is_some() {
            fields.check_stays_isolated()?;
        } else {
            spec.refuse_egress()?;
            if self.config.isolate {
                fields.isolate()?;
            }
        }
        let base = self.config.mount_base.as_deref();
        let user = self.config.backend_user.as_deref();
        if let Some(user) = user
            && executable.user.is_some()
        {
            let problem = format!("must be omitted, because this drone runs with --backend-user {user}");
            return Err(FieldError::new("executable.user", problem).into());
        }
        let mount = mount::directory(base, &fields.mount, &spec.key, user).await?;
        let docker = create::usable(&self.engine).await?;
        create::check_engine(&docker, &fields, self.config.isolate).await?;
        create::image(&docker, &fields).await?;
        agent.tell(Observation::Starting).await;
        let common = create::common(&self.config, self.dirs.output_bytes_max());
        let socket = spec.create_socket(Reach::Container).await?;
        let attached = self.attach(spec).await?;
        let shown = create::HostMounts {
            mount: mount.as_deref(),
            socket_dir: socket.as_ref().map(|it| it.dir.as_path()),
            attached: attached.as_ref(),
        };
        let container = create::container(&docker, &self.owner, spec, &fields, shown, dir, common).await?;
        spec.serve_socket(socket, Members::InContainer(container.clone()));
        if attached.is_some() {
            let completed = self.accounts.complete(&docker, &container).await;
            completed.map_err(|e| io::Error::other(format!("cannot give its user an account: {e}")))?;
        }
        // Start the backend even if its user cannot be made the mount's owner: it may only need to read.
        if mount.is_some()
            && user.is_none()
            && let Err(e) = self.give_mount_to_image_user(&docker, &container, spec, &fields).await
        {
            warn!(backend = spec.id, "the user of its image may be unable to write to its mount: {e}");
        }
        if let Some(files) = &spec.files {
            let user = match user {
                Some(user) => Some(user.to_owned()),
                None => image_user::numbers(&docker, &container).await?,
            };
            // Leave the files' owner alone if the container starts as root, which can change it itself.
            if let Some(user) = user {
                files.hand_over(&user).await?;
            }
        }
        Ok(MadeContainer { id: container, attached })
    }

    /// With `--isolate-backends`, prepares the engine and the router for a backend's container.
    async fn attach(&self, spec: &BackendSpec) -> Result<Option<Attached>, CreateError> {
        let Some(isolation) = &self.config.isolation else { return Ok(None) };
        // Check the network at every start, because `docker network prune` removes it while it is unused.
        create::isolated_network(&self.engine, isolation).await?;
        Ok(Some(isolation.attach_container(spec.address, CONTAINER_PORT, spec.egress.as_ref()).await?))
    }

    async fn give_mount_to_image_user(
        &self,
        docker: &Docker,
        container: &str,
        spec: &BackendSpec,
        fields: &ContainerFields,
    ) -> io::Result<()> {
        let user = tokio::time::timeout(ENGINE_MAX, image_user::numbers(docker, container)).await??;
        let base = self.config.mount_base.as_deref();
        mount::directory(base, &fields.mount, &spec.key, user.as_deref()).await.map_err(io::Error::other)?;
        Ok(())
    }

    async fn start_guard(
        &self,
        spec: &BackendSpec,
        target: ContainerTarget,
        attached: Option<&Attached>,
        update: Update,
    ) -> io::Result<Guard> {
        let (paths, guard_log) = open_guard_log(&self.dirs, &spec.id).await?;
        note_container(&self.dirs, &spec.id, &target.id).await?;
        let arm = Arm {
            cwd: paths.dir,
            log: Some(paths.output_log),
            container: Some(target),
            takes_commands: true,
            files: spec.files.as_ref().map(|files| files.path.clone()),
            update,
            ..attached.map(Attached::for_guard).transpose()?.unwrap_or_default()
        };
        Guard::start(&self.family, Path::new(OWN_PROGRAM), &spec.id, guard_log, &arm)
    }
}

/// Keeps the key renewed during creation, for at most [`MAKE_MAX`], since a pull may outlast a lease.
async fn renew_while_creating(agent: &AgentLink) {
    let _ = tokio::time::timeout(MAKE_MAX, agent.acknowledge_renewals()).await;
    agent.tell(Observation::Failed("the engine has not made its container in time".to_owned())).await;
}

impl Runner for DockerRuntime {
    fn run(&self, spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().run_backend(spec, agent))
    }

    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().watch_adopted(id, link, agent))
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        Box::pin(self.clone().kill_all_leftovers(id))
    }
}

impl Runtime for DockerRuntime {
    fn contains(&self) -> bool {
        true
    }

    fn ping(&self) -> BoxFuture<'static, io::Result<()>> {
        let engine = self.engine.clone();
        Box::pin(async move { engine.usable().await?.ping().await.map(drop).map_err(io::Error::other) })
    }

    fn output(&self, backend: &str, lines: usize, follow: bool) -> Output {
        output::read(self.engine.clone(), self.owner.container_name(backend), lines, follow)
    }

    fn exec(
        &self,
        backend: &str,
        request: ExecRequest,
        streams: CommandStreams,
    ) -> BoxFuture<'static, io::Result<RunningCommand>> {
        let container = self.owner.container_name(backend);
        let engine = self.engine.clone();
        Box::pin(exec::start(engine, self.dirs.clone(), backend.to_owned(), container, request, streams))
    }
}
