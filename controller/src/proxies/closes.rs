//! Finds a proxy's open connections whose tokens were revoked.
//!
//! The local replica decides. Lag only delays a close, because the proxy polls every few seconds.

use super::asking_proxy::AskingProxy;
use holdfast_api::proxy::TokenHolder;
use holdfast_raft_store::ReadPoint;
use holdfast_state::access::{AccessReads, RevocationReads};
use holdfast_state::backends::BackendReads;
use holdfast_tables::StateError;

/// Returns the `holders` whose connections the proxy must close. May block on the disk.
pub fn revoked(
    ReadPoint { view, applied, .. }: &ReadPoint,
    proxy: &AskingProxy,
    holders: Vec<TokenHolder>,
) -> Result<Vec<TokenHolder>, StateError> {
    let mut found = Vec::new();
    for holder in holders {
        let (user, issuer) = (holder.user.as_deref(), holder.issuer.as_deref());
        let Some(backend) = view.backend(&holder.backend)?.filter(|it| proxy.serves(&it.cluster)) else {
            continue;
        };
        // A key URL is void once the access token that issued it is gone. Check that only if this replica has
        // applied the log up to when the URL was issued, since it may not know the access token before then.
        let needed_issuer = issuer.filter(|_| holder.is_key_url && holder.issued_index <= *applied);
        if user.is_some_and(|user| backend.access.is_revoked(user, holder.issued_index))
            || view.is_revoked(&backend.key, user, issuer, holder.issued_index)?
            || needed_issuer.map(|issuer| view.has_issuer(issuer)).transpose()? == Some(false)
        {
            found.push(holder);
        }
    }
    Ok(found)
}
