//! `holdfast dev`: a whole cluster on this machine until Ctrl-C.
//!
//! ```text
//!   plan ──▶ controllers started ──init, ready──▶ drones, proxy started ──ready──▶ summary, watch ──signal──▶ stop
//!                 │ one ends, or a time-out                                     │ one ends: report it    drones first
//!                 └──────────────▶ print the end of its log, stop               └ the last ends: stop
//! ```
//!
//! `dev` serves `holdfast dev kill` and `holdfast cluster ready` on the socket in [`control`].

mod children;
mod control;
mod faults;
mod kill;
mod plan;
mod ready;
mod summary;

pub(crate) use ready::await_dev_cluster;

use crate::common::format::duration;
use crate::common::interrupt::{Signals, listen_for};
use crate::common::{ANY_MS, CliError, Out, elapsed_ms, failed, sibling_program, usage};
use children::{Running, StopTimeouts, any_alive, described, next_end, start, stop};
use clap::{Args, Subcommand};
use control::ControlSockets;
use futures::future::join_all;
use holdfast_api::{ControllerUrl, LeaseConfig};
use holdfast_client::{Client, RequestOptions};
use holdfast_settings::{duration_ms, number};
use kill::KillCommand;
use nix::sys::signal::Signal;
use nix::unistd::geteuid;
use plan::{DIRECTORY_STORE, Plan};
use std::fs::DirBuilder;
use std::io::{Read, Seek, SeekFrom};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::os::fd::OwnedFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;
use summary::Summary;
use tempfile::TempDir;
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, timeout};

const DEV_CONTROLLERS: RangeInclusive<u16> = 1..=9;
/// Allowed number of drones. The limit is 26 because their names differ by one letter.
const DEV_DRONES: RangeInclusive<u16> = 0..=26;
/// How long controllers, and then drones, may take to be ready.
const READY_MS_MAX: u64 = 60_000;
/// Timeout of one readiness request. It exceeds the time that a controller takes to respond "not ready".
const READY_ATTEMPT_MS: u64 = 2_000;
/// Shutdown timeouts for drones and the proxy. Drones first stop their backends, within 36 s.
const DRONE_STOP: StopTimeouts =
    StopTimeouts { first: Duration::from_secs(40), second: Duration::from_secs(10) };
const CONTROLLER_STOP: StopTimeouts =
    StopTimeouts { first: Duration::from_secs(10), second: Duration::from_secs(2) };
/// Signal for controllers if this process is killed. SIGKILL is safe: a killed controller loses no data.
const CONTROLLER_ORPHANED: Signal = Signal::SIGKILL;
/// Signal that the proxy receives if this process is killed. It has no state to lose.
const PROXY_ORPHANED: Signal = Signal::SIGKILL;
/// Signal for drones if this process is killed. It makes them stop their backends, which would otherwise
/// run until their leases' hard deadline.
const DRONE_ORPHANED: Signal = Signal::SIGTERM;
/// How much of a process's log is shown if the process exits during startup.
const LOG_TAIL_BYTES: u64 = 2_048;

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  holdfast dev --drones 2 &
  holdfast cluster ready
  holdfast dev kill leader")]
pub(crate) struct DevArgs {
    /// Number of controllers
    #[arg(long, value_name = "NUMBER", default_value = "3", value_parser = number("controllers", DEV_CONTROLLERS))]
    pub(crate) controllers: u16,
    /// Number of drones
    #[arg(long, value_name = "NUMBER", default_value = "1", value_parser = number("drones", DEV_DRONES))]
    pub(crate) drones: u16,
    /// Port of the proxy, by default 7100. The controllers serve HTTP on the following ports, and replicate on ports 100 higher
    #[arg(long, global = true, value_name = "PORT")]
    pub(crate) base_port: Option<u16>,
    /// Directory for data and logs; by default they are removed on exit
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Lease durations of a new cluster; the defaults are shown, but a value without renew= gets renew=30s
    #[arg(long, value_name = LeaseConfig::default().to_string(), value_parser = holdfast_settings::lease)]
    pub(crate) lease: Option<LeaseConfig>,
    /// Longest --ttl that a key may request in a new cluster; by default 60s, or the expiry= given in --lease
    #[arg(long = "max-ttl", value_name = "DURATION", value_parser = duration_ms("max-ttl", ANY_MS))]
    pub(crate) max_ttl_ms: Option<u64>,
    /// Give each backend its own /tmp, terminals and network; needs root, and adds firewall rules to this
    /// machine
    #[arg(long)]
    pub(crate) isolate_backends: bool,
    #[command(subcommand)]
    pub(crate) command: Option<DevCommand>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum DevCommand {
    /// Kill the leader or a drone of the running dev cluster, and watch the failover
    #[command(
        subcommand,
        after_help = "\
The process gets SIGKILL. Once service has resumed it is started again, so you can repeat the command.

Examples:
  holdfast dev kill leader
  holdfast dev kill drone --of room-1 --wipe"
    )]
    Kill(KillCommand),
}

struct DataDir {
    path: PathBuf,
    temporary: Option<TempDir>,
}

impl DataDir {
    fn new(given: Option<&Path>) -> Result<Self, CliError> {
        if let Some(path) = given {
            if path.to_str().is_none() {
                return Err(usage!("data-dir must be UTF-8"));
            }
            let failed = |error| CliError::io(format!("making {}", path.display()), error);
            std::fs::create_dir_all(path).map_err(failed)?;
            // Canonicalize: keys record the URL of a `file://` store below this path, so it must not vary.
            return Ok(Self { path: std::fs::canonicalize(path).map_err(failed)?, temporary: None });
        }
        let temporary = TempDir::with_prefix("holdfast-dev-")
            .map_err(|error| CliError::io("creating a temporary directory", error))?;
        Ok(Self { path: temporary.path().to_owned(), temporary: Some(temporary) })
    }

    fn remove(self) -> Result<(), CliError> {
        let doing = format!("removing {}", self.path.display());
        // Use `remove_tree`, which handles directories that a backend left without write permission.
        let removed = self.temporary.map_or(Ok(()), |dir| holdfast_files::remove_tree(dir.path()));
        removed.map_err(|error| CliError::io(doing, error))
    }
}

pub(crate) async fn run(
    args: DevArgs,
    controllers: &[ControllerUrl],
    options: RequestOptions,
    out: &Out,
) -> Result<(), CliError> {
    let planned = Plan::new(&args, Path::new("/"), false)?;
    let Some(DevCommand::Kill(command)) = args.command else { return run_cluster(args, out).await };
    let given = Vec::from_iter(controllers.iter().map(|url| url.as_str().to_owned()));
    let urls = match args.base_port {
        None => given,
        Some(_) if plan::are_default(&given) || given.iter().any(|url| planned.urls().contains(url)) => {
            planned.urls()
        }
        Some(port) => {
            return Err(usage!(
                "--base-port {port} and --controller {} name different clusters, so nothing was killed",
                given.join(",")
            ));
        }
    };
    kill::run(&urls, command, options, out).await
}

async fn run_cluster(args: DevArgs, out: &Out) -> Result<(), CliError> {
    let programs = Programs {
        controller: sibling_program("holdfast-controller")?,
        drone: sibling_program("holdfast-drone")?,
        proxy: sibling_program("holdfast-proxy")?,
    };
    let dir = DataDir::new(args.data_dir.as_deref())?;
    let plan = Plan::new(&args, &dir.path, dir.path.join(DIRECTORY_STORE).is_dir())?;
    let _reserved = reserve_ports(&plan)?;
    // Under root, let others traverse the directory: a backend may run as another user.
    let mode = if geteuid().is_root() { 0o711 } else { 0o700 };
    DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(&plan.mount_base)
        .map_err(|error| CliError::io(format!("making {}", plan.mount_base.display()), error))?;
    let mut signals = listen_for([SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    // `children` holds the controllers, then the drones, then the proxy.
    let mut children = Vec::new();
    let lived = live(&plan, &programs, &dir, &mut children, &mut signals, out).await;
    end(&plan, &mut children, &mut signals, out).await;
    let removed = dir.remove();
    lived.and(removed)
}

struct Programs {
    controller: PathBuf,
    drone: PathBuf,
    proxy: PathBuf,
}

/// Starts all processes, and runs until a signal arrives or something fails.
async fn live(
    plan: &Plan,
    programs: &Programs,
    dir: &DataDir,
    children: &mut Vec<Running>,
    signals: &mut Signals,
    out: &Out,
) -> Result<(), CliError> {
    let begun = Instant::now();
    // Bind before any controller is ready, so that `cluster ready` always finds the sockets.
    let sockets = ControlSockets::bind(&plan.urls())?;
    let client = Client::new(plan.urls())?.with_options(RequestOptions {
        deadline_ms: READY_ATTEMPT_MS,
        all_unreachable_ms: 0,
        attempt_ms: READY_ATTEMPT_MS,
        ..RequestOptions::default()
    });
    for controller in &plan.controllers {
        children.push(start(&programs.controller, &controller.process, CONTROLLER_ORPHANED)?);
    }
    if !get_ready("the cluster", ready::formed(&client, plan), children, signals).await? {
        return Ok(());
    }
    let controllers_ready =
        join_all(plan.controllers.iter().map(|it| ready::controller_ready(&client, &it.url)));
    if !get_ready("the controllers", controllers_ready, children, signals).await? {
        return Ok(());
    }
    for drone in &plan.drones {
        children.push(start(&programs.drone, &drone.process, DRONE_ORPHANED)?);
    }
    children.push(start(&programs.proxy, &plan.proxy.process, PROXY_ORPHANED)?);
    let serving = ready::serving(&client, plan);
    if !get_ready("the drones, the proxy and the store", serving, children, signals).await? {
        return Ok(());
    }
    let summary = Summary {
        plan,
        children,
        dir: &dir.path,
        temporary: dir.temporary.is_some(),
        took_ms: elapsed_ms(begun),
        program: std::env::args_os().next().unwrap_or_else(|| "holdfast".into()).display().to_string(),
    };
    out.result(&summary.json(), &summary.text())?;
    watch(plan, &sockets, children, signals, out).await
}

/// Waits until `ready` completes. Returns false if a signal came first.
async fn get_ready(
    what: &str,
    ready: impl Future,
    children: &mut [Running],
    signals: &mut Signals,
) -> Result<bool, CliError> {
    tokio::select! {
        ready = timeout(Duration::from_millis(READY_MS_MAX), ready) => match ready {
            Ok(_) => Ok(true),
            Err(_) => Err(failed!(
                "{what} were not ready after {}.{}",
                duration(READY_MS_MAX),
                children.iter().map(log_end).collect::<String>()
            )),
        },
        _ = signals.next() => Ok(false),
        (index, status) = next_end(children) => {
            let running = &children[index];
            let label = &running.process.label;
            let how = described(status);
            Err(failed!("{label} exited before it was ready ({how}).{}", log_end(running)))
        }
    }
}

/// Serves the control sockets and reports unexpected exits, until a signal arrives. Fails if all exit.
async fn watch(
    plan: &Plan,
    sockets: &ControlSockets,
    children: &mut [Running],
    signals: &mut Signals,
    out: &Out,
) -> Result<(), CliError> {
    while any_alive(children) {
        tokio::select! {
            _ = signals.next() => return Ok(()),
            Ok(command) = sockets.accept() => tokio::select! {
                _ = signals.next() => return Ok(()),
                () = faults::serve(command, plan, children, out) => {}
            },
            (index, status) = next_end(children) => {
                let Running { process, pid, .. } = &children[index];
                out.note(&format!(
                    "{} (pid {pid}) exited unexpectedly: {}; its log: {}. It stays down until you restart \
                     `holdfast dev`; only a cluster with --data-dir keeps its data",
                    process.label, described(status), process.log.display()
                ));
            }
        }
    }
    Err(failed!("all processes have exited unexpectedly; see their logs"))
}

/// Stops the drones and the proxy before the controllers, so that drones can still report their terminated
/// backends. Another signal shortens the wait.
async fn end(plan: &Plan, children: &mut [Running], signals: &mut Signals, out: &Out) {
    if any_alive(children) {
        out.note("stopping all processes (Ctrl-C again to force)");
    }
    let at = plan.controllers.len().min(children.len());
    let (controllers, others) = children.split_at_mut(at);
    stop(others, DRONE_STOP, signals.next()).await;
    stop(controllers, CONTROLLER_STOP, signals.next()).await;
}

/// Checks that all ports are free, and reserves those of the controllers. Otherwise another user could take the port of
/// a controller that is down, and send commands to the drones.
fn reserve_ports(plan: &Plan) -> Result<Vec<OwnedFd>, CliError> {
    let reserve = |address: SocketAddr| {
        holdfast_sockets::reserve(address)
            .map_err(|error| failed!("{address} cannot be used: {error}; choose another --base-port"))
    };
    let reserved = plan.controllers.iter().flat_map(|c| [c.listen, c.peer_listen]).map(reserve);
    let reserved = reserved.collect::<Result<_, _>>()?;
    drop(reserve(plan.proxy.listen)?);
    Ok(reserved)
}

fn log_end(running: &Running) -> String {
    let read = || -> std::io::Result<String> {
        let mut file = std::fs::File::open(&running.process.log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL_BYTES)))?;
        let mut tail = Vec::new();
        file.take(LOG_TAIL_BYTES).read_to_end(&mut tail)?;
        Ok(String::from_utf8_lossy(&tail).into_owned())
    };
    let tail = read().unwrap_or_else(|error| error.to_string());
    tail.lines().map(|line| format!("\n  {}: {line}", running.process.label)).collect()
}
