//! The record of a key.

use crate::codec::OneVersion;
use crate::kv::keys;
use bincode::{Decode, Encode};

impl OneVersion for KeyRecord {}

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
        /// How long the key is held after each renewal. Never longer than the cluster's expiry, which the quarantine after a
        /// restore relies on.
        expiry_ms: u64,
    },
}

impl KeyRecord {
    /// The `indexed_at_ms` of a key that has left the expiry index for a page. No key expires at this time.
    pub const PAGED: u64 = 0;

    /// Where the [`super::LeasePage`] is that has this key's expiry, and under which backend id. `None` if the row has it.
    pub fn page(&self) -> Option<(Vec<u8>, &str)> {
        match &self.holder {
            KeyHolder::Backend { id, drone_id } if self.indexed_at_ms == Self::PAGED => {
                Some((keys::lease_page(*drone_id, id), id))
            }
            _ => None,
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
