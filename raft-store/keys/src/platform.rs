//! All that the keys know of what is built on them.

use crate::context::EntryContext;
use crate::record::KeyRecord;
use holdfast_tables::StateError;
use holdfast_types::KeyConfig;

/// Whatever runs backends for keys. Its functions are called within the entry, and may read and write the state.
pub trait Platform: Sized {
    /// Who has reserved a free key, so that no program may lock it.
    fn reserved_by(cx: &EntryContext<Self>, key: &KeyConfig) -> Result<Option<String>, StateError>;

    /// Finds a backend by its id, which is how a drone names the keys that it renews. It must find every
    /// backend that holds a key.
    fn backend_lease(cx: &EntryContext<Self>, id: &str) -> Result<Option<BackendLease>, StateError>;

    /// A key was unlocked, withdrawn, revoked or has expired. If a backend held it, that backend is lost.
    fn key_freed(
        cx: &mut EntryContext<Self>,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
    ) -> Result<(), StateError>;
}

/// What a renewal needs to know of a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendLease {
    pub key: KeyConfig,
    /// The drone that may renew the key; `None` if none may any more.
    pub renewed_by: Option<i32>,
    /// `None` if the key has the cluster's timeline.
    pub own_ttl_ms: Option<u64>,
}
