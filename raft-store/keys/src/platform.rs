//! The interface from the key store to the layer that is built on it.

use crate::context::EntryContext;
use crate::record::KeyRecord;
use holdfast_tables::StateError;
use holdfast_types::{DroneId, KeyConfig, KeyName};

/// The layer that runs backends. Its hooks run while an entry is applied, and may read and write the state.
pub trait Platform: Sized {
    /// Returns the owner of a reservation on the free `key`, if any. A reserved key cannot be locked.
    fn reserved_by(cx: &EntryContext<Self>, key: &KeyConfig) -> Result<Option<String>, StateError>;

    /// Looks up a backend by the id that a drone's renewal names. Must find every backend that holds a key.
    fn backend_lease(cx: &EntryContext<Self>, id: &str) -> Result<Option<BackendLease>, StateError>;

    /// Called after a key is unlocked, withdrawn, revoked or expired. A backend that held it counts as lost.
    fn key_freed(cx: &mut EntryContext<Self>, name: KeyName, key: &KeyRecord) -> Result<(), StateError>;
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendLease {
    pub key: KeyConfig,
    /// The drone that may renew the key, or `None` if no drone may.
    pub renewed_by: Option<DroneId>,
    /// `None` if the key has the cluster's default ttl.
    pub own_ttl_ms: Option<u64>,
}
