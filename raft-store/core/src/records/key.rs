//! The record of a key.

use crate::codec::appended_field;
use crate::kv::keys;
use crate::limits::IDEMPOTENCY_KEEP_MS;
use bincode::{Decode, Encode};

appended_field!(KeyRecord, claim: Option<Claim>);

/// `keys/{namespace}\0{name}`: a held key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyRecord {
    pub tag: String,
    pub holder: KeyHolder,
    /// Log index of the acquisition.
    pub token: u64,
    /// Whether renewals are accepted.
    pub allow_renew: bool,
    pub acquired_at_ms: u64,
    /// Out of date in the row of a [paged](Self::page) key. A [`crate::view::View`] gives the present one.
    pub expires_at_ms: u64,
    /// The expiry under which the expiry index has the key, or [`Self::PAGED`]. Renewals leave it behind, and sweeps move it.
    pub indexed_at_ms: u64,
    /// Set if a [`crate::command::Command::Claim`] acquired the key.
    pub claim: Option<Claim>,
}

/// The request that acquired a key for a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    pub id: u128,
    /// The attempt that acquired the key, until the first renewal. So long no other attempt can have handed out the token.
    pub only_attempt: Option<u64>,
}

/// Who holds a key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeyHolder {
    Backend {
        id: String,
        drone_id: i32,
    },
    /// A program that renews the key itself, without a drone.
    Program {
        /// What it calls itself. Nothing is decided by it.
        name: String,
        /// How long the key is held after each renewal. Never longer than the cluster's ceiling, which the quarantine after a
        /// restore relies on.
        expiry_ms: u64,
    },
}

impl KeyRecord {
    /// The `indexed_at_ms` of a key that has left the expiry index for a page. No key expires at this time.
    pub const PAGED: u64 = 0;

    /// Where the [`super::LeasePage`] is that has this key's expiry, and under which backend id. `None` if the row has it.
    pub fn page(&self) -> Option<(Vec<u8>, &str)> {
        self.paged_holder().map(|(drone_id, id)| (keys::lease_page(drone_id, id), id))
    }

    /// Drone and backend of a key that is in a page.
    pub(crate) fn paged_holder(&self) -> Option<(i32, &str)> {
        match &self.holder {
            KeyHolder::Backend { id, drone_id } if self.indexed_at_ms == Self::PAGED => Some((*drone_id, id)),
            _ => None,
        }
    }

    /// Whether a repeated request under this claim gets the key's token. Like an idempotency record, a claim stops counting after
    /// a while: a caller may use the same `Idempotency-Key` for the next run of its job.
    pub fn is_claimed_by(&self, id: u128, now_ms: u64) -> bool {
        self.claim.is_some_and(|claim| claim.id == id)
            && now_ms < self.expires_at_ms.min(self.acquired_at_ms.saturating_add(IDEMPOTENCY_KEEP_MS))
    }

    /// The backend that holds the key, if one does.
    pub fn backend_id(&self) -> Option<&str> {
        match &self.holder {
            KeyHolder::Backend { id, .. } => Some(id),
            KeyHolder::Program { .. } => None,
        }
    }
}
