//! The response to a round of renewals as version 0.6 exported it.

use holdfast_api::lock::SharedLease;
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
