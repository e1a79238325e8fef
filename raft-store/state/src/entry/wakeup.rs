use holdfast_keys::{KeyNotice, Renewal};
use holdfast_types::DroneId;

/// A notification of a change that an entry made, for the sessions and requests that wait for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Wakeup {
    Actions {
        drone_id: DroneId,
    },
    Backend {
        backend_id: String,
    },
    KeyFreed {
        namespace: String,
        name: String,
    },
    KeyEvents,
    /// Keys were renewed. Sent only while someone watches ([`holdfast_tables::Txn::emit_renewals`]).
    Renewed(Renewal),
    /// The drone has a newer session.
    Session {
        drone_id: DroneId,
        session: String,
    },
    /// The drone has closed the socket of its newest session.
    SessionClosed {
        drone_id: DroneId,
    },
    /// An access token was revoked or has expired.
    AccessTokens,
    /// A controller has reported its own and its proxies' addresses.
    Addresses,
    /// A certificate, its schedule, a challenge or the ACME settings have changed.
    Tls,
    Formed,
    /// A snapshot replaced the whole state. No log entry causes this wakeup.
    Everything,
}

impl From<KeyNotice> for Wakeup {
    fn from(notice: KeyNotice) -> Self {
        match notice {
            KeyNotice::Freed { namespace, name } => Self::KeyFreed { namespace, name },
            KeyNotice::Event => Self::KeyEvents,
            KeyNotice::Renewed(renewal) => Self::Renewed(renewal),
        }
    }
}
