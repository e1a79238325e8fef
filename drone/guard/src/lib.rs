//! The guard: a small supervisor process that kills one backend at its deadline, even if the drone is dead,
//! stopped or cut off. It is the program `holdfast-guard` or else the drone's own executable, and appears as
//! `holdfast-drone guard`. `holdfast guard` guards the command of `holdfast run` in the same way: what is
//! said of drones here also holds for `holdfast run`, unless [`Job`] says otherwise.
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
//! Both directions carry lines of JSON. EOF on stdin means that the drone is gone. The backend then runs
//! until its soft deadline (SIGTERM) or, at most, its hard deadline (SIGKILL for all processes).
//!
//! Invariants:
//!
//! 1. The guard is armed before the backend's first instruction, and checks the clock between fork and exec.
//! 2. No process of the backend outlives the hard deadline by more than a kill takes. Deadlines can only be
//!    extended before the soft one has passed. If the guard fails to kill, the namespace's init does, and if
//!    init is stopped too, a kernel timer kills the guard. Nothing that can block precedes a kill.
//! 3. If the guard dies, every process below it dies.
//! 4. [`Report::Gone`] is the last report, and means that no process is left.
//! 5. A soft end sends SIGTERM to every process of the backend, and each gets the whole grace period, even if
//!    the main process exits first. If the main process exits by itself, the rest is killed at once.
//! 6. [`Report::Holds`] is sent only after the kernel, or a container's watchdog, has the deadline that it
//!    names, and never once the kill has begun or the backend has ended.
//! 7. The backend's resource use does not delay its kill: see `resource_limits` and [`precedence`].
//! 8. A stop for a save of the backend's files is bounded, and delays no kill: see the module `stop`.
//! 9. A command that a drone runs in the backend counts as started by the backend: see the module `commands`.
//!
//! A container gets the same guarantees, but is not a child of its guard: see the module `container`. For
//! `--isolate-backends`, see the modules `sandbox` and `network`.
//!
//! A guard that cannot create a PID namespace (not root) becomes a child subreaper and kills its descendants,
//! and a watchdog takes init's place at the deadline. Invariant 3 then covers only the main process; the
//! drone finds the others by their environment. [`Containment`] says when this is allowed.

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
/// A stub of the module that completes writes which a pause has cut short. That is impossible on AArch64,
/// where a system call's result overwrites its descriptor argument before a tracer can read it.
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
pub use drone_link::{OUTCOME, SOCKET, path_in};
pub use engine::parse as parse_engine_answer;
pub use holdfast_types::guard::{EndNow, OUTCOME_VERSION, OutcomeHead, Report, Update};
pub use isolation::{probe, probe_host_name};
pub use job::{Job, Method, SIGTERM_NOTICE};
pub use main_loop::main;
pub use network::{HeldNamespace, NamespacePath};
pub use pid_namespace::{INIT_NAME, LAST_PID_FILE};
pub use resource_limits::{
    ISOLATED_PROCESSES_DEFAULT, ResourceLimits, SWAP_NOT_COUNTED, lift_cpu_limit, machine_has_swap,
    machine_tasks_max, memory_cgroup_of, own_memory_cgroups, prepare_groups, remove_groups,
};
pub use sandbox::{ACCOUNT_NAME, Account, Sandbox, TERMINALS, ipc_limits, probe_sandbox, scratch_bytes};
pub use stop::Stopper;
pub use timeline::{Timeline, TimelineStep};
pub use user::Credentials;
pub use watchdog::WATCHDOG_NAME;

use open_files::OpenFiles;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The name of a backend's own directory, beside the control files.
pub const WORK: &str = "work";
pub const GUARD_ARGUMENT: &str = "guard";
/// The size limit of a protocol line, which must fit an escaped command and environment.
pub const LINE_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Where the guarded command's standard streams lead. The program that embeds the guard chooses this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Streams {
    /// Input is empty, and output goes to [`Arm::log`].
    Logged,
    /// The command inherits the environment of the guard's parent, and the streams named in [`Job`]. The
    /// guard's log would mix with the command's standard error, so it omits events that it also reports.
    Passed,
}

/// How a command's processes are contained, so that none survives the guard.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Containment {
    /// Contains the command as a drone contains a backend: in a PID namespace if the guard is root. Otherwise
    /// the guard finds and kills its descendants, and the drone kills any that outlive the guard.
    #[default]
    OfDrone,
    /// Uses a PID namespace. Without one, the command is not started.
    Namespace,
    /// Uses the first of [`Job::methods`] that works. If none does, the command is not started.
    Required,
    /// Like [`Self::Required`], but if no method works, the guard finds and kills its descendants.
    Wanted,
}

/// The first message to a guard, which says what to run and until when.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Arm {
    pub command: Vec<String>,
    /// The whole environment or, with [`Streams::Passed`], the additions to the guard's environment.
    pub env: BTreeMap<String, String>,
    pub cwd: PathBuf,
    /// The `USER` or `USER:GROUP` to run as, by name or number. Defaults to the guard's user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// True if the operator chose `user`. The backend must then gain no other rights, not even by setuid.
    #[serde(default)]
    pub is_user_forced: bool,
    /// The log file for stdout and stderr. Its directory also holds the rotated log and the control files.
    /// Without a log there are no control files, so no later drone can connect to the guard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<PathBuf>,
    #[serde(default)]
    pub containment: Containment,
    /// A directory to hide from the backend, except for its [work directory](Arm::work) below it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hide: Option<PathBuf>,
    /// The directory of all backends' mounts. If `hide` is set, it is hidden too, except for `mount`.
    pub mount_base: Option<PathBuf>,
    /// The backend's directory below `mount_base`.
    pub mount: Option<PathBuf>,
    /// The directory of the key's files, below `hide`. It stays visible to the backend, in place of `mount`.
    /// If it is set, a drone can ask the guard to pause the backend while the files are saved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files: Option<PathBuf>,
    /// An existing directory at which the backend sees `files` too. Applies only if `hide` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub files_at: Option<PathBuf>,
    /// The directory of the template's code, below `hide`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code: Option<PathBuf>,
    /// The directory at which the backend sees `code`, read-only. Applies only if `hide` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub code_at: Option<PathBuf>,
    /// The backend's host name, if it differs from the machine's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host_name: Option<String>,
    /// The network namespace through which the drone routes isolated backends. The guard only keeps it alive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub router: Option<NamespacePath>,
    /// The network namespace of the `sandbox`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<NamespacePath>,
    /// The host address that is forwarded to an isolated backend. The guard binds it to reserve the port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<SocketAddr>,
    /// Isolates a process backend in its own namespaces. Requires `network`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sandbox: Option<Sandbox>,
    /// Whether drones can run further commands in the backend.
    #[serde(default)]
    pub takes_commands: bool,
    /// The directory of `HOLDFAST_SOCKET`. If it is below `hide`, it stays visible, read-only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_dir: Option<PathBuf>,
    /// The backend's limit of open files, if it differs from the guard's.
    #[serde(default)]
    pub open_files: Option<OpenFiles>,
    /// The cgroups and limits for the command and its descendants. Defaults to the guard's cgroups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limits: Option<ResourceLimits>,
    /// The container to start instead of `command`, which must then be empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerTarget>,
    /// The command of `holdfast run`. Required with [`Streams::Passed`], and ignored otherwise.
    pub job: Option<Job>,
    /// The initial deadlines.
    pub update: Update,
}

/// A container that has been created but not started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerTarget {
    pub engine: PathBuf,
    pub id: String,
    /// A file that is mounted into the container. Once it is deleted, the container cannot be started.
    pub permit: PathBuf,
}

/// The version of the socket protocol between guards and later drones, either of which may be older. The
/// drone that starts a guard is always of the same build. To change the protocol:
///
/// - *A field* is added with `#[serde(default)]`. The other side may ignore it, or not send it.
/// - *A report* is added as a variant: earlier drones skip it.
/// - *A way to end a backend* is added as a variant of [`EndNow`]: earlier guards, and earlier drones that
///   read it in a [`Hello`], take it for [`EndNow::Hard`].
/// - *Any other* message that only newer guards understand raises this version, which the guard sends first.
pub const PROTOCOL_VERSION: u32 = 2;

/// The guard's first message to a drone that reconnects. All earlier reports follow it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub version: u32,
    pub backend: String,
    /// The last deadlines and termination request that the guard has received.
    pub update: Update,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerTarget>,
    /// The port number of [`Arm::port`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolated_port: Option<u16>,
}

impl Arm {
    /// Returns the code's directory, and the path at which the backend sees it.
    fn code_mount(&self) -> Option<(&Path, &Path)> {
        self.code.as_deref().zip(self.code_at.as_deref())
    }

    /// Returns the backend's own directory, which is its default working directory.
    pub fn work(&self) -> Option<PathBuf> {
        self.log.as_ref().map(|log| log.with_file_name(WORK))
    }
}

pub fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}
