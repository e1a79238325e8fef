//! Acquires a contended lock for its next waiter: the leader appends that *claim* right behind the release.
//!
//! A contended lock then changes hands in one commit. The claim is an ordinary entry, so the log holds no queue,
//! and `apply` refuses the claim if the release has freed nothing.

use crate::api::{Answer, ProposeError};
use futures::future::BoxFuture;
use holdfast_state::log::{Command, Proposal};
use tokio::sync::oneshot;
use tokio::time::Instant;

/// A waiter's request for a lock. It is not proposed if the waiter has closed the receiver of `proposed`.
pub struct NextClaim {
    /// The proposal that acquires the lock. It must be valid at every format level at which a cluster serves.
    pub proposal: Proposal,
    pub proposed: oneshot::Sender<ProposedClaim>,
}

/// A waiter's request for a lock that has been queued for the log.
pub struct ProposedClaim {
    /// When the request was queued. Its log entry gets a timestamp no earlier than this.
    pub at: Instant,
    pub answer: BoxFuture<'static, Result<Answer, ProposeError>>,
}

/// Returns the next waiter's request if a command frees a lock ([`crate::store::Store::hand_over_locks`]).
pub type NextClaimSource = Box<dyn Fn(&Command) -> Option<NextClaim> + Send + Sync>;
