use holdfast_api::lock::LockLease;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use tokio::sync::watch;

/// A lease's deadlines, in milliseconds of `CLOCK_BOOTTIME`: the time since boot, including suspensions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deadlines {
    /// When the lease is renewed.
    pub renew_at_ms: u64,
    /// When the lease counts as lost unless it was renewed, and the work is to end gracefully.
    pub soft_at_ms: u64,
    /// When the work must have ended.
    pub hard_at_ms: u64,
}

impl Deadlines {
    /// Computes the deadlines of `lease`, whose request was sent no earlier than `asked_ms`.
    pub(crate) fn new(asked_ms: u64, lease: &LockLease) -> Self {
        let at = |in_ms: u64| asked_ms.saturating_add(in_ms);
        Self {
            renew_at_ms: at(lease.renew_in_ms),
            soft_at_ms: at(lease.soft_in_ms),
            hard_at_ms: at(lease.hard_in_ms),
        }
    }
}

/// Why a [`Lease`](crate::Lease) is lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lost {
    /// No renewal came in time, or the lease [was stopped](crate::Lease::was_stopped). The work must have ended within [`Lease::left`](crate::Lease::left).
    Deadline,
    /// The controllers say that the token does not hold the key any more. The work must end at once.
    NotHolder,
}

/// The state of a [`Lease`](crate::Lease).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseState {
    /// The lease is held until these deadlines, and longer if it is renewed.
    Held(Deadlines),
    /// The lease is permanently lost, with the reason and its last deadlines.
    Lost(Lost, Deadlines),
}

/// The channel by which the renewal task publishes a lease's state.
#[derive(Debug)]
pub(crate) struct LeaseSender {
    pub(crate) state: watch::Sender<LeaseState>,
    /// Whether the holder was told to stop. Not a variant of [`Lost`], since adding one would break callers.
    pub(crate) was_stopped: Arc<AtomicBool>,
}

impl LeaseSender {
    pub(crate) fn new(deadlines: Deadlines) -> Self {
        Self { state: watch::Sender::new(LeaseState::Held(deadlines)), was_stopped: Arc::default() }
    }
}

/// Identifies a lease within its client. The fencing token alone cannot, as one lock may be adopted twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct LeaseId {
    pub(crate) token: u64,
    pub(crate) serial: u64,
}
