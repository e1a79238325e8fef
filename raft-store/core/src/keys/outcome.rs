//! What becomes of renewals.

use bincode::{Decode, Encode};
use holdfast_types::LeaseConfig;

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
        /// See [`crate::keys::Renewer::row`].
        row: Vec<u8>,
        own_ttl_ms: Option<u64>,
    },
}
