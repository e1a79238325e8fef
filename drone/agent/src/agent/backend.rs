//! The agent's state for one backend.

use super::Spawn;
use crate::activity::ScanTarget;
use crate::backend_state::{Desired, Lifecycle};
use holdfast_api::http::RunOptions;
use holdfast_api::{BackendState, LeaseConfig, TerminationKind, TerminationReason};
use std::net::SocketAddr;

#[derive(Debug, Default)]
pub(super) enum Phase {
    /// The backend's directory was found at startup and is being read.
    #[default]
    Unread,
    /// The backend's record is being made durable, with retries.
    Preparing {
        spawn: Box<Spawn>,
        /// When to stop retrying, in drone time. Set at the first failure.
        give_up_at: Option<i64>,
    },
    /// The backend's guard is alive but has not sent its greeting yet.
    Connecting,
    /// The backend's guard is connected.
    Watched,
    /// The backend's remaining processes are being killed without its guard.
    Ending,
    /// The backend is gone or was never started. Its end is reported until it is acknowledged.
    Over,
    /// The backend may run on another machine, or have processes that cannot be found. It stays listed, its
    /// end is not reported, and its key has to expire.
    Unreported,
}

/// A termination request, which is stored until the backend has a [`Lifecycle`].
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) kind: TerminationKind,
    pub(super) reason: TerminationReason,
    /// When a soft termination's grace period ends, in drone time.
    pub(super) kill_at: i64,
}

/// The state of the file that durably records a request to terminate a backend.
#[derive(Debug, Default)]
pub(super) struct EndNoteState {
    pub(super) durable: Option<TerminationKind>,
    pub(super) writing: bool,
}

#[derive(Debug, Default)]
pub(super) struct Backend {
    pub(super) phase: Phase,
    /// The backend's state machine, or `None` until its journal record is known.
    pub(super) lifecycle: Option<Lifecycle>,
    /// The last reported state. Its message is dropped to keep the list of backends small.
    pub(super) latest: Option<BackendState>,
    pub(super) token: Option<u64>,
    pub(super) address: Option<SocketAddr>,
    /// The key's lease timing, if it overrides the cluster's.
    pub(super) lease: Option<LeaseConfig>,
    /// The backend's run options, which are the defaults until its journal record is known.
    pub(super) options: RunOptions,
    /// The namespace and name of the backend's key, set while new spawns of that key wait for this backend.
    pub(super) delays: Option<(String, String)>,
    /// The desired state last sent to the runtime.
    pub(super) desired: Option<Desired>,
    /// The latest hard deadline that the guard has acknowledged, in drone time.
    pub(super) guarded_until: i64,
    /// The drone time at which the guard was first found to have missed a deadline.
    pub(super) overdue_since: Option<i64>,
    /// A termination that was requested before `lifecycle` existed.
    pub(super) end: Option<End>,
    pub(super) noted: EndNoteState,
    /// The ids of spawn actions to acknowledge once the backend's journal record is durable.
    pub(super) spawn_acks: Vec<String>,
    /// The terminate actions to acknowledge once they are durable or carried out.
    pub(super) end_acks: Vec<(String, TerminationKind)>,
    pub(super) on_disk: bool,
    /// Where to poll the backend's connections, if the runtime has reported that.
    pub(super) scan_target: Option<ScanTarget>,
    pub(super) connections_watched: bool,
}

impl Backend {
    pub(super) fn new(phase: Phase) -> Self {
        Self { phase, on_disk: true, guarded_until: i64::MIN, ..Self::default() }
    }

    /// Returns where to poll the backend's connections: by default, at its port on this machine.
    pub(super) fn effective_scan_target(&self) -> Option<ScanTarget> {
        self.scan_target.or(self.address.map(|address| ScanTarget { pid: None, port: address.port() }))
    }

    /// Returns true if the backend may have processes that this drone must kill or wait for.
    pub(super) fn is_alive(&self) -> bool {
        !matches!(self.phase, Phase::Over | Phase::Unreported)
    }
}
