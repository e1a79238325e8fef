//! The arguments of commands on keys. These types are part of the log's format.

use crate::renewer::Renewer;
use bincode::{Decode, Encode};
use holdfast_types::{FencingToken, KeyConfig, KeyName};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Lock {
    pub key: KeyConfig,
    /// The holder's name, as the program reports it.
    pub holder: String,
    /// The lock's ttl. Defaults to the cluster's ttl, and must not exceed the cluster's ceiling.
    pub expiry_ms: Option<u64>,
}

/// The acquisition that a `Command::Withdraw` cancels.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Withdrawal {
    /// Frees a lock that one attempt of a request acquired, because its client never got the fencing token.
    Attempt {
        attempt: u64,
        /// The attempt's `Idempotency-Key`, whose stored response is deleted if this frees the lock.
        recorded_as: Option<String>,
    },
    /// Cancels all attempts of the request with this claim id, because the client has given up.
    Claim(u128),
}

/// Identifies one acquisition of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LockToken {
    pub namespace: String,
    pub name: String,
    pub token: FencingToken,
}

impl LockToken {
    pub fn as_name(&self) -> KeyName<'_> {
        KeyName { namespace: &self.namespace, name: &self.name }
    }
}

/// An entry of the expiry index, naming a key that a sweep frees if it has expired.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SweepKey {
    /// The time under which the expiry index lists the key. After a renewal, the real expiry is later.
    pub indexed_at_ms: u64,
    pub namespace: String,
    pub name: String,
    pub token: FencingToken,
}

/// Renews all keys of a renewal [`crate::Round`], except those in `leave`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewRound {
    pub own_ttl_ms: Option<u64>,
    /// The round's [`crate::Round::serial`] when this was proposed, to detect keys that joined or left since.
    pub serial: u64,
    /// The [ids](RenewKey::id) of the keys that leave the round without being renewed.
    pub leave: Vec<String>,
    /// How many keys must remain in the round once those in `leave` have left.
    pub members: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewKey {
    /// The id of a backend, or the name of a lock.
    pub id: String,
    /// The fencing token. Required for a lock; `None` from a drone of the Plane project, which has none.
    pub token: Option<FencingToken>,
}

/// A client instance that renews many locks of one namespace with one write ([`crate::Round`]).
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LockClient {
    pub namespace: String,
    /// An id that the client picks to group its locks. It grants nothing: renewal needs each lock's token.
    pub id: u128,
}

impl<'a> From<&'a LockClient> for Renewer<'a> {
    fn from(client: &'a LockClient) -> Self {
        Self::Client { namespace: &client.namespace, id: client.id }
    }
}

/// One step of a batched renewal: all keys of a [`crate::Round`], or a list of keys.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum RenewStep {
    Round(RenewRound),

    ByName(Vec<RenewKey>),
}

impl RenewStep {
    /// Returns how many items this step counts towards an entry's `BATCH_ITEMS_MAX`.
    pub fn items(&self) -> usize {
        1 + match self {
            Self::Round(round) => round.leave.len(),
            Self::ByName(keys) => keys.len(),
        }
    }
}
