//! What goes into the agent and what comes out.

use crate::activity::{PortActivity, ScanTarget};
use crate::backend_state::{Desired, Left, Observation};
use crate::journal::{EndNote, Judged};
use holdfast_api::drone::{ControllerHandshake, MessageFromDrone, MessageToDrone};
use holdfast_api::http::{Executable, LiveCheck, RunOptions};
use holdfast_api::{Deadlines, KeyConfig, LeaseConfig, TerminationKind};
use holdfast_types::guard::Update;
use std::collections::BTreeSet;
use std::net::SocketAddr;

/// What the agent learns.
#[derive(Debug)]
pub enum Input {
    /// Nothing but the time.
    Tick,
    /// A controller has answered the handshake. Sessions are numbered in the order of their handshakes.
    Connected { session: u64, handshake: ControllerHandshake },
    /// A controller has sent something.
    Message { session: u64, message: Box<MessageToDrone> },
    /// A session is over.
    Lost { session: u64 },
    /// [`Effect::Create`] is done.
    Created {
        backend: String,
        /// Its address, or why it is not durable.
        result: Result<SocketAddr, CreateFailure>,
    },
    /// [`Effect::NoteEnd`] is done.
    EndNoted {
        backend: String,
        /// What is durable now; nothing if the disk failed.
        kind: Option<TerminationKind>,
    },
    /// [`Effect::Look`] is done. Nothing if the look failed.
    Looked {
        backend: String,
        /// What its directory says.
        judged: Option<Box<Judged>>,
    },
    /// The guard of an earlier drone's backend has greeted, and waits for [`Effect::Adopt`].
    Greeted {
        backend: String,
        /// What the guard was told last.
        told: Update,
    },
    /// The guard of an earlier drone's backend has ended before it greeted.
    GuardEnded { backend: String },
    /// [`Effect::EndLeft`] is done.
    LeftEnded {
        backend: String,
        /// What is left of it all the same.
        left: Left,
    },
    /// The watch over a backend has found something out.
    Observed { backend: String, observation: Observation },
    /// A backend has failed its liveness check.
    NotLive {
        backend: String,
        /// How it has failed, for people.
        problem: String,
    },
    /// The result of a poll: each backend, its token, and its connections, or `None` if the poll failed.
    Connections(Vec<(String, u64, Option<PortActivity>)>),
    /// [`Effect::PollDraining`] is done.
    DrainingPolled {
        /// The backends that were seen to have no connection.
        quiet: BTreeSet<String>,
    },
    /// [`Effect::KeepClusterId`] is done.
    ClusterIdKept { durable: bool },
    /// The drone is to stop; the second time, at once.
    Stop,
    /// The drone is to exit and end nothing: guards hold the deadlines until the next drone adopts them. It first
    /// finishes the starts that are under way.
    Leave,
}

/// Why a backend was not made durable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CreateFailure {
    /// Its directory exists, so it was taken on before.
    Exists,
    /// No port was free, or the disk failed.
    Failed {
        problem: String,
        /// The directory may exist anyway. Another attempt could not tell it from an earlier process's.
        left: bool,
    },
}

/// A backend that is to be made durable and then started.
#[derive(Debug, Clone, PartialEq)]
pub struct Spawn {
    /// Its id.
    pub backend: String,
    pub executable: Executable,
    pub key: KeyConfig,
    pub token: u64,
    /// One token for all connections.
    pub static_token: Option<String>,
    /// The deadlines, in drone time.
    pub deadlines: Deadlines,
    /// How it is watched and ended.
    pub options: RunOptions,
}

/// What the loop has to do.
#[derive(Debug, Clone, PartialEq)]
pub enum Effect {
    /// Send this to the controller of the newest session.
    Send(Box<MessageFromDrone>),
    /// Find a port for a backend and make its record durable.
    Create(Box<Spawn>),
    /// Start a backend that is durable.
    Start {
        spawn: Box<Spawn>,
        /// Where it has to listen.
        address: SocketAddr,
        /// What is wanted of it.
        desired: Desired,
    },
    /// Pass on what is wanted of a backend by now.
    SetDesired { backend: String, desired: Desired },
    /// Make an end durable.
    NoteEnd { backend: String, note: EndNote },
    /// Remove what is durable of a backend, which is over.
    Forget { backend: String },
    /// Read a backend's directory.
    Look { backend: String },
    /// Connect to the guard of an earlier drone's backend, for as long as it takes.
    Connect {
        backend: String,
        address: SocketAddr,
        /// Its key's own timeline, if it has one.
        lease: Option<LeaseConfig>,
        /// Its liveness check, if it has one.
        live: Option<LiveCheck>,
    },
    /// Watch over a backend whose guard has greeted.
    Adopt {
        backend: String,
        /// What its guard was told last.
        desired: Desired,
        address: SocketAddr,
        /// How it is watched.
        options: Box<RunOptions>,
    },
    /// End whatever is left of a backend, its guard first, for as long as that takes.
    EndLeft { backend: String },
    /// Nothing of a backend is left: it is watched no more, and its port is free again.
    Release {
        backend: String,
        /// Its address, if it has one.
        address: Option<SocketAddr>,
    },
    /// Look for connections to this backend from now on.
    WatchConnections {
        backend: String,
        token: u64,
        /// Where its connections are seen.
        scan_target: ScanTarget,
    },
    /// Find out, once, which of these backends have no connection left.
    PollDraining(Vec<(String, ScanTarget)>),
    /// Make the cluster's id durable.
    KeepClusterId(String),
}
