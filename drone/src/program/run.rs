//! Starts a drone from its configuration and runs it until it exits.

use crate::channels::event::Event;
use crate::config::{Config, RuntimeKind};
use crate::disk::data_dir::DataDir;
use crate::disk::data_id::{self, Machine};
use crate::disk::earlier_guards::EarlierGuards;
use crate::event_loop::{EVENTS_MAX, EventLoop};
use crate::files::{FilesSettings, StoreVariables, WithFiles, start_keeper};
use crate::isolation::{CannotIsolate, Isolation};
use crate::program::defaults;
use crate::program::last_settings::LastSettings;
use crate::random_id::random_id;
use crate::reporting::condition::Checks;
use crate::reporting::metrics;
use crate::resources::memory::MemoryPool;
use crate::resources::ports::own_ip;
use crate::runtime::docker::{DockerConfig, DockerRuntime, Owner};
use crate::runtime::guard_program::GuardProgram;
use crate::runtime::process::{ProcessRuntime, SameMachine, code_mount_point};
use crate::runtime::{Runtime, mount_base};
use crate::session::test_port;
use crate::session::{Identity, Session};
use holdfast_agent::{Boot, DroneClock};
use holdfast_api::drone::MOUNT_BASE_LABEL;
use holdfast_api::limits::LABELS_MAX;
use holdfast_api::offer::{BackendKind, RUNTIME_LABEL};
use holdfast_api::{DroneCondition, Labels, Offer};
use holdfast_files::{DirectoryUse, check_directory};
use holdfast_guard::open_files::{self, OpenFiles};
use holdfast_guard::{
    Credentials, ISOLATED_PROCESSES_DEFAULT, ResourceLimits, own_memory_cgroups, precedence, prepare_groups,
    probe, processes,
};
use holdfast_link::discovery::{Discovery, Members};
use holdfast_link::interfaces::public_addresses;
use holdfast_settings::Signals;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;
use tokio::signal::unix::SignalKind;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{error, info, warn};

const CLOSE_MAX: Duration = Duration::from_secs(1);
pub const MOUNT_BASE_WAIT: Duration = Duration::from_secs(10);
/// Timeout for checking `--mount-base` at startup if running backends await adoption. It is short because the
/// shortest lease leaves only 3 s for a drone's restart.
const MOUNT_BASE_WAIT_ADOPTING: Duration = Duration::from_secs(1);
const EXIT_FAILED: u8 = 1;
pub const SHARED_USER_LOSS: &str = "a backend can read and remove the drone's files and those of other backends, and \
 signal guards, so that a faulty one can kill all others; and if drone and guard are both killed, a process that has \
 changed its environment is not found and keeps running past the key's expiry";
pub const ENGINE_KILLS_LOSS: &str = "a container keeps running past its deadline, and its key goes to another backend, \
     while the engine is unresponsive";
const NAME_DIGITS: usize = 12;
pub const EXIT_USAGE: u8 = 2;

pub fn run(config: Config, store_variables: StoreVariables, clock: DroneClock) -> ExitCode {
    try_run(config, store_variables, clock).unwrap_or_else(|problem| {
        holdfast_logging::line(&format!("holdfast-drone: {problem}"));
        ExitCode::from(EXIT_USAGE)
    })
}

fn try_run(mut config: Config, variables: StoreVariables, clock: DroneClock) -> Result<ExitCode, String> {
    // Check that the data directory is usable only if it is new. One that was used before may be full or
    // read-only, but the drone must still start and adopt the backends that run from it.
    if !config.data_dir.join("backends").exists() {
        check_directory(&config.data_dir, &[DirectoryUse::Drone])
            .map_err(|error| format!("--data-dir is not usable: {error}"))?;
    }
    let data_dir = DataDir::open(&config.data_dir).map_err(|e| e.to_string())?;
    let data_dir = data_dir.with_output_bytes_max(config.output_bytes_max);
    let open_choices = defaults::apply(&mut config, LastSettings::find(data_dir.path(), None).as_ref());
    for choice in &open_choices {
        warn!("{choice}");
    }
    let (hides_data_dir, can_hide) = match config.runtime {
        // The data directory needs no hiding from containers, which cannot see it.
        RuntimeKind::Docker => (false, false),
        RuntimeKind::Process => match probe(data_dir.path(), data_dir.backends().path()) {
            Ok(()) => (true, true),
            Err(e) if config.shared_user && !config.isolates_backends() => {
                warn!(
                    "--shared-user, since backends cannot have mounts of their own ({e}): {SHARED_USER_LOSS}"
                );
                (false, false)
            }
            // Start despite the failure, since an earlier drone's backends would die without lease renewals.
            Err(e) if data_dir.backends().has_unfinished().unwrap_or(true) => {
                warn!(
                    "backends cannot have mounts of their own ({e}): those of earlier drones run on, new ones are not started"
                );
                (true, false)
            }
            Err(e) if config.isolates_backends() => {
                let cause = format!("it needs root with CAP_SYS_ADMIN and CAP_NET_ADMIN ({e})");
                return Err(CannotIsolate(io::Error::other(cause)).to_string());
            }
            Err(e) => return Err(isolation_refusal(&e)),
        },
    };
    if config.runtime == RuntimeKind::Docker && !processes::may_signal_all().unwrap_or(false) {
        check_container_kills(&config)?;
        warn!("--engine-kills, since this drone cannot end containers itself: {ENGINE_KILLS_LOSS}");
    }
    config.ip_is_local |= !own_ip(config.ip).is_unspecified();
    config.isolate_containers &= !config.isolates_backends();
    if !config.ip_is_local && !config.isolates_backends() {
        warn!(
            "--ip {} is not an address of this machine: assuming NAT, backends listen on all addresses, so restrict ports \
             20000-29999 with a firewall",
            config.ip
        );
    }
    if config.runtime == RuntimeKind::Docker && config.isolate_containers && !config.ip.is_loopback() {
        warn!(
            "--isolate-containers: containers still reach ports published on --ip, which --isolate-backends prevents"
        );
    }
    let backend_user = find_backend_user(&config)?;
    let members = match config.access.authorise(config.controllers.clone()) {
        Ok(controllers) => Members::new(&controllers),
        Err(e) => {
            error!("cannot start: {e}");
            return Ok(ExitCode::from(EXIT_FAILED));
        }
    };
    let files = FilesSettings::read(&config, &members, variables, data_dir.path())?;
    let mut settings = LastSettings::of(&config);
    settings.has_safe_defaults = open_choices.is_empty();
    let is_adopting = || data_dir.backends().has_unfinished().unwrap_or(true);
    let wait =
        if config.mount_base.is_some() && is_adopting() { MOUNT_BASE_WAIT_ADOPTING } else { MOUNT_BASE_WAIT };
    examine_mount_base(&mut config, data_dir.path(), wait)?;
    let docker = (config.runtime == RuntimeKind::Docker).then(|| DockerConfig {
        socket: config.docker_socket.clone(),
        mount_base: config.mount_base.clone(),
        runtime: config.docker_runtime.clone(),
        log: config.log_driver.clone().map(|driver| (driver, config.log_opt.clone())),
        prune_after: config.prune_after_ms.map(Duration::from_millis),
        isolate: config.isolate_containers,
        isolation: None,
        // Pass numeric ids, since the engine would resolve a name in the image, which the request chooses.
        backend_user: backend_user.map(|user| user.numbers()),
    });
    GuardProgram::find();
    take_precedence(&config);
    // Become a subreaper, so that the drone can reap a killed guard's processes and know that they are gone.
    if let Err(e) = nix::sys::prctl::set_child_subreaper(true) {
        warn!("cannot become a child subreaper: {e}");
    }
    let backends_open_files = match OpenFiles::raise() {
        Ok((before, after)) => {
            info!(from = before.soft, to = after.soft, "limit of open files raised as far as it may be");
            if after.soft < open_files::WANTED {
                warn!(
                    limit = after.soft,
                    "{} open files are enough for about {} backends; raise the hard limit (LimitNOFILE=) to {} for {}",
                    after.soft,
                    after.backends(),
                    open_files::WANTED,
                    open_files::BACKENDS_MAX
                );
            }
            Some(before)
        }
        Err(e) => {
            warn!("cannot raise the limit of open files: {e}");
            None
        }
    };
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(e) => {
            error!("cannot start: {e}");
            return Ok(ExitCode::from(EXIT_FAILED));
        }
    };
    // Write the settings in the background, so that a slow disk does not delay adoptions.
    runtime.spawn_blocking(move || {
        if let Err(e) = settings.note() {
            info!("cannot note the settings for the check before a reload: {e}");
        }
    });
    let data_dir = Arc::new(data_dir);
    let ran = runtime.block_on(run_on(
        config,
        clock,
        Arc::clone(&data_dir),
        (hides_data_dir, can_hide),
        backends_open_files,
        docker,
        (members, files),
    ));
    // Do not wait for threads that are stuck on the disk or in a DNS lookup.
    runtime.shutdown_background();
    // Keep the directory locked until the process exits, since leftover threads may still kill a backend.
    std::mem::forget(data_dir);
    match ran {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(e) if e.is::<CannotIsolate>() => Err(e.to_string()),
        Err(e) => {
            error!("{e}");
            Ok(ExitCode::from(EXIT_FAILED))
        }
    }
}

/// Formats the startup error for a failed mount namespace probe without `--shared-user`.
pub fn isolation_refusal(error: &io::Error) -> String {
    format!(
        "backends cannot have their own mount namespaces ({error}): run the drone as root with CAP_SYS_ADMIN, or accept with \
         --shared-user that {SHARED_USER_LOSS}"
    )
}

/// Checks that a drone that runs containers may kill them itself, or was given `--engine-kills`.
pub fn check_container_kills(config: &Config) -> Result<(), String> {
    if config.engine_kills || processes::may_signal_all().unwrap_or(false) {
        return Ok(());
    }
    Err(format!(
        "--runtime docker: this drone cannot kill containers itself: run it as root or with CAP_KILL, or accept with \
         --engine-kills that {ENGINE_KILLS_LOSS}"
    ))
}

pub fn find_backend_user(config: &Config) -> Result<Option<Credentials>, String> {
    let user = config.backend_user.as_deref().map(Credentials::find).transpose();
    let user = user.map_err(|e| format!("--backend-user: {e}"))?;
    // Only process backends need the drone to change users. The container engine sets a container's user.
    let changes_user = user.is_some() && config.runtime == RuntimeKind::Process;
    if changes_user && !processes::may_change_user().unwrap_or(false) {
        return Err("--backend-user: this drone cannot change the user of a process: run it as root with CAP_SETUID, \
                    CAP_SETGID and CAP_CHOWN, or let backends run as the drone's user with --backend-user root"
            .to_owned());
    }
    Ok(user)
}

/// Returns `--name` if given, or else a name derived from `data_id`, which survives restarts of the drone.
pub fn drone_name(given: Option<&str>, data_id: &str) -> String {
    given.map_or_else(|| format!("dr-{}", data_id.get(..NAME_DIGITS).unwrap_or(data_id)), str::to_owned)
}

/// Keeps backends from starving the drone and guards of memory or CPU, and logs any missing protection.
fn take_precedence(config: &Config) {
    if !precedence::lock_memory() {
        info!(
            "cannot lock the program in memory (CAP_IPC_LOCK): if backends use up the memory, renewals may wait for the disk"
        );
    }
    if config.runtime == RuntimeKind::Process {
        let problems = prepare_groups(&ResourceLimits {
            group: format!("holdfast-probe-{}", random_id()),
            may_be_sibling: config.sibling_cgroups || config.isolates_backends(),
            processes_default: config.isolates_backends().then_some(ISOLATED_PROCESSES_DEFAULT),
            ..ResourceLimits::default()
        });
        if !problems.is_empty() {
            warn!(
                "backends cannot have their own cgroups ({}): they run at nice 19 instead of in one for cpu, and under \
                 RLIMIT_NPROC, which they share and which does not bind root, instead of in one for pids",
                problems.join("; ")
            );
        }
    }
}

/// Checks `--mount-base`, and adds the label that identifies its storage.
pub fn examine_mount_base(config: &mut Config, data_dir: &Path, wait: Duration) -> Result<(), String> {
    let Some(given) = config.mount_base.take() else { return Ok(()) };
    let (base, id) = match mount_base::examine(&given, wait) {
        Ok(examined) => examined,
        Err(e) if config.runtime == RuntimeKind::Docker => {
            return Err(format!("--mount-base {}: {e}", given.display()));
        }
        // A drone with the process runtime starts even if `--mount-base` is unusable. Its label then holds
        // the error instead of the id of the storage.
        Err(e) => (given.clone(), Err(e)),
    };
    if config.backend_user.is_some() && data_dir.starts_with(&base) {
        return Err(format!(
            "--mount-base {} contains --data-dir {}, so --backend-user cannot keep backends out of them: move one of the two",
            base.display(),
            data_dir.display()
        ));
    }
    if config.runtime == RuntimeKind::Process && data_dir.starts_with(&base) {
        warn!("mounts are disabled: --mount-base {} contains --data-dir", base.display());
        return Ok(());
    }
    if let Err(e) = &id {
        warn!("cannot tell whether other drones share --mount-base {}: {e}", base.display());
    }
    // Skip the label if there is no room, since the controllers refuse a drone with too many.
    if config.labels.len() < LABELS_MAX {
        config.labels.push((MOUNT_BASE_LABEL.to_owned(), mount_base::label(id)));
    }
    // For processes, keep the path unresolved until each backend starts, as it may appear or move later.
    config.mount_base = Some(if config.runtime == RuntimeKind::Process { given } else { base });
    Ok(())
}

async fn run_on(
    config: Config,
    clock: DroneClock,
    data_dir: Arc<DataDir>,
    (hides_data_dir, can_hide): (bool, bool),
    backends_open_files: Option<OpenFiles>,
    docker: Option<DockerConfig>,
    (members, files): (Members, Option<FilesSettings>),
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    let boot_id = data_id::boot_id()?;
    let new_data_id = random_id();
    let data_id = data_id::of_directory(data_dir.path(), &Machine::read(&boot_id), new_data_id.clone())?;
    // Scan for the previous drone's guards, so that a spawn that a controller resends starts no backend
    // twice. Skip this if the data directory got its id just now, since no spawn is resent to a new id.
    if data_id != new_data_id {
        let found = EarlierGuards::find().map(|guards| data_dir.earlier_guards.get_or_init(|| guards));
        if let Err(e) = found.and_then(|_| data_dir.backends().recreate_deleted()) {
            warn!("cannot scan for guards whose directories are gone: {e}");
        }
    }
    let exiting = CancellationToken::new();
    let _cancelled_on_return = exiting.clone().drop_guard();
    let isolation = Isolation::start(&config, &data_id, data_dir.backends(), exiting).await?;
    let isolates_backends = config.isolates_backends();
    let for_new_backends = if isolates_backends { isolation.clone() } else { None };
    let test_port = test_port::start(config.ip, for_new_backends.clone());
    let boot = Boot { id: boot_id, data_id: data_id.clone() };
    let mut labels: Labels = config.labels.into_iter().collect();
    // Skip the label if there is no room, since the controllers refuse a drone with too many.
    if labels.len() < LABELS_MAX {
        let kind = if docker.is_some() { BackendKind::Container } else { BackendKind::Process };
        labels.insert(RUNTIME_LABEL.to_owned(), kind.as_str().to_owned());
    }
    let identity = Identity {
        name: drone_name(config.name.as_deref(), &data_id),
        cluster: config.cluster,
        offer: Offer { labels, max_backends: config.max_backends },
        pool: config.pool,
        incarnation: random_id(),
        data_id,
    };
    info!(
        name = identity.name,
        incarnation = identity.incarnation,
        data_id = identity.data_id,
        "drone starts"
    );
    let (inputs, waiting) = mpsc::channel(EVENTS_MAX);
    let backends: Arc<dyn Runtime> = match docker {
        None => {
            let mut backends = ProcessRuntime::new(data_dir.backends())?;
            backends.sibling_cgroups = config.sibling_cgroups || isolates_backends;
            backends.isolation = for_new_backends;
            backends.mount_base.clone_from(&config.mount_base);
            backends.backend_user = config.backend_user;
            backends.open_files = backends_open_files;
            if hides_data_dir {
                backends.hidden = Some(data_dir.path().to_owned());
                backends.contains = can_hide;
            }
            backends.takes_commands = !config.no_exec;
            if files.is_some() {
                backends.same_machine = SameMachine::probe(hides_data_dir && can_hide);
                backends.code_at = backends.contains.then(code_mount_point).flatten();
            }
            Arc::new(backends)
        }
        Some(docker) => {
            let docker = DockerConfig { isolation: for_new_backends, ..docker };
            let owner = Owner { cluster: identity.cluster.clone(), drone: identity.name.clone() };
            holdfast_logging::notify_started("waiting for the container engine");
            // Connect to the controllers only after this, so that no backend is accepted during the wait.
            Arc::new(DockerRuntime::start(data_dir.backends(), owner, docker).await?)
        }
    };
    let stay_in_cgroup = config.runtime == RuntimeKind::Process && !config.sibling_cgroups;
    let memory = MemoryPool { cgroups: if stay_in_cgroup { own_memory_cgroups() } else { Vec::new() } };
    let condition = DroneCondition {
        memory_bytes: config.max_memory.or_else(|| memory.bytes()),
        limits_memory: config.max_memory.is_some(),
        ip: Some(config.ip),
        isolates_backends,
        mounts_code: files.is_some(),
        public_addresses: public_addresses(),
        ..DroneCondition::default()
    };
    let checks = Checks::start(
        condition,
        memory,
        data_dir.path().to_owned(),
        config.mount_base,
        config.ip_is_local.then_some(config.ip),
        Arc::clone(&backends),
        isolation.clone(),
    );
    let discovery = Discovery::new(members, config.access.tls()?)?;
    let files = files.map(|settings| start_keeper(settings, &data_dir, boot.clone(), checks.publisher()));
    let backends = WithFiles { inner: backends, keeper: files.clone() };
    let event_loop =
        EventLoop::new(clock, data_dir, backends, config.ip, inputs.clone(), &identity.incarnation, boot)?
            .with_exec(!config.no_exec);
    if let Some(address) = config.metrics_listen {
        tokio::spawn(metrics::serve(address, inputs.clone(), checks.condition(), files.clone()));
    }
    let mut session =
        Session::new(identity, Some(config.ip), clock, discovery, inputs.clone(), event_loop.holdings());
    session.condition = checks.condition();
    session.test_port = Some(test_port);
    session.files = files;
    session.addresses = isolation.as_ref().map(Isolation::addresses);
    let stop = CancellationToken::new();
    let signals = tokio::spawn(forward_signals(inputs)?);
    let mut session = tokio::spawn(session.run(stop.clone()));
    // Do not wait for a controller: systemd stops a drone that starts slowly, which ends its backends.
    holdfast_logging::notify_started("running");
    let result = tokio::select! {
        result = event_loop.run(waiting, checks) => result,
        // The session task ends early only by a panic. Exit, so that a restarted drone adopts the backends.
        ended = &mut session => {
            return Err(format!("the session with the controllers has failed: {ended:?}").into());
        }
    };
    signals.abort();
    stop.cancel();
    // Close the connection cleanly, so that the controllers notice that this drone has left. Wait only
    // briefly, since the drone that replaces this one is waiting for it to exit.
    if let Ok(ended) = tokio::time::timeout(CLOSE_MAX, session).await {
        ended?;
    }
    let has_ended_backends = matches!(result, Ok(false));
    if has_ended_backends && let Some(isolation) = isolation {
        isolation.close().await;
    }
    info!("drone ends");
    Ok(result.map(drop)?)
}

fn forward_signals(inputs: mpsc::Sender<Event>) -> io::Result<impl Future<Output = ()>> {
    let mut signals =
        Signals::catch([SignalKind::terminate(), SignalKind::interrupt(), SignalKind::hangup()])?;
    Ok(async move {
        loop {
            let event = if signals.next().await == libc::SIGHUP { Event::Leave } else { Event::Stop };
            if inputs.send(event).await.is_err() {
                return;
            }
        }
    })
}
