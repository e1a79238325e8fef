//! Runs backends as processes of this machine, each under a guard process.

mod cgroup_name;
mod code_path;
mod exec;
mod held;
mod same_machine;
mod start_warning;
mod stats;

pub(crate) use code_path::code_mount_point;
pub(crate) use same_machine::SameMachine;

use super::agent_link::AgentLink;
use super::command::{CommandStreams, RunningCommand};
use super::guard_process::{Guard, open_guard_log};
use super::guard_program::OWN_PROGRAM;
use super::leftovers::{ChildRegistry, kill_leftovers};
use super::mount::{self, MountField};
use super::proof::prove_end;
use super::watcher::{GUARD_DIED, Watcher};
use super::{BackendSpec, ENV_CODE_DIR, Runner, Runtime};
use crate::backend_socket::{Bound, ENV_SOCKET, Members, Reach, SOCKET_NAME};
use crate::disk::data_dir::{BackendPaths, BackendsDir, ENV_BACKEND_DIR};
use crate::inherited::adopt::Link;
use crate::isolation::{Attached, Isolation};
use crate::logs::output_reader::{self, Output};
use crate::resources::ports::wildcard_like;
use futures::future::{BoxFuture, try_join};
use held::HeldProcesses;
use holdfast_agent::{Desired, Left, Observation};
use holdfast_api::exec::ExecRequest;
use holdfast_api::http::{Executable, ProcessExecutable};
use holdfast_guard::open_files::OpenFiles;
use holdfast_guard::{
    Arm, Containment, ISOLATED_PROCESSES_DEFAULT, ResourceLimits, Update, lift_cpu_limit, remove_groups,
};
use nix::unistd::geteuid;
use stats::Meter;
use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::time::Duration;
use tracing::warn;

const PATH_DEFAULT: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
const ENV_MOUNT_DIR: &str = "HOLDFAST_MOUNT_DIR";
/// Timeout for changing the owner of a key's files. The key's lease is renewed meanwhile.
const HAND_OVER_MAX: Duration = Duration::from_secs(600);

#[derive(Default)]
struct Mounts {
    hidden_base: Option<PathBuf>,
    own: Option<PathBuf>,
}

struct Prepared {
    mounts: Mounts,
    socket: Option<Bound>,
    paths: BackendPaths,
    guard_log: File,
}

#[derive(Debug, Clone)]
pub struct ProcessRuntime {
    dirs: BackendsDir,
    family: ChildRegistry,
    meter: Meter,
    /// The program to run as the guard. Tests override it, since their own binary is not a guard.
    pub guard_program: PathBuf,
    /// The backends' limit on open files, if it differs from the drone's.
    pub(crate) open_files: Option<OpenFiles>,
    /// The data directory, if it is hidden so that each backend sees only its own working directory. A
    /// backend is then started only if the hiding works and it gets a PID namespace.
    pub hidden: Option<PathBuf>,
    /// True if startup probes showed that backends can get a PID namespace and cannot see the data directory.
    pub contains: bool,
    /// Whether a backend with resource limits may get a cgroup that is a sibling of the drone's own.
    pub(crate) sibling_cgroups: bool,
    /// The directory that holds backends' `mount`s. With a backend user or isolation, each sees only its own.
    pub(crate) mount_base: Option<PathBuf>,
    /// Every backend runs as this `USER[:GROUP]`.
    pub(crate) backend_user: Option<String>,
    pub(crate) same_machine: SameMachine,
    /// The mount point of backends' code, or `None` if they see it at its real path.
    pub(crate) code_at: Option<PathBuf>,
    /// Whether guards accept requests to run commands in their backends. `--no-exec` turns this off.
    pub(crate) takes_commands: bool,
    pub(crate) isolation: Option<Isolation>,
}

impl ProcessRuntime {
    pub fn new(dirs: BackendsDir) -> io::Result<Self> {
        Ok(Self {
            dirs,
            guard_program: PathBuf::from(OWN_PROGRAM),
            family: ChildRegistry::new()?,
            meter: Meter::new(),
            open_files: None,
            hidden: None,
            contains: false,
            sibling_cgroups: false,
            mount_base: None,
            backend_user: None,
            same_machine: SameMachine::default(),
            code_at: None,
            takes_commands: false,
            isolation: None,
        })
    }

    fn group(&self, backend: &str) -> String {
        cgroup_name::of(backend, &self.dirs.mark(backend))
    }

    /// Sets the process's user, creates the directory of its `mount`, and decides what to hide from it.
    async fn prepare(&self, process: &mut ProcessExecutable, spec: &BackendSpec) -> Result<Mounts, String> {
        if let Some(forced) = &self.backend_user
            && let Some(asked) = process.user.replace(forced.clone()).filter(|asked| asked != forced)
        {
            return Err(format!(
                "executable.user cannot be {asked:?}: this drone runs every backend as {forced:?} (--backend-user)"
            ));
        }
        let wanted = mount::field(process.mount.as_ref()).map_err(|e| e.to_string())?;
        let Some(given) = &self.mount_base else {
            let own = mount::directory(None, &wanted, &spec.key, None).await.map_err(|e| e.to_string())?;
            return Ok(Mounts { hidden_base: None, own });
        };
        let hides_base = (self.backend_user.is_some() || self.isolation.is_some()) && self.hidden.is_some();
        if wanted == MountField::None && !hides_base {
            return Ok(Mounts::default());
        }
        let kept_out = if hides_base { self.backend_user.clone() } else { None };
        let base = mount::resolve_base(given, self.dirs.path(), kept_out)
            .await
            .map_err(|e| format!("the drone's --mount-base {}: {e}", given.display()))?;
        let own = mount::directory(Some(&base), &wanted, &spec.key, process.user.as_deref())
            .await
            .map_err(|e| e.to_string())?;
        let is_in_data_dir = self.hidden.as_ref().is_some_and(|data_dir| base.starts_with(data_dir));
        Ok(Mounts { hidden_base: (hides_base || is_in_data_dir).then_some(base), own })
    }

    /// Gives the backend its own network, if backends are isolated, and keeps its key renewed meanwhile.
    async fn attach(&self, spec: &BackendSpec, agent: &AgentLink) -> Result<Option<Attached>, String> {
        let Some(isolation) = &self.isolation else {
            return spec.refuse_egress().map(|()| None).map_err(|e| e.to_string());
        };
        tokio::select! {
            attached = isolation.attach_process(spec.address, spec.egress.as_ref()) => {
                attached.map(Some).map_err(|e| e.to_string())
            }
            never = agent.acknowledge_renewals() => match never {},
        }
    }

    fn start_guard(
        &self,
        spec: &BackendSpec,
        process: &ProcessExecutable,
        Prepared { mounts, socket, paths, guard_log }: Prepared,
        attached: Option<&Attached>,
        update: Update,
    ) -> io::Result<Guard> {
        let mut env: BTreeMap<String, String> = ["PATH", "HOME", "LANG"]
            .iter()
            .filter_map(|name| Some(((*name).to_owned(), std::env::var(name).ok()?)))
            .collect();
        env.entry("PATH".to_owned()).or_insert_with(|| PATH_DEFAULT.to_owned());
        if process.user.is_some() || attached.is_some() {
            // Do not pass on the drone's `HOME`, which would be another user's or read-only.
            env.remove("HOME");
        }
        env.entry("HOME".to_owned()).or_insert_with(|| paths.work.to_string_lossy().into_owned());
        let files = spec.files.as_ref().map(|files| files.path.clone());
        let SameMachine { files_at, host_name } =
            if files.is_some() { self.same_machine.clone() } else { SameMachine::default() };
        let files_seen = files_at.as_ref().or(files.as_ref());
        let files_text = files_seen.map(|path| path.to_string_lossy()).unwrap_or_default();
        env.extend(spec.home(&files_text));
        env.extend(process.env.clone());
        env.extend(spec.session_env());
        if attached.is_some() {
            env.insert("HOST".to_owned(), wildcard_like(spec.address.ip()).to_string());
        }
        env.insert(ENV_BACKEND_DIR.to_owned(), paths.work.to_string_lossy().into_owned());
        let socket_dir = socket.as_ref().map(|socket| socket.dir.clone());
        if let Some(dir) = &socket_dir {
            env.insert(ENV_SOCKET.to_owned(), dir.join(SOCKET_NAME).to_string_lossy().into_owned());
        }
        let mount = &mounts.own;
        env.extend(mount.iter().map(|dir| (ENV_MOUNT_DIR.to_owned(), dir.to_string_lossy().into_owned())));
        env.extend(spec.files.iter().flat_map(|files| files.env(&files_text)));
        let code_at = spec.code_dir.as_ref().map(|dir| self.code_at.as_ref().unwrap_or(dir));
        env.extend(code_at.map(|dir| (ENV_CODE_DIR.to_owned(), dir.to_string_lossy().into_owned())));
        let cwd = match (files_seen.or(mount.as_ref()).or(code_at), &process.cwd) {
            (Some(own), Some(cwd)) => own.join(cwd),
            (Some(own), None) => own.clone(),
            (None, Some(cwd)) => cwd.into(),
            (None, None) => paths.work,
        };
        let arm = Arm {
            command: process.command.clone(),
            env,
            cwd,
            user: process.user.clone(),
            is_user_forced: self.backend_user.is_some(),
            log: Some(paths.output_log),
            containment: if self.hidden.is_some() { Containment::Namespace } else { Containment::OfDrone },
            hide: self.hidden.clone(),
            mount_base: mounts.hidden_base,
            mount: mounts.own,
            files,
            files_at,
            code: spec.code_dir.clone(),
            code_at: code_at.cloned(),
            host_name,
            takes_commands: self.takes_commands,
            socket_dir,
            open_files: self.open_files,
            limits: Some(ResourceLimits {
                group: self.group(&spec.id),
                may_be_sibling: self.sibling_cgroups,
                memory_bytes: process.resource_limits.and_then(|limits| limits.memory_limit_bytes),
                cpu_percent: process.resource_limits.and_then(|limits| limits.cpu_percent),
                processes: process.resource_limits.and_then(|limits| limits.processes_max),
                processes_default: attached.is_some().then_some(ISOLATED_PROCESSES_DEFAULT),
            }),
            update,
            ..attached.map(Attached::for_guard).transpose()?.unwrap_or_default()
        };
        let guard = Guard::start(&self.family, &self.guard_program, &spec.id, guard_log, &arm)?;
        spec.serve_socket(socket, Members::BelowGuard(guard.process.pid()));
        Ok(guard)
    }

    async fn run_backend(self, spec: BackendSpec, agent: AgentLink) {
        let Executable::Process(process) = &spec.executable else {
            let problem =
                "spawn_config.executable.image is for a drone that runs containers; this one runs processes";
            warn!(backend = %spec.id, "not started: {problem}");
            agent.tell(Observation::Failed(problem.to_owned())).await;
            agent.tell(Observation::Gone).await;
            return;
        };
        if agent.desired.borrow().end.is_some() {
            agent.tell(Observation::Gone).await;
            return;
        }
        agent.tell(Observation::Starting).await;
        let mut process = process.clone();
        if let (Some(dir), None) = (&spec.code_dir, &self.code_at) {
            code_path::redirect(&mut process, dir);
        }
        let no_guard = |e: io::Error| format!("the drone cannot start a guard: {e}");
        let prepared = async {
            let mounts = self.prepare(&mut process, &spec).await?;
            // Choose the owner of the key's files: the backend's user, or else root if the drone is root.
            let user = process.user.as_deref().or(geteuid().is_root().then_some("0:0"));
            if let Some((files, user)) = spec.files.as_ref().zip(user) {
                tokio::select! {
                    given = files.hand_over(user) => given.map_err(|e| e.to_string())?,
                    _ = tokio::time::timeout(HAND_OVER_MAX, agent.acknowledge_renewals()) => {
                        return Err(format!("the key's files were not given to user {user} within {HAND_OVER_MAX:?}"));
                    }
                }
            }
            let (paths, guard_log) = open_guard_log(&self.dirs, &spec.id).await.map_err(no_guard)?;
            let reach = match (&process.user, &self.hidden) {
                (None, _) => Reach::OwnUser,
                (Some(_), Some(_)) => Reach::IsolatedUser,
                (Some(_), None) => Reach::OtherUser,
            };
            let socket = spec.create_socket(reach).await.map_err(|e| e.to_string())?;
            Ok(Prepared { mounts, socket, paths, guard_log })
        };
        let attached = self.attach(&spec, &agent);
        let prepared = tokio::select! {
            prepared = try_join(attached, prepared) => prepared,
            // Let termination interrupt the preparation, since the disk may hang.
            () = agent.end_requested() => return agent.tell(Observation::Gone).await,
        };
        let first = *agent.desired.borrow();
        let update = first.update(agent.clock);
        let start = |(attached, prepared): (Option<Attached>, Prepared)| {
            let guard = self.start_guard(&spec, &process, prepared, attached.as_ref(), update);
            guard.map(|guard| (guard, attached)).map_err(no_guard)
        };
        let left = match prepared.and_then(start) {
            Ok((guard, _attached)) => self.watch(&spec.id, guard, first, &agent).await,
            Err(problem) => {
                warn!(backend = %spec.id, "not started: {problem}");
                agent.tell(Observation::Failed(problem)).await;
                Left::Nothing
            }
        };
        agent.tell(left.into()).await;
    }

    async fn watch_adopted(self, id: String, link: Link, agent: AgentLink) {
        // The guard already has the initial desired state, so only changes are sent.
        let first = *agent.desired.borrow();
        let left = self.watch(&id, Guard::adopted(link), first, &agent).await;
        agent.tell(left.into()).await;
    }

    /// Supervises a backend until none of its processes can be found.
    async fn watch(&self, backend: &str, guard: Guard, first: Desired, agent: &AgentLink) -> Left {
        let since = guard.known.as_ref().map(|known| known.started);
        let mut held = HeldProcesses::new(&self.dirs, &self.family, backend, since);
        held.isolated_port = guard.isolated_port;
        let watcher = Watcher { backend, agent };
        let group = self.group(backend);
        let report_usage = self.meter.report_usage((backend, &group), guard.process.pid(), agent);
        let ended = tokio::select! {
            ended = watcher.watch(guard, first, &mut held) => ended,
            never = report_usage => match never {},
        };
        if ended.gone {
            let was_ready = agent.desired.borrow().ready;
            if !was_ready && let Some(warning) = start_warning::read(self.dirs.output_log(backend)).await {
                agent.tell(Observation::Warning(warning)).await;
            }
            return Left::Nothing;
        }
        agent.tell(Observation::Failed(GUARD_DIED.to_owned())).await;
        lift_cpu_limit(&group);
        let left = held.end().await;
        remove_groups(&group);
        left
    }
}

impl Runner for ProcessRuntime {
    fn run(&self, spec: BackendSpec, agent: AgentLink) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().run_backend(spec, agent))
    }

    fn adopt(&self, id: String, link: Link, agent: AgentLink) -> BoxFuture<'static, ()> {
        Box::pin(self.clone().watch_adopted(id, link, agent))
    }

    fn kill_leftovers(&self, id: String) -> BoxFuture<'static, Left> {
        let dirs = self.dirs.clone();
        let group = self.group(&id);
        lift_cpu_limit(&group);
        Box::pin(async move {
            kill_leftovers(dirs.clone(), id.clone()).await;
            remove_groups(&group);
            prove_end(&dirs, &id, false).await
        })
    }
}

impl Runtime for ProcessRuntime {
    fn output(&self, backend: &str, lines: usize, follow: bool) -> Output {
        output_reader::read(self.dirs.clone(), backend.to_owned(), lines, follow)
    }

    fn exec(
        &self,
        backend: &str,
        request: ExecRequest,
        streams: CommandStreams,
    ) -> BoxFuture<'static, io::Result<RunningCommand>> {
        Box::pin(exec::start(self.dirs.clone(), backend.to_owned(), request, streams))
    }

    fn contains(&self) -> bool {
        self.contains
    }
}
