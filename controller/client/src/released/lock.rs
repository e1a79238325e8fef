//! The response to a round of renewals as version 0.6 exported it, and the method that returns it.

use crate::client::Client;
use crate::error::ClientError;
use holdfast_api::lock::{RenewLocks, SharedLease};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The outcome for each key of a round, by its token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RenewedLocks {
    /// One entry for each ttl. No other key was renewed.
    pub renewed: Vec<SharedLease>,
    /// Their renewal is prevented or they were stopped, and the old deadlines still apply.
    pub prevented: Vec<u64>,
    /// They do not hold their keys: stop the work immediately.
    pub lost: Vec<u64>,
}

impl Client {
    /// Renews many keys that this program holds by one request, as [`Lease`](crate::Lease) does by itself.
    /// Only the tokens in `renewed` are extended, and their deadlines count from this call. The request is
    /// refused below format level 5.
    pub async fn renew_locks(&self, request: &RenewLocks) -> Result<RenewedLocks, ClientError> {
        self.transport.run(&self.post(["ctrl", "key", "renew-round"], request)?, self.options()).await?.json()
    }
}
