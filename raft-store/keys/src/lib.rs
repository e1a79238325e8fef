//! The key store: what a log entry does to a key.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! A key has at most one *holder*: a *backend*, which a *drone* runs, or a program that holds the key as a *lock*. Every decision
//! about a key is an entry in a Raft log, and each replica applies the same entries with the functions of this crate. It has no IO, no
//! clock, no randomness and no async. The caller checks that the format level allows a command.
//! `raft-store/examples/failover.rs` shows it at work on three replicas.
//!
//! # The life of a key
//!
//! 1. **Acquire.** [`hold`] gives a free key to a holder. The log index of that entry is the *fencing token*.
//! 2. **Renew.** The key expires 60 s after its last renewal, and its holder renews it every 10 s, with [`renew_lock`] or
//!    [`renew_keys`]. The token stays. A key may choose another *ttl* when it is acquired, which scales these times.
//! 3. **Release.** When the holder has ended its work, [`unlock`] or [`release()`] frees the key.
//! 4. **Or expire.** A holder that cannot renew stops by its own clock. Its key is freed by the next acquisition, by [`revoke_key`], or
//!    by a [`sweep()`].
//!
//! Each change of holder is recorded as a [`KeyEventRecord`], for those who watch.
//!
//! The design follows Plane's document "How Keys Work". These are its sections:
//!
//! | section | here |
//! | --- | --- |
//! | Key Semantics | [`KeyRecord`], read by [`KeyReads::key`]; [`acquire_lock`] refuses a key that is held |
//! | Key acquisition and renewal | [`hold`], [`renew_keys`]; the database's time is [`EntryContext::now_ms`] |
//! | Fencing Tokens | [`hold`] takes the log index, where Plane takes the database's time |
//! | Preventing renewal | [`set_allow_renew`], [`stop_lock`] |
//! | Expiration Timeline | [`holdfast_types::LeaseConfig`], which [`RenewOutcome::granted`] returns; then [`revoke_key`] |
//!
//! # Reading the crate
//!
//! | files | what they add |
//! | --- | --- |
//! | `record`, `acquire`, `locks`, `release` | the whole life of a lock; begin here |
//! | `context`, `platform` | the entry that is being applied, and the one trait through which keys reach anything else |
//! | `renew`, `sweep` | renewing and expiring many keys at once |
//! | `pages`, `rounds` and their records | how one write renews thousands of keys |
//! | `claims`, `events` | retrying an acquisition safely, and watching keys |
//!
//! # The lease
//!
//! A drone that cannot renew must end its backend before the controllers give the key to another one. No clock is
//! compared with another machine's; each side counts by its own:
//!
//! ```text
//!   clock of the drone    0 s ── renew 10 s ── SIGTERM 40 s ── SIGKILL 50 s
//!   cluster time           0 s ──────────────────────────────────────────── expired 60 s
//! ```
//!
//! *Cluster time* is a counter in milliseconds that the leader advances and stamps on each entry ([`holdfast_tables::clock`]). The
//! drone counts from the moment when it sent the renewal, the controllers from the later moment of the entry that
//! granted it. So only the *rates* of the two clocks matter. If each is at most ρ = 5 % off, a lease is safe when
//!
//! ```text
//!   (hard / (1 − ρ) + time to kill) · (1 + ρ) ≤ expiry          (50 s / 0.95 + 2 s) · 1.05 = 57.4 s ≤ 60 s
//! ```
//!
//! The slowest drone takes 52.6 s to count 50 s, and the fastest leader counts 55.3 s meanwhile. A kill takes at most
//! 2 s. Other leases are refused ([`holdfast_types::LeaseConfig::check`]).
//!
//! # An outage
//!
//! Drone `d1` runs backend `b1` for key `room`, with token 7, in a cluster that renews every 30 s. At 0 s a renewal is granted.
//!
//! | real time | cluster time | |
//! | --- | --- | --- |
//! | 10 s | 10 s | The machine of `d1` loses its network. `b1` continues to run. |
//! | 20 s | 20 s | The leader loses power. Without a leader cluster time stands still, so an outage lengthens leases. |
//! | 25 s | 20 s | Another controller is elected, and continues from the last stamp in its log. |
//! | 30 s | 25 s | `d1` asks for a renewal, gets no answer, and retries. |
//! | 40 s | 35 s | `d1` sends SIGTERM to `b1`. A connect for `room` still finds `b1`. |
//! | 50 s | 45 s | The guard of `b1`, a process that outlives a crash of `d1`, kills what is left of `b1`. |
//! | 65 s | 60 s | The key has expired. The next connect acquires it for `b2` on drone `d2`, with a larger token. |
//! | 90 s | 85 s | `d1` is back and reports that `b1` has terminated. It no longer holds the key, so `b2` keeps it. |
//!
//! The script `raft-store/state/tests/scripts/an_outage_of_leader_and_drone_leaves_one_backend` applies these entries.
//!
//! # The invariants
//!
//! Tests, comments and documents cite them by number. The head of `holdfast-state` continues the list.
//!
//! 1. **Exclusion.** At every instant at most one backend of a key is running, for any combination of crashes,
//!    pauses, partitions, leader changes, lost disks of a minority and wrong wall clocks, as long as clock rates are
//!    at most 5 % off. Outside the fault model are a hypervisor that pauses a whole machine including its
//!    `CLOCK_BOOTTIME`, and root killing every guard on purpose (the fencing token protects against both); an
//!    operator who declares a cut-off drone lost; and a controller's data directory that is copied, or set back to an
//!    earlier state, while its cluster lives. With drones of Plane, whose protocol the controllers speak too,
//!    exclusion holds only while one name stands for one machine, the drone process lives, its wall clock is not set
//!    back, and no spawn reaches it after its hard deadline. A program that holds a key without a drone gets a
//!    notice before its deadline unless it is stopped or asleep; for it only the token is proof.
//! 2. **Tokens grow.** Each acquisition of a key has a larger token than every earlier one, across leader changes,
//!    restarts, snapshots and restores. A renewal keeps the token. Tokens stay below 2^53.
//! 3. **No early expiry.** No controller treats a key as expired before its expiry in cluster time, and cluster time
//!    never runs faster than real time by more than 5 %.
//! 4. **No resurrection.** A renewal extends a key only if drone, backend and token match, the key has not expired,
//!    and its renewal is allowed. This is decided when the entry is applied, so a deposed leader can neither extend
//!    nor expire anything.

mod acquire;
mod claims;
mod commands;
mod context;
mod events;
mod index;
mod limits;
mod locks;
mod outcome;
mod page_record;
mod pages;
mod platform;
mod reads;
mod record;
mod release;
mod renew;
mod renewer;
mod round_record;
mod rounds;
mod sweep;

pub use acquire::{acquisition_blocker, hold};
pub use claims::{claim_lock, withdraw};
pub use commands::{Lock, LockClient, LockToken, RenewKey, RenewRound, RenewStep, SweepKey, Withdrawal};
pub use context::EntryContext;
pub use events::{KeyChange, KeyEventReads, KeyEventRecord, LockEnd, record_event};
pub use limits::*;
pub use locks::{acquire_lock, give_back, mark_managed, renew_lock, stop_lock, unlock};
pub use outcome::{Grant, KeyNotice, KeyRefusal, KeyResult, RenewOutcome, Renewal, RenewedKey, Tally};
pub use page_record::{LeasePage, PagedId, PagedLease, Renewable};
pub use pages::invalidate_renewability;
pub use platform::{BackendLease, Platform};
pub use reads::{KeyReads, NamedKey};
pub use record::{Claim, KeyHolder, KeyRecord};
pub use release::{release, revoke_key};
pub use renew::{RenewMode, renew_keys, renew_round, set_allow_renew};
pub use renewer::{Renewer, page_number};
pub use round_record::{Round, Rounds};
pub use sweep::sweep;
