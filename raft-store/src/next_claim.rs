//! A waiter's claim, which the leader appends right behind the release of its key, in the same group of proposals.
//!
//! A contended lock then changes hands in one commit. The claim is an ordinary entry, so the log holds no queue,
//! and `apply` refuses the claim if the release has freed nothing.

use crate::api::{Answer, ProposeError};
use futures::future::BoxFuture;
use holdfast_state::log::{Command, Proposal};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The claim of a waiter. It is not proposed if the waiter has closed the receiver of `proposed`.
pub struct NextClaim {
    /// Must be valid at the lowest format level at which a cluster serves.
    pub proposal: Proposal,
    pub proposed: oneshot::Sender<ProposedClaim>,
}

/// A waiter's claim that has been queued for the log.
pub struct ProposedClaim {
    /// When the claim was queued, which is no later than the moment its entry is stamped.
    pub at: Instant,
    pub answer: BoxFuture<'static, Result<Answer, ProposeError>>,
}

/// The callback that [`crate::store::Store::hand_over_locks`] sets.
pub type NextClaimSource = Box<dyn Fn(&Command) -> Option<NextClaim> + Send + Sync>;
