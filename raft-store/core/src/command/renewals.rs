//! The commands that renew many keys at once.

use crate::records::Renewer;
use bincode::{Decode, Encode};

/// Renews keys whose backends run on one drone.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Renew {
    pub drone_id: i32,
    pub keys: Vec<RenewKey>,
}

/// Renews all members of a [round](crate::records::Round) but those that leave it ([`crate::renewal`]). The
/// outcome is `Renewed`, with one item for all of them. It is `Updated(false)`, and nothing changes, if the
/// round has expired or has other members than the proposer saw.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewRound {
    pub own_ttl_ms: Option<u64>,
    /// The round's serial before the proposer read its members.
    pub serial: u64,
    /// The [ids](RenewKey::id) of the keys that keep the expiry that they have now.
    pub leave: Vec<String>,
    /// How many members were named, which is how many must stay.
    pub members: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RenewKey {
    /// The id of a backend, or the name of a lock.
    pub id: String,
    /// `None` from a Plane drone.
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
    /// The outcome is `Renewed`, with an item for each key.
    ByName(Vec<RenewKey>),
}

impl RenewStep {
    /// How much of an entry it takes ([`crate::limits::BATCH_ITEMS_MAX`]).
    pub(crate) fn items(&self) -> usize {
        1 + match self {
            Self::Round(round) => round.leave.len(),
            Self::ByName(keys) => keys.len(),
        }
    }
}
