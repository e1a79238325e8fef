//! What requests say about keys. These types are a part of the log's format.

use crate::renewer::Renewer;
use bincode::{Decode, Encode};
use holdfast_types::KeyConfig;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Lock {
    pub key: KeyConfig,
    /// What the program calls itself.
    pub holder: String,
    /// The ttl: how long the key is held after the acquisition and each renewal; by default the cluster's, and at most its ceiling.
    pub expiry_ms: Option<u64>,
}

/// What a `Command::Withdraw` takes back.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Withdrawal {
    /// The controller that served this attempt never responded with the token.
    Attempt {
        attempt: u64,
        /// The attempt's `Idempotency-Key`, whose record goes with the key.
        recorded_as: Option<String>,
    },
    /// The client has given up all attempts of this claim.
    Claim(u128),
}

/// A key that a program holds.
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

/// Renews all members of a [`crate::Round`] but those that leave it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewRound {
    pub own_ttl_ms: Option<u64>,
    /// The round's serial before the proposer read its members.
    pub serial: u64,
    /// The [ids](RenewKey::id) of the keys that keep the expiry that they have now.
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
    /// Chosen by the client. It only groups the locks: their tokens decide what is renewed.
    pub id: u128,
}

impl<'a> From<&'a LockClient> for Renewer<'a> {
    fn from(client: &'a LockClient) -> Self {
        Self::Client { namespace: &client.namespace, id: client.id }
    }
}

/// One part of a renewal.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum RenewStep {
    Round(RenewRound),

    ByName(Vec<RenewKey>),
}

impl RenewStep {
    /// How much of an entry it takes (`BATCH_ITEMS_MAX`).
    pub fn items(&self) -> usize {
        1 + match self {
            Self::Round(round) => round.leave.len(),
            Self::ByName(keys) => keys.len(),
        }
    }
}
