//! Holdfast's state machine: the log entries, and every feature that is built on [keys](holdfast_keys).
//!
//! This crate is internal to the programs. It is not published, and its API is not stable.
//!
//! Every controller applies the same entries in the same order with this code. It has no IO, no clock, no randomness and no async.
//!
//! ```text
//!   Proposal ──▶ log entry ──▶ apply ──┬──▶ writes     one atomic batch
//!   (command)    (index, stamp)  ▲     ├──▶ Outcome    the answer to the proposer
//!                                │     └──▶ Wakeups    which sessions and waiting requests must look again
//!                              state
//! ```
//!
//! # Features
//!
//! Each feature has one folder, with its commands, records, reads, rules and limits. A rule is a function
//! that applies a command: it takes the entry's context as `cx`, and returns a result type from [`entry`].
//! Reads are extension traits of [`View`](holdfast_tables::View), so every call between features needs an
//! import. A folder may import only the folders below it in this table, which `make tidy` checks.
//!
//! | folder | holds |
//! | --- | --- |
//! | [`log`] | the commands of all features, their encoding, and which rule applies each |
//! | [`cluster`] | forming the cluster, its format level, checksums and successors |
//! | [`proxies`] | connected proxies and their addresses |
//! | [`machines`] | join tokens and machines |
//! | [`drones`] | drones' sessions, backend lists and reports, and backend termination; it implements [`holdfast_keys::Platform`] |
//! | [`deploys`] | storing, trying, rolling back and deleting templates, and judging a key's first start with a version |
//! | [`starts`] | starting a backend for a free key |
//! | [`key_settings`] | a key's variables and host names |
//! | [`certificates`] | certificates and their orders |
//! | [`hosts`] | the records of host names |
//! | [`alarms`] | alarms |
//! | [`files`] | keys' files, their stores, and templates' code |
//! | [`access`] | access tokens and revocations |
//! | [`kept`] | kept and suspended keys |
//! | [`templates`] | the records of templates, of their versions, and of the version that each key has |
//! | [`backends`] | the records of backends and drones, and the actions queued for drones |
//! | [`entry`] | the parts that all features share: the entry, its outcome, and idempotency |
//!
//! # The invariants
//!
//! Invariants 1 to 4 are in the crate documentation of [`holdfast_keys`]. This crate upholds 6 to 8 for the
//! replicated state. The replica and the programs uphold the rest.
//!
//! 5. **Acknowledged means durable.** An acknowledged write survives `kill -9` of all controllers at once,
//!    power loss, and the permanent loss of any minority of disks. A member that lost its disk has also
//!    forgotten its votes and promises: under its old id it never again votes, accepts entries or snapshots,
//!    or counts in any quorum, whichever controller leads.
//! 6. **Replicas agree.** `apply` is a function of state and entry alone: no clock, randomness, map order or
//!    local configuration. Replicas compare checksums at fixed log indexes. A replica, even the leader, whose
//!    checksum differs from the majority's hands over leadership, stops permanently and sends no snapshots.
//!    If checksums differ and none has a majority of the voters, every replica that learns of it refuses
//!    acquisitions until an operator decides. A missing checksum changes nothing. The log, the metrics and
//!    `cluster status` show each case.
//! 7. **Everything is bounded,** in bytes as well as in number: names, bodies, queues, batches, histories, retries,
//!    logs of backends, records of drones that no longer exist. Exceeding a limit gives a clear error.
//! 8. **An unknown outcome is reported as unknown.** A request whose outcome is not known is never reported as failed
//!    or succeeded, and can be retried safely.
//! 9. **Observing never harms.** A full disk, a closed pipe, a slow terminal or a failed metric never ends a process,
//!    a guard or a task.
//! 10. **Every version can be followed by the next.** A new build reads what any earlier release wrote, and members
//!     of two adjacent releases form one cluster during a rolling upgrade ([`holdfast_tables::codec`]).

pub mod access;
pub mod alarms;
pub mod backends;
pub mod certificates;
pub mod cluster;
pub mod deploys;
pub mod drones;
pub mod entry;
pub mod files;
pub mod hosts;
pub mod kept;
pub mod key_settings;
pub mod log;
pub mod machines;
pub mod proxies;
pub mod starts;
pub mod templates;
