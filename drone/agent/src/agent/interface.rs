//! The agent's inputs and effects.

use crate::activity::{PortActivity, ScanTarget};
use crate::backend_state::{Desired, Left, Observation};
use crate::journal::{EndNote, Judged};
use holdfast_api::drone::{ControllerHandshake, MessageFromDrone, MessageToDrone};
use holdfast_api::http::{Executable, LiveCheck, RunOptions};
use holdfast_api::{Deadlines, KeyConfig, LeaseConfig, TerminationKind};
use holdfast_types::guard::Update;
use std::collections::BTreeSet;
use std::net::SocketAddr;

#[derive(Debug)]
pub enum Input {
    /// Only time has passed.
    Tick,
    /// A controller has answered the handshake. Sessions are numbered in the order of their handshakes.
    Connected { session: u64, handshake: ControllerHandshake },
    /// A message from the controller of `session`. It is ignored unless that is the current session.
    Message { session: u64, message: Box<MessageToDrone> },
    /// The socket of `session` has closed, or the drone has moved to another controller.
    Lost { session: u64 },
    /// The result of [`Effect::Create`], which allocates a backend's port and writes its journal.
    Created { backend: String, result: Result<SocketAddr, CreateFailure> },
    /// The result of [`Effect::NoteEnd`], which records a termination request on disk.
    EndNoted {
        backend: String,
        /// The kind of termination that is now durable, or `None` if the write failed.
        kind: Option<TerminationKind>,
    },
    /// The result of [`Effect::Look`], which reads a backend's directory.
    Looked {
        backend: String,
        /// The backend's state according to its directory, or `None` if the read failed.
        judged: Option<Box<Judged>>,
    },
    /// An inherited backend's guard has sent its greeting, and waits for [`Effect::Adopt`].
    Greeted {
        backend: String,
        /// The last update that the guard received.
        told: Update,
    },
    /// The guard of a backend from an earlier drone process exited before it greeted this one.
    GuardEnded { backend: String },
    /// The result of [`Effect::EndLeft`], which kills a backend's guard and remaining processes.
    LeftEnded { backend: String, left: Left },
    /// An observation from a backend's runtime or probes.
    Observed { backend: String, observation: Observation },
    /// A backend has failed its liveness check.
    NotLive { backend: String, problem: String },
    /// The result of a connection poll: each backend, its token, and its connections (`None` on failure).
    Connections(Vec<(String, u64, Option<PortActivity>)>),
    /// The result of [`Effect::PollDraining`], which polls the connections of draining backends.
    DrainingPolled {
        /// The backends that have no connections.
        quiet: BTreeSet<String>,
    },
    /// The result of [`Effect::KeepClusterId`], which stores the cluster id on disk.
    ClusterIdKept { durable: bool },
    /// Shut down gracefully. A second `Stop` shuts down immediately.
    Stop,
    /// Exit for a reload, once the starts in progress have finished. The backends keep running, and their
    /// guards enforce the deadlines until the next drone adopts them.
    Leave,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreateFailure {
    /// The backend's directory exists, so the backend was accepted before.
    Exists,
    /// No port was free, or the disk failed.
    Failed {
        problem: String,
        /// True if the backend's directory may exist despite the failure. The creation is then not retried,
        /// since a retry would mistake that directory for one left by an earlier drone process.
        left: bool,
    },
}

#[derive(Debug, Clone, PartialEq)]
pub struct Spawn {
    pub backend: String,
    pub executable: Executable,
    pub key: KeyConfig,
    pub token: u64,
    /// The connection token that all users of the backend share, if any.
    pub static_token: Option<String>,
    pub deadlines: Deadlines,
    pub options: RunOptions,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Send this message to the current session's controller.
    Send(Box<MessageFromDrone>),
    /// Find a port for a backend and make its record durable.
    Create(Box<Spawn>),
    /// Start a backend whose record is durable.
    Start { spawn: Box<Spawn>, address: SocketAddr, desired: Desired },
    /// Forward a backend's new desired state to its runtime.
    SetDesired { backend: String, desired: Desired },
    /// Durably record a termination request.
    NoteEnd { backend: String, note: EndNote },
    /// Remove the journal of a backend that has terminated.
    Forget { backend: String },
    /// Read a backend's directory.
    Look { backend: String },
    /// Connect to an inherited backend's guard, without a timeout.
    Connect {
        backend: String,
        address: SocketAddr,
        /// The key's lease timing, if it overrides the cluster's.
        lease: Option<LeaseConfig>,
        live: Option<LiveCheck>,
    },
    /// Supervise a backend whose guard has sent its greeting.
    Adopt {
        backend: String,
        /// The desired state that the guard already has.
        desired: Desired,
        address: SocketAddr,
        options: Box<RunOptions>,
    },
    /// Kill a backend's guard and then its remaining processes, without a timeout.
    EndLeft { backend: String },
    /// Stop supervising a backend that is gone, and release its port.
    Release { backend: String, address: Option<SocketAddr> },
    /// Start polling this backend's connections.
    WatchConnections { backend: String, token: u64, scan_target: ScanTarget },
    /// Poll once which of these draining backends have no connections.
    PollDraining(Vec<(String, ScanTarget)>),
    /// Store the cluster id durably.
    KeepClusterId(String),
}
