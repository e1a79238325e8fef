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
pub use events::{KeyChange, KeyEventReads, KeyEventRecord};
pub use limits::*;
pub use outcome::{RenewOutcome, Renewal, RenewedKey, Tally};
pub use page_record::{LeasePage, PagedId, PagedLease, Renewable};
pub use reads::{KeyReads, NamedKey};
pub use record::{Claim, KeyHolder, KeyRecord};
pub use renewer::Renewer;
pub use round_record::{Round, Rounds};

pub(crate) use acquire::{acquisition_blocker, hold};
pub(crate) use claims::{claim_lock, claim_managed, withdraw};
pub(crate) use events::record_event;
pub(crate) use locks::{acquire_lock, renew_lock, renew_locks, stop_lock, unlock};
pub(crate) use pages::{invalidate_renewability, sweep_pages};
pub(crate) use release::{free_key, revoke_key};
pub(crate) use renew::{RenewMode, renew_keys, set_allow_renew};
pub(crate) use rounds::{renew_round, sweep_rounds};
pub(crate) use sweep::sweep_key;
