//! The state machine of Holdfast: what each log entry does to the replicated state.
//!
//! This crate is an unpublished part of the programs, and its items may change.
//!
//! Holdfast starts *backends* (processes or containers) for *keys*, and guarantees that at most one backend of a key
//! is running. Every decision about a key is an entry in a Raft log, and every controller applies the same entries in
//! the same order with the code in this crate. It has no IO, no clock, no randomness and no async.
//!
//! # The life of a key
//!
//! 1. **Connect.** A client asks a controller for the backend of key `room`. If the key is held, the controller
//!    answers with its backend and writes nothing.
//! 2. **Acquire.** Otherwise the controller proposes [`command::Command::Acquire`] with up to two candidate *drones*,
//!    the agents that run backends. Applying the entry checks that the key is free, chooses a drone, and writes the
//!    key, the backend and the order to start it in one step. The log index of the entry is the *fencing token* of
//!    this acquisition.
//! 3. **Start.** The drone receives the order, starts the backend and reports its states, up to `ready`.
//! 4. **Renew.** The key expires 60 s after its last renewal, and the drone renews it every 10 s. A key may choose another
//!    *ttl* when it is acquired, which scales these times.
//! 5. **Release.** When no process of the backend is left, the drone reports `terminated`, and that entry frees the
//!    key. If the drone is silent, the key expires instead, and the next acquisition or a sweep records the backend
//!    as lost.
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
//! *Cluster time* is a counter in milliseconds that the leader advances and stamps on each entry ([`clock`]). The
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
//! The script `tests/scripts/an_outage_of_leader_and_drone_leaves_one_backend` applies these entries.
//!
//! # The invariants
//!
//! Tests, comments and documents cite them by number. This crate keeps 1 to 4 and 6 to 8 for the replicated state;
//! `raft-store` and the programs above it keep the rest.
//!
//! 1. **Exclusion.** At every instant at most one backend of a key is running, for any combination of crashes,
//!    pauses, partitions, leader changes, lost disks of a minority and wrong wall clocks, as long as clock rates are
//!    at most 5 % off. Outside the fault model are a hypervisor that pauses a whole machine including its
//!    `CLOCK_BOOTTIME`, and root killing every guard on purpose (the fencing token protects against both); an
//!    operator who declares a live drone lost; and a controller's data directory that is copied, or set back to an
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
//! 5. **Acknowledged means durable.** What was acknowledged survives `kill -9` of all controllers at once, power
//!    loss, and the permanent loss of any minority of disks. A member that lost its disk has also forgotten its votes
//!    and promises: under its old id it never again votes, accepts entries or snapshots, or counts in any quorum,
//!    whichever controller leads.
//! 6. **Replicas agree.** `apply` is a function of state and entry alone: no clock, randomness, map order or local
//!    configuration. Replicas compare their checksums at fixed log indexes. A replica whose value differs from that
//!    of a majority of the voters, the leader included, hands over leadership, stops for good and sends no snapshots.
//!    If values differ and no majority has the same, every replica that learns of it refuses acquisitions until an
//!    operator decides. A value that is only missing changes nothing. Log, metrics and `cluster status` show
//!    each case.
//! 7. **Everything is bounded,** in bytes as well as in number: names, bodies, queues, batches, histories, retries,
//!    logs of backends, records of drones that no longer exist ([`limits`]). Exceeding a limit gives a clear error.
//! 8. **An unknown outcome is reported as unknown.** A request whose outcome is not known is never reported as failed
//!    or succeeded, and can be retried safely.
//! 9. **Observing never harms.** A full disk, a closed pipe, a slow terminal or a failed metric never ends a process,
//!    a guard or a task.
//! 10. **Every version can be followed by the next.** A new build reads what any earlier release wrote, and members
//!     of two adjacent releases form one cluster during a rolling upgrade ([`codec`]).
//!
//! # The crate
//!
//! ```text
//!   Proposal ──▶ log entry ──▶ apply ──┬──▶ writes     one atomic batch
//!   (command)    (index, stamp)  ▲     ├──▶ Outcome    the answer to the proposer
//!                                │     └──▶ Wakeups    which sessions and waiting requests must look again
//!                              state
//! ```
//!
//! Read [`command`] (what can be asked), [`outcome`] (what is answered), [`records`] (what is stored) and [`kv`]
//! (under which keys), then [`apply`]. The state is a set of ordered tables behind the trait [`kv::ReadState`]:
//! RocksDB in `raft-store`, a `BTreeMap` in tests.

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
pub mod keys;
pub mod log;
pub mod machines;
pub mod proxies;
pub mod starts;
pub mod tables;
pub mod templates;
