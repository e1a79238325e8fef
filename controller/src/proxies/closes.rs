//! Which of a proxy's open connections were revoked with `close_connections`.
//!
//! The local replica decides. Lag only delays a close, because the proxy polls every few seconds.

use super::asking_proxy::AskingProxy;
use holdfast_api::proxy::TokenHolder;
use holdfast_state::access::RevocationReads;
use holdfast_state::backends::BackendReads;
use holdfast_tables::{ReadState, StateError, View};

/// The holders whose connections the proxy must close. This may wait for a disk.
pub fn revoked<R: ReadState>(
    view: &View<R>,
    proxy: &AskingProxy,
    holders: Vec<TokenHolder>,
) -> Result<Vec<TokenHolder>, StateError> {
    let mut found = Vec::new();
    for holder in holders {
        let (user, issuer) = (holder.user.as_deref(), holder.issuer.as_deref());
        if let Some(backend) = view.backend(&holder.backend)?
            && proxy.serves(&backend.cluster)
            && view.must_close(&backend.key, user, issuer, holder.issued_index)?
        {
            found.push(holder);
        }
    }
    Ok(found)
}
