//! The results of operations on keys, and the notifications that they produce.

use bincode::{Decode, Encode};
use holdfast_tables::StateError;
use holdfast_types::{FencingToken, KeyName, LeaseConfig};

/// The outer error is fatal to the replica. The inner error refuses the request, and changes nothing.
pub type KeyResult<T> = Result<Result<T, KeyRefusal>, StateError>;

/// A granted lock. The lease counts from the moment when the program sent its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub token: FencingToken,
    pub lease: LeaseConfig,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyRefusal {
    /// The key is taken. `holder` is a backend's id, a program's name, or the owner of a reservation.
    Held {
        holder: String,
    },
    /// The token does not hold the key.
    NotHolder,
    RenewalPrevented,
    /// Someone has asked the lock's holder to stop, so the lock cannot be renewed.
    Stopped,
    NoSuchKey,
    /// Only an expired key can be revoked.
    NotExpired,
    /// The requested ttl is invalid. The string says why.
    Lease(String),
    /// New locks are refused, because [`crate::KEYS_HELD_FOR_LOCK_MAX`] keys are held.
    TooManyKeys,
    /// The cluster was restored from a backup, and the old cluster's holders may run for another `wait_ms`.
    Restored {
        wait_ms: u64,
    },
    /// The replicas' states differ at this log index.
    ChecksumsDiffer {
        index: u64,
    },
    /// The restored cluster `by` has replaced this one.
    Superseded {
        by: String,
    },
}

/// A notification from an applied entry to tasks that wait for a key or watch it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyNotice {
    Freed {
        namespace: String,
        name: String,
    },
    /// There is a new [`crate::KeyEventRecord`].
    Event,
    /// A lease was renewed. Emitted only if [`holdfast_tables::Txn::emit_renewals`] has enabled it.
    Renewed(Renewal),
}

/// The events of one log entry that metrics count, but that the entry's outcome does not show.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Keys that expired instead of being released. Each indicates a lost drone or program.
    pub expired_keys: u64,
    /// Keys renewed late, which is after the midpoint between the lease's renewal time and its SIGTERM time.
    pub late_renewals: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum RenewOutcome {
    /// Renewed for the cluster's default ttl.
    Renewed,
    /// Renewal is not allowed. The key keeps its current deadlines.
    Prevented,
    /// The backend does not hold its key under this drone and token, or the key has expired.
    NotHolder,
    /// There is no such backend, or another client renews this lock.
    Unknown,
    /// Renewed for the key's own ttl, in milliseconds.
    RenewedFor(u64),
    /// Renewal is refused permanently, because someone has asked the lock's holder to stop.
    Stopped,
}

impl RenewOutcome {
    /// Returns the granted lease, or `None` if the key was not renewed. `formed` is the default lease, set
    /// when the cluster was formed.
    pub fn granted(self, formed: &LeaseConfig) -> Option<LeaseConfig> {
        match self {
            Self::Renewed => Some(*formed),
            Self::RenewedFor(ttl_ms) => Some(LeaseConfig::of_ttl(ttl_ms)),
            Self::Prevented | Self::Stopped | Self::NotHolder | Self::Unknown => None,
        }
    }
}

/// A notice that one key, or every key of a [`crate::Round`], was renewed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Renewal {
    pub key: RenewedKey,
    pub at_ms: u64,
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RenewedKey {
    Named {
        namespace: String,
        name: String,
        token: FencingToken,
    },
    /// A backend's key, identified by backend id: looking up the key's name would slow down every renewal.
    OfBackend {
        id: String,
        token: FencingToken,
    },
    /// All keys of a renewal round. Watchers list them afterwards with `View::renewed_keys`.
    OfRound {
        /// The row key of the renewing drone or client in the table `rounds` ([`crate::Renewer::row`]).
        row: Vec<u8>,
        own_ttl_ms: Option<u64>,
    },
}

impl RenewedKey {
    pub(crate) fn named(key: KeyName, token: FencingToken) -> Self {
        Self::Named { namespace: key.namespace.to_owned(), name: key.name.to_owned(), token }
    }
}
