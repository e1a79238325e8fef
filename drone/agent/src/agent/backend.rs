//! What the agent knows of one backend.

use super::Spawn;
use crate::activity::ScanTarget;
use crate::backend_state::{Desired, Lifecycle};
use holdfast_api::http::RunOptions;
use holdfast_api::{BackendState, LeaseConfig, TerminationKind, TerminationReason};
use std::net::SocketAddr;

/// Where a backend stands.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// Its directory was found at the start and is being read.
    #[default]
    Unread,
    /// Its record is being made durable, which is tried again after a failure.
    Preparing {
        spawn: Box<Spawn>,
        /// When the attempts end, in drone time; known from the first failure on.
        give_up_at: Option<i64>,
    },
    /// Its guard lives and has not greeted yet.
    Connecting,
    /// Its guard is connected.
    Watched,
    /// What is left of it is being ended without its guard.
    Ending,
    /// Nothing of it is left, or it was never started. Its end is reported until that is acknowledged.
    Over,
    /// The backend may run on another machine, or have processes that cannot be found. It stays listed, its
    /// end is not reported, and its key has to expire.
    Unreported,
}

/// An end that was asked for, before there is a [`Lifecycle`] to take it.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) kind: TerminationKind,
    pub(super) reason: TerminationReason,
    /// When the grace of a soft end is over, in drone time.
    pub(super) kill_at: i64,
}

/// How much of an end is durable.
#[derive(Debug, Default)]
pub(super) struct Noted {
    pub(super) durable: Option<TerminationKind>,
    pub(super) writing: bool,
}

#[derive(Debug, Default)]
pub(super) struct Backend {
    pub(super) phase: Phase,
    /// Missing as long as its record is not known.
    pub(super) lifecycle: Option<Lifecycle>,
    /// The latest state that was reported, for the list, whose pages have no room for messages.
    pub(super) latest: Option<BackendState>,
    pub(super) token: Option<u64>,
    pub(super) address: Option<SocketAddr>,
    /// Its key's own timeline, if it has one.
    pub(super) lease: Option<LeaseConfig>,
    /// The defaults as long as its record is not known.
    pub(super) options: RunOptions,
    /// Its key, while spawns for the same key have to wait for it.
    pub(super) delays: Option<(String, String)>,
    /// What the runtime was told last.
    pub(super) desired: Option<Desired>,
    /// The latest hard deadline that its guard is known to have, in drone time.
    pub(super) guarded_until: i64,
    /// Since when its guard is known to be late, in drone time.
    pub(super) overdue_since: Option<i64>,
    /// An end for which there is no lifecycle yet.
    pub(super) end: Option<End>,
    pub(super) noted: Noted,
    /// Spawns to acknowledge once its record is durable.
    pub(super) spawn_acks: Vec<String>,
    /// Terminates to acknowledge once they are durable or carried out.
    pub(super) end_acks: Vec<(String, TerminationKind)>,
    /// The backend has a directory.
    pub(super) on_disk: bool,
    /// Where its connections are seen, once that is known.
    pub(super) scan_target: Option<ScanTarget>,
    pub(super) connections_watched: bool,
}

impl Backend {
    pub(super) fn new(phase: Phase) -> Self {
        Self { phase, on_disk: true, guarded_until: i64::MIN, ..Self::default() }
    }

    /// Where its connections are seen: at its port on this machine, unless its runtime has said otherwise.
    pub(super) fn connections_at(&self) -> Option<ScanTarget> {
        self.scan_target.or(self.address.map(|address| ScanTarget { pid: None, port: address.port() }))
    }

    /// Whether something of it may be left that this drone has to end or to wait for.
    pub(super) fn is_alive(&self) -> bool {
        !matches!(self.phase, Phase::Over | Phase::Unreported)
    }
}
