//! The arguments of commands on keys. These types are part of the log's format.

use crate::renewer::Renewer;
use bincode::{Decode, Encode};
use holdfast_types::KeyConfig;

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
    /// The controller that served this attempt never responded with the token.
    Attempt {
        attempt: u64,
        /// The attempt's `Idempotency-Key`. Its record is deleted when the key is freed.
        recorded_as: Option<String>,
    },
    /// The client has given up all attempts of this claim.
    Claim(u128),
}

/// Identifies one acquisition of a lock.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LockToken {
    pub namespace: String,
    pub name: String,
    pub token: u64,
}

/// An entry of the expiry index.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SweepKey {
    /// The expiry under which the index has the key. Renewals do not update it.
    pub indexed_at_ms: u64,
    pub namespace: String,
    pub name: String,
    pub token: u64,
}

/// Renews all members of a [`crate::Round`], except the keys in `leave`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewRound {
    pub own_ttl_ms: Option<u64>,
    /// The round's serial before the proposer read its members.
    pub serial: u64,
    /// The [ids](RenewKey::id) of the keys that leave the round without being renewed.
    pub leave: Vec<String>,
    /// How many members must remain after those in `leave` have left.
    pub members: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewKey {
    /// The id of a backend, or the name of a lock.
    pub id: String,
    /// `None` from a Plane drone, which has no tokens. A lock client must give one.
    pub token: Option<u64>,
}

/// A client instance that renews locks of one namespace in rounds.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LockClient {
    pub namespace: String,
    /// An id that the client picks to group its locks. Only their tokens authorize a renewal.
    pub id: u128,
}

impl<'a> From<&'a LockClient> for Renewer<'a> {
    fn from(client: &'a LockClient) -> Self {
        Self::Client { namespace: &client.namespace, id: client.id }
    }
}

/// One step of a batched renewal: a whole round, or a list of keys.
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
