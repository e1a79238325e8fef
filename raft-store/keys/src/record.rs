//! The record of a key.

use crate::limits::IDEMPOTENCY_KEEP_MS;
use crate::renewer::Renewer;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_types::planted::{Bug, planted};

appended_field!(KeyRecord, claim: Option<Claim>, client: Option<u128>, is_managed: bool, is_stopped: bool);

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
    /// Out of date in the row of a [paged](Self::paged) key. A [`holdfast_tables::View`] gives the present one.
    pub expires_at_ms: u64,
    /// The expiry under which the expiry index has the key, or [`Self::PAGED`]. Renewals leave it behind, and sweeps move it.
    pub indexed_at_ms: u64,
    /// Set if a `Command::Claim` acquired the key.
    pub claim: Option<Claim>,
    /// The id of the [`crate::LockClient`] whose page has this lock.
    pub client: Option<u128>,
    /// The program releases this lock by itself once its work has ended, so an operator should not.
    pub is_managed: bool,
    /// The program was told to end its work. `allow_renew` is false, and stays so.
    pub is_stopped: bool,
}

/// The request that acquired a key for a program.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    pub id: u128,
    /// The attempt that acquired the key, until the first renewal. Until then, no other attempt can have handed out the token.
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

    pub fn is_paged(&self) -> bool {
        self.indexed_at_ms == Self::PAGED
    }

    /// Whose [`crate::LeasePage`] has the expiry of this key, and under which id. `None` if the row has it.
    pub fn paged<'a>(&'a self, namespace: &'a str, name: &'a str) -> Option<(Renewer<'a>, &'a str)> {
        match &self.holder {
            _ if !self.is_paged() => None,
            KeyHolder::Backend { id, drone_id } => Some((Renewer::Drone(*drone_id), id)),
            KeyHolder::Program { .. } => Some((Renewer::Client { namespace, id: self.client? }, name)),
        }
    }

    /// Whether a repeated request under this claim gets the key's token. Like an idempotency record, a claim stops counting after
    /// a while: a caller may use the same `Idempotency-Key` for the next run of its job.
    pub fn is_claimed_by(&self, id: u128, now_ms: u64) -> bool {
        self.claim.is_some_and(|claim| claim.id == id)
            && now_ms < self.expires_at_ms.min(self.acquired_at_ms.saturating_add(IDEMPOTENCY_KEEP_MS))
    }

    /// Records that a renewal proves the holder has its token, so the acquiring attempt cannot free the key.
    pub(crate) fn mark_received(&mut self) {
        if let Some(claim) = &mut self.claim
            && !planted(Bug::ReceivedLockIsWithdrawn)
        {
            claim.only_attempt = None;
        }
    }

    /// The backend that holds the key, if one does.
    pub fn backend_id(&self) -> Option<&str> {
        match &self.holder {
            KeyHolder::Backend { id, .. } => Some(id),
            KeyHolder::Program { .. } => None,
        }
    }
}
