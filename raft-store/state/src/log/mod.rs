//! Log entries: the commands of all features, their encoding, and their dispatch to the rules.

mod apply;
mod command;
mod dispatch;
mod format;
mod idempotency;
mod keys;
mod released;
mod renewal;
mod sweep;

pub use apply::{Applied, apply, apply_blank, apply_encoded, apply_membership};
pub use command::{Command, Proposal, Sweep};
pub use idempotency::ReplayReads;
pub use renewal::RenewalPlan;
pub use sweep::SweepReads;
