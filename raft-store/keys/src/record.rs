use crate::limits::IDEMPOTENCY_KEEP_MS;
use crate::renewer::Renewer;
use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_types::{DroneId, FencingToken, KeyName};

appended_field!(KeyRecord, claim: Option<Claim>, client: Option<u128>, is_managed: bool, is_stopped: bool);

/// `keys/{namespace}\0{name}`: a held key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyRecord {
    pub tag: String,
    pub holder: KeyHolder,
    /// The fencing token, which is the log index of the acquisition.
    pub token: FencingToken,
    pub allow_renew: bool,
    pub acquired_at_ms: u64,
    /// When the lease expires. For a [paged](Self::paged) key this is stale on disk, and reads correct it.
    pub expires_at_ms: u64,
    /// The time under which the expiry index lists the key, or [`Self::PAGED`]. A renewal leaves it
    /// unchanged, and the expiry sweep later moves it to the real expiry.
    pub indexed_at_ms: u64,
    /// The request that acquired the lock, if it is one that can be retried (`Command::Claim`).
    pub claim: Option<Claim>,
    /// The id of the [`crate::LockClient`] that renews this lock in one of its lease pages.
    pub client: Option<u128>,
    /// True if the program releases this lock itself when its work ends. An operator should not release it,
    /// since the program would keep working beside the next holder.
    pub is_managed: bool,
    /// True if a request has stopped this lock. `allow_renew` is then permanently false.
    pub is_stopped: bool,
}

/// Identifies the request that acquired a lock, so that the request can be retried or cancelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Claim {
    pub id: u128,
    /// The id of the attempt that acquired the key, as long as no other attempt of the request can have sent
    /// the token to the client. The first renewal clears it, since a retry renews before it responds.
    pub only_attempt: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeyHolder {
    Backend {
        id: String,
        drone_id: DroneId,
    },
    /// A program that renews the key itself, without a drone.
    Program {
        /// The name that the program reports. Informational only.
        name: String,
        /// The lock's ttl. It never exceeds the cluster's maximum ttl, so the lock expires within the time
        /// for which a cluster restored from a backup refuses acquisitions.
        expiry_ms: u64,
    },
}

impl KeyRecord {
    /// The `indexed_at_ms` of a key whose expiry has moved to a lease page. No key expires at this time.
    pub const PAGED: u64 = 0;

    pub fn is_paged(&self) -> bool {
        self.indexed_at_ms == Self::PAGED
    }

    /// Returns the renewer and id under which a [`crate::LeasePage`] stores this key's expiry, if one does.
    pub fn paged<'a>(&'a self, KeyName { namespace, name }: KeyName<'a>) -> Option<(Renewer<'a>, &'a str)> {
        match &self.holder {
            _ if !self.is_paged() => None,
            KeyHolder::Backend { id, drone_id } => Some((Renewer::Drone(*drone_id), id)),
            KeyHolder::Program { .. } => Some((Renewer::Client { namespace, id: self.client? }, name)),
        }
    }

    /// Returns whether the request `id` acquired this lock, so that its retry gets the same token. This ends
    /// with the lease or after `IDEMPOTENCY_KEEP_MS`, since a job's next run may reuse its `Idempotency-Key`.
    pub fn is_claimed_by(&self, id: u128, now_ms: u64) -> bool {
        self.claim.is_some_and(|claim| claim.id == id)
            && now_ms < self.expires_at_ms.min(self.acquired_at_ms.saturating_add(IDEMPOTENCY_KEEP_MS))
    }

    /// Records that the holder has received its fencing token, so `Withdrawal::Attempt` cannot free the key.
    pub(crate) fn mark_received(&mut self) {
        if let Some(claim) = &mut self.claim {
            claim.only_attempt = None;
        }
    }

    pub fn backend_id(&self) -> Option<&str> {
        match &self.holder {
            KeyHolder::Backend { id, .. } => Some(id),
            KeyHolder::Program { .. } => None,
        }
    }
}
