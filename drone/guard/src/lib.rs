//! The guard: a small process of its own above each backend, which ends the backend at its deadline even if the drone
//! is dead, stopped or cut off. It is the program `holdfast-guard`, or else the drone's own. Both run as `holdfast-drone guard`.
//! The command of `holdfast run` is guarded in the same way, by `holdfast guard`; what is said of drones here is true of
//! `holdfast run` too, unless [`Job`] says otherwise.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! ```text
//!   drone ──stdin: Arm, then Update…──▶ guard ──fork──▶ init (PID 1 of a PID namespace; reaps, ends at the deadline)
//!     ▲                                   │                 ▲ killed with the guard (PDEATHSIG), and takes
//!     └────────stdout: Report…────────────┤                 │ everything in the namespace with it
//!                                         └─fork, exec──▶ backend ──▶ what the backend starts
//! ```
//!
//! Lines of JSON both ways. The end of stdin means that the drone is gone: the backend then continues until
//! its soft deadline, when the guard asks it to end, or its hard deadline, when the guard kills everything.
//!
//! Invariants:
//!
//! 1. The guard is armed before the backend's first instruction, and checks the clock between fork and exec.
//! 2. From the hard deadline on nothing that the backend started is alive (but for the time that a kill takes).
//!    Later deadlines count only before the soft one has passed. If the guard has not killed by then, the namespace's
//!    init does, and if that is stopped too, a timer of the kernel kills the guard. Nothing that can block precedes a kill.
//! 3. The death of the guard is the death of everything below it.
//! 4. [`Report::Gone`] is the last report, and means that nothing is left.
//! 5. A soft end asks every process of the backend to end, and each has the whole grace period, also if the main process
//!    ends before it. If the main process ends by itself, the rest is killed at once.
//! 6. [`Report::Holds`] comes only after the kernel, or a container's watchdog, has the deadline that it names, and not
//!    once everything is being killed or has ended.
//! 7. The backend's resource use does not delay its kill: see `resource_limits` and [`precedence`].
//! 8. A stop for a save of the backend's files is bounded, and delays no kill: see the module `stop`.
//! 9. A command that a drone runs in the backend counts as started by the backend: see the module `commands`.
//!
//! A container is held the same way, but is no child of its guard: see the module `container`.
//! For what `--isolate-backends` adds, see the modules `sandbox` and `network`.
//!
//! Without the right to make a PID namespace (not root) the guard is a child subreaper and kills all its descendants
//! instead, and a watchdog beside it does so at the deadline in init's place. Then 3 holds for the
//! backend's main process only; the drone finds the others by their environment. [`Containment`] says who may run so.

mod alarm;
mod capabilities;
mod clock;
mod command_cgroup;
mod commands;
mod container;
pub mod container_processes;
mod deadline;
mod direct_io;
mod drone_link;
mod engine;
mod forked;
mod freezer;
mod hierarchy;
pub mod hunt;
mod isolation;
mod job;
mod launch;
mod log;
mod main_loop;
mod network;
pub mod open_files;
pub mod output;
mod pid_namespace;
pub mod precedence;
pub mod processes;
mod resource_limits;
mod sandbox;
#[cfg(target_arch = "x86_64")]
mod short_writes;
/// On AArch64 a call's result overwrites its descriptor before a tracer can read that, so no write is completed.
#[cfg(not(target_arch = "x86_64"))]
mod short_writes {
    #[derive(Default)]
    pub(crate) struct ShortWrites {}

    impl ShortWrites {
        pub(crate) fn attach(&mut self, _thread: i32) {}

        pub(crate) fn advance(&mut self) -> Option<std::time::Duration> {
            None
        }
    }
}
mod start_error;
mod stop;
mod timeline;
mod tracer;
mod user;
mod watchdog;

pub use clock::{BootTimer, boot_ms};
pub use command_cgroup::ControlGroup;
pub use commands::{
    COMMAND_SOCKET, CommandOrder, CommandReport, CommandRequest, EngineExec, Supervision, TERM,
    send_with_descriptors,
};
pub use drone_link::{OUTCOME, SOCKET, path_in, socket_path};
pub use engine::parse as parse_engine_answer;
pub use holdfast_types::guard::{EndNow, OUTCOME_VERSION, OutcomeHead, Report, Update};
pub use isolation::{probe, probe_host_name};
pub use job::{Job, Method};
pub use main_loop::main;
pub use network::{HeldNamespace, NamespacePath};
pub use pid_namespace::{INIT_NAME, LAST_PID_FILE};
pub use resource_limits::{
    ISOLATED_PROCESSES_DEFAULT, ResourceLimits, SWAP_NOT_COUNTED, lift_cpu_limit, machine_has_swap,
    machine_tasks_max, memory_cgroup_of, own_memory_cgroups, prepare_groups, remove_groups,
};
pub use sandbox::{ACCOUNT_NAME, Account, Sandbox, TERMINALS, ipc_limits, probe_sandbox, scratch_bytes};
pub use stop::{STOP_MAX, Stopper};
pub use timeline::{Timeline, TimelineStep};
pub use user::Credentials;
pub use watchdog::WATCHDOG_NAME;

use open_files::OpenFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Name of a backend's own directory, beside the control files.
pub const WORK: &str = "work";
/// The argument that makes this program a guard.
pub const GUARD_ARGUMENT: &str = "guard";
/// Longest line of the protocol, in bytes: a command and environment, escaped.
pub const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Where the standard streams of what is guarded lead. It is fixed by the program that the guard is part of.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// Input is empty, and output goes to [`Arm::log`].
    Logged,
    /// They are those of the program that has started the guard. It names them in a [`Job`]; standard error is the
    /// guard's own, so the guard does not log there what it also reports. The environment of the guard is passed on, too.
    Passed,
}

/// What keeps the processes of a command together, so that none of them survives the guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Containment {
    /// A PID namespace if the guard is root. Otherwise the guard hunts its descendants, and the drone finds what a dead guard
    /// has left.
    #[default]
    OfDrone,
    /// A PID namespace, or the command is not started.
    Namespace,
    /// One of [`Job::methods`], or the command is not started.
    Required,
    /// As [`Self::Required`], but if none works the guard hunts its descendants.
    Wanted,
}

/// The first line to a guard.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Arm {
    /// Program and arguments.
    pub command: Vec<String>,
    /// The whole environment; with [`Streams::Passed`], what is added to the guard's.
    pub env: BTreeMap<String, String>,
    pub cwd: PathBuf,
    /// `USER` or `USER:GROUP` to run as, names or numbers; the guard's if absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// The operator has chosen `user`, so the backend must gain no other rights, not even through setuid.
    #[serde(default)]
    pub is_user_forced: bool,
    /// Receives standard output and error, beside a file of the output before. In the directory of the control files. Without
    /// it there are no such files, so no later drone can connect to the guard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<PathBuf>,
    /// How its processes are kept together.
    #[serde(default)]
    pub containment: Containment,
    /// A directory that the backend is not to see, but for its [work](Arm::work) below it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hide: Option<PathBuf>,
    /// With `hide`, another directory that the backend is not to see, but for its `mount`.
    pub mount_base: Option<PathBuf>,
    /// The backend's directory below `mount_base`.
    pub mount: Option<PathBuf>,
    /// The directory of its key's files, below `hide`. It stays visible in place of a `mount`. With it, drones can have the
    /// backend stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<PathBuf>,
    /// With `hide`, an existing directory at which the backend sees `files` too.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_at: Option<PathBuf>,
    /// The directory of its template's code, below `hide`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<PathBuf>,
    /// With `hide`, the directory at which the backend sees `code`, read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code_at: Option<PathBuf>,
    /// Its host name, if not the machine's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    /// The network namespace through which the drone routes isolated backends. The guard only keeps it alive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router: Option<NamespacePath>,
    /// The network namespace of its `sandbox`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NamespacePath>,
    /// The machine's address that is forwarded to an isolated backend. The guard reserves it, since no
    /// socket of the backend does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<SocketAddr>,
    /// Gives a process backend a machine of its own. Requires `network`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<Sandbox>,
    /// Whether drones can run further commands in the backend.
    #[serde(default)]
    pub takes_commands: bool,
    /// The directory of its `HOLDFAST_SOCKET`. If it is below `hide`, it stays visible and becomes read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_dir: Option<PathBuf>,
    /// Its limit of open files, if not the guard's.
    #[serde(default)]
    pub open_files: Option<OpenFiles>,
    /// The cgroups and limits of the command and its descendants. Without them it shares the guard's cgroups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<ResourceLimits>,
    /// The container to start in place of the command, which is empty then.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerTarget>,
    /// The command of `holdfast run`. Required with [`Streams::Passed`], and ignored otherwise.
    pub job: Option<Job>,
    /// The deadlines.
    pub update: Update,
}

/// A container that was created and not started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTarget {
    /// The engine's Unix socket.
    pub engine: PathBuf,
    /// Its id, as the engine gave it.
    pub id: String,
    /// A file that is mounted into it: without the file no one can start the container.
    pub permit: PathBuf,
}

/// Version of what guards and later drones say through the socket, for either side may be the older one. (The drone that
/// starts a guard is of the same build.)
///
/// - *A field* is added with `#[serde(default)]`. The other side may ignore it, or not send it.
/// - *A report* is added as a variant: earlier drones skip it.
/// - *An end* is added as a variant of [`EndNow`]: earlier guards, and earlier drones that read it in a [`Hello`], take it for
///   [`EndNow::Hard`].
/// - *Everything else* that only newer guards may be sent raises this version, which the guard names first.
pub const PROTOCOL_VERSION: u32 = 2;

/// The first line to a later drone; the reports so far follow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`PROTOCOL_VERSION`] of the guard.
    pub version: u32,
    /// The backend that it guards.
    pub backend: String,
    /// What was wanted last.
    pub update: Update,
    /// The container, if it is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerTarget>,
    /// The number of [`Arm::port`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolated_port: Option<u16>,
}

impl Arm {
    /// The directory of its code, and the path at which it sees that.
    fn code_mount(&self) -> Option<(&Path, &Path)> {
        self.code.as_deref().zip(self.code_at.as_deref())
    }

    /// The backend's own directory, which is its working directory by default.
    pub fn work(&self) -> Option<PathBuf> {
        self.log.as_ref().map(|log| log.with_file_name(WORK))
    }
}

/// A line of the guard's protocol.
pub fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
