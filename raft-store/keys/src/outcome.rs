//! What the rules return, and what they tell those who wait.

use bincode::{Decode, Encode};
use holdfast_tables::StateError;
use holdfast_types::LeaseConfig;

/// The outer error stops the replica. The inner one is the response to the request, and nothing has changed.
pub type KeyResult<T> = Result<Result<T, KeyRefusal>, StateError>;

/// A program holds the key under this lease, which counts from the moment when it sent its request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Grant {
    pub token: u64,
    pub lease: LeaseConfig,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyRefusal {
    /// `holder` is the backend's id, what the program calls itself, or who has reserved the key.
    Held {
        holder: String,
    },
    /// The token does not hold the key, or no longer does.
    NotHolder,
    RenewalPrevented,
    /// The holder was told to stop.
    Stopped,
    NoSuchKey,
    /// Only an expired key can be revoked.
    NotExpired,
    /// The ttl breaks the rule of the timeline, as this text says.
    Lease(String),
    /// See [`crate::KEYS_HELD_FOR_LOCK_MAX`].
    TooManyKeys,
    /// The cluster was restored from a backup, and holders of the old one may be at work for this long.
    Restored {
        wait_ms: u64,
    },
    /// The replicas' states differ at this log index.
    ChecksumsDiffer {
        index: u64,
    },
    /// After a restore, that cluster goes on in place of this one.
    Superseded {
        by: String,
    },
}

/// What an entry has changed, for those who wait for a key or watch it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeyNotice {
    Freed {
        namespace: String,
        name: String,
    },
    /// There is a new [`crate::KeyEventRecord`].
    Event,
    /// See [`holdfast_tables::Txn::tell_renewals`].
    Renewed(Renewal),
}

/// What an entry did that metrics count and its outcome does not say.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Keys that were held until they expired. Each of them means that a drone or a program was lost.
    pub expired_keys: u64,
    /// Keys that were renewed after more than half of the time between `renew` and `soft_terminate`.
    pub late_renewals: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum RenewOutcome {
    /// With the cluster's timeline.
    Renewed,
    /// Renewal is not allowed. The deadlines stand.
    Prevented,
    /// The backend does not hold its key under this drone and token, or the key has expired.
    NotHolder,
    /// There is no such backend, or the lock is in a page of another client.
    Unknown,
    /// Renewed with this ttl of the key's own.
    RenewedFor(u64),
    /// As [`Self::Prevented`], but for good: the lock was stopped.
    Stopped,
}

impl RenewOutcome {
    /// The granted timeline, in a cluster that was formed with `formed`; `None` if the key was not renewed.
    pub fn granted(self, formed: &LeaseConfig) -> Option<LeaseConfig> {
        match self {
            Self::Renewed => Some(*formed),
            Self::RenewedFor(ttl_ms) => Some(LeaseConfig::of_ttl(ttl_ms)),
            Self::Prevented | Self::Stopped | Self::NotHolder | Self::Unknown => None,
        }
    }
}

/// The renewal of a key, or of the members of a round.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Renewal {
    pub key: RenewedKey,
    pub at_ms: u64,
    pub expires_at_ms: u64,
}

/// Which key was renewed.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RenewedKey {
    Named {
        namespace: String,
        name: String,
        token: u64,
    },
    /// A page does not have the name, and applying an entry must not wait for a read that only a watch needs.
    OfBackend {
        id: String,
        token: u64,
    },
    /// Nor for the members of a round. `View::renewed_keys` finds them.
    OfRound {
        /// See [`crate::Renewer::row`].
        row: Vec<u8>,
        own_ttl_ms: Option<u64>,
    },
}
