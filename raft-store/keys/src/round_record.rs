//! The record of a round: one expiry shared by a [`crate::Renewer`]'s keys that have the same ttl.

use crate::page_record::{PagedLease, Renewable};
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;

impl OneVersion for Rounds {}

/// The renewal rounds of one drone or client. Its [pages](crate::LeasePage) say which keys are in each.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Rounds {
    /// One round per ttl, and at most [`crate::ROUNDS_PER_DRONE_MAX`].
    pub rounds: Vec<Round>,
    /// The row's time in the index `round_expiry`, or `None` until the row is written.
    pub indexed_at_ms: Option<u64>,
}

/// Keys that one write renews together. Each key expires at the later of its own expiry and the round's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Round {
    /// The ttl of the round's keys, or `None` for the cluster's default ttl.
    pub own_ttl_ms: Option<u64>,
    pub expires_at_ms: u64,
    pub members: u32,
    /// Log index of the last entry in which a key joined or left this renewal round.
    pub serial: u64,
}

impl Rounds {
    pub fn get(&self, own_ttl_ms: Option<u64>) -> Option<&Round> {
        self.rounds.iter().find(|round| round.own_ttl_ms == own_ttl_ms)
    }

    pub(crate) fn get_mut(&mut self, own_ttl_ms: Option<u64>) -> Option<&mut Round> {
        self.rounds.iter_mut().find(|round| round.own_ttl_ms == own_ttl_ms)
    }

    /// Returns the effective expiry of `lease`, taking its round into account.
    pub fn expiry_of(&self, lease: &PagedLease) -> u64 {
        let Renewable::InRound(own_ttl_ms) = lease.renewable else { return lease.expires_at_ms };
        self.get(own_ttl_ms).map_or(0, |round| round.expires_at_ms).max(lease.expires_at_ms)
    }
}
