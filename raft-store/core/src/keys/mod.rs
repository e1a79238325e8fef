//! Keys.

mod acquire;
mod claims;
mod commands;
mod events;
mod index;
mod limits;
mod locks;
mod outcome;
mod page_record;
mod pages;
mod reads;
mod record;
mod release;
mod renew;
mod renewer;
mod round_record;
mod rounds;
mod sweep;

pub use commands::{Lock, LockClient, LockToken, RenewKey, RenewRound, RenewStep, SweepKey, Withdrawal};
pub use events::{KeyChange, KeyEventRecord};
pub use limits::*;
pub use outcome::{RenewOutcome, Renewal, RenewedKey, Tally};
pub use page_record::{LeasePage, PagedId, PagedLease, Renewable};
pub use reads::NamedKey;
pub use record::{Claim, KeyHolder, KeyRecord};
pub use renewer::Renewer;
pub use round_record::{Round, Rounds};

pub(crate) use renew::RenewMode;
