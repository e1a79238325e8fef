//! The secret by which a backend recognises requests from a proxy: `HOLDFAST_PROXY_SECRET`.
//!
//! It is derived from the cluster's secret, so all controllers agree on it. The secret in the backend's
//! record is unsuitable, because the client that starts the backend receives it.

use holdfast_tables::{ReadState, StateError, View};
use holdfast_types::FencingToken;
use sha2::{Digest, Sha256};

/// Derives the proxy secret of the backend with `fencing_token`. `None` until the cluster is formed.
pub fn of<R: ReadState>(view: &View<R>, fencing_token: FencingToken) -> Result<Option<String>, StateError> {
    Ok(view.cluster()?.map(|cluster| {
        // A plain hash is safe from length extension here, since all inputs have the same length.
        let hash = Sha256::new().chain_update("proxy secret").chain_update(cluster.token_secret);
        hex::encode(hash.chain_update(fencing_token.0.to_be_bytes()).finalize())
    }))
}
