//! A replica: the key state machine of [`holdfast_state`], replicated by openraft over RocksDB.
//!
//! This crate is an unpublished part of the programs, and its items may change. `examples/failover.rs` shows how to use it.
//!
//! ```text
//!        propose / linearizable                    peers (binary streams, own listener)
//!                │                                        │            ▲
//!          ┌─────▼─────┐  not leader: forward             ▼            │
//!          │   Store   │──────────────────────▶    peer_server     raft_rpc::network
//!          └─────┬─────┘                                  │            │
//!                │ leader                                 ▼            │
//!                ▼                                ┌────────────────────┴─┐
//!        raft::proposal_queue ───────────────────▶│       openraft       │
//!                                                 └──┬───────────────┬───┘
//!      LogEntry::new stamps it (raft::stamper)       │ append        │ committed
//!                                                    ▼               ▼
//!                                  log: group commit,         machine: apply in batches,
//!                                  one writer thread          snapshots = checkpoints
//!                                                    │               │
//!                                                 RocksDB log    RocksDB state ──▶ reads, wakeups
//! ```
//!
//! The modules, from top to bottom. A test checks that imports form no cycle between files or folders.
//!
//! | module | holds |
//! | --- | --- |
//! | `open`, `store`, `orders`, `status`, `backup` | the handle [`Store`]: opens a replica and uses it |
//! | `peer_server` | serves requests from peers |
//! | `forwarding`, `read_groups` | proposals and reads, on their way to the leader |
//! | `tasks`, `checksums`, `format_level` | a running replica's background tasks, and requests to the leader |
//! | `membership` | forming the cluster, and changing its members |
//! | `replica` | the shared state of a running replica |
//! | `data_dir` | the data directory of a stopped replica |
//! | `migration` | opens data of earlier releases, and raises its format level |
//! | `raft_rpc`, `machine` | openraft's network and state machine |
//! | `snapshot` | building, sending and installing snapshots |
//! | `transport` | connections between members |
//! | `election` | leadership: pulses between members, elections and hand-overs |
//! | `cluster_view` | the membership, and whether the members' checksums agree |
//! | `api` | the types of the handle |
//! | `state`, `log` | storage on disk |
//! | `raft`, `rocksdb`, `system`, `identity` | openraft, RocksDB and the machine, as this crate uses them; members' names |
//!
//! No type of openraft or RocksDB appears in `api` or [`Store`].
//!
//! Invariants (numbered as in the design):
//!
//! 2. *Tokens grow*: a log index is never used twice; a purged log continues after its purge point.
//! 3. *No early expiry*: an entry is stamped at append, by the term it is appended in ([`holdfast_tables::clock`]). A term
//!    begins to count from the last stamp that the log still holds, so a truncated entry's stamp is forgotten.
//! 5. *Acknowledged means durable*: an append is acknowledged after its WAL sync; the state is made durable before the
//!    log that could rebuild it is purged; snapshots and pointers are renamed into place after they are synced.
//! 6. *Replicas agree*: an entry's effect depends only on the entry and the state; membership, position and
//!    writes of a batch commit together.
//! 7. *Bounded*: proposals, frames, batches, connections and queues have named limits beside their use.
//! 8. *Unknown outcomes are reported as such*: [`ProposeError`] tells "not done" from "possibly done".

mod api;
mod backup;
mod checksums;
mod cluster_view;
mod data_dir;
mod election;
mod format_level;
mod forwarding;
mod identity;
mod in_flight;
mod log;
mod machine;
mod membership;
mod migration;
mod next_claim;
mod open;
mod orders;
mod pace;
mod peer_server;
mod raft;
mod raft_rpc;
mod read_groups;
mod replica;
mod rocksdb;
mod snapshot;
mod state;
mod status;
mod store;
mod system;
mod tasks;
mod transport;

pub use api::*;
pub use backup::{Backup, BackupRefused, export_state};
pub use holdfast_backup as backup_file;
pub use identity::naming::{CHOSEN_IDS, DiskIdentity, MEMBERS_MAX};
pub use in_flight::InFlightNow;
pub use machine::{AppliedTo, PAUSE_MS_MIN};
pub use membership::init::{InitError, InitRequest, Initialised};
pub use membership::reachability::OWN_ADDRESS_PROBLEM;
pub use membership::waiting::{Waiting, WeakWaiting};
pub use migration::why_not_serving;
pub use next_claim::{NextClaim, ProposedClaim};
pub use open::Opened;
pub use pace::Pace;
pub use raft::lanes::Lane;
pub use replica::Channel;
pub use state::handle::{DatedState, StateHandle};
pub use state::memory::StateMemory;
pub use state::wakeups::RenewalsWanted;
pub use status::StoreMetrics;
pub use store::{PROPOSAL_BYTES_MAX, Store};
#[doc(hidden)]
pub use system::raft_thread::disk_waits;

/// Checks and cleanup of a data directory's disk, for a running or a stopped replica.
pub mod disk {
    pub use crate::data_dir::leftovers::remove_leftovers;
    pub use crate::data_dir::lock::has_log;
    pub use crate::system::disk_space::{
        DISK_RESERVE_BYTES_DEFAULT, check_writable, free_bytes, is_read_only, is_write_refused,
    };
}

/// Extracts and classifies the host of a peer address or URL.
pub mod address {
    pub use crate::identity::address::{host, is_local_host, url_host};
}

/// Divides the process's limit on open files between the replica and its other users.
pub mod open_files {
    pub use crate::rocksdb::open_files::{limit, reserve};
}

pub mod restore {
    pub use crate::data_dir::first_index::INDEX_JUMP;
    pub use crate::data_dir::restore::{RestoreError, RestoreOptions, Restored, check_empty, restore};
}

/// The parsers of bytes from peers and disks, exported only for the fuzzer in `tests/fuzz`.
#[doc(hidden)]
pub mod fuzzed {
    pub use crate::identity::naming::{Founding, Start};
    pub use crate::raft::encoding::*;
    pub use crate::rocksdb::sst_check::{check_table, listed};
    pub use crate::rocksdb::wal_check::{Found, examine, masked_crc};
    pub use crate::snapshot::messages::{SnapshotBegin, SnapshotHeader, SnapshotReply};
    pub use crate::snapshot::receive::read_header;
    pub use crate::transport::certificates::told;
    pub use crate::transport::hello::{KnownSender, judge};
    pub use crate::transport::wire::*;
}

/// The replica's logic that does no IO, exported only for the simulation in `tests/simulation`.
#[doc(hidden)]
pub mod simulated {
    pub use crate::cluster_view::membership::{AppliedMembers, MembershipView};
    pub use crate::election::pulse::Pulse;
    pub use crate::election::run::{Elector, hand_over, run as elect};
    pub use crate::election::shared::Election;
    pub use crate::election::timing::Timing;
    pub use crate::identity::naming::{Disk, Me, Naming, Starts};
    pub use crate::membership::changes::{change_jointly, check_removal};
    pub use crate::membership::duties::next_of;
    pub use crate::migration::due_raise;
    pub use crate::open::raft_config;
    pub use crate::raft::lease::vote_despite_lease;
    pub use crate::raft::role_changes::RoleChanges;
    pub use crate::raft::stamper::Stamper;
    pub use crate::raft::types::{
        JointChange, LeaderId, LogEntry, LogId, Member, Membership, Payload, Proposed, Response,
        SnapshotMeta, StoredMembership, TypeConfig, Vote,
    };
    pub use crate::read_groups::{ReadQueue, read_queue};
    pub use crate::replica::{answer_to, has_answered, leads_with_quorum, until_acknowledged};
    pub use crate::state::entry::apply_entry;
    pub use crate::system::disk_fitness::{DiskSample, Judge as DiskJudge, Waits as DiskWaits};
    pub use crate::tasks::leader_duties::{TICK_AFTER_MS, due_time_limits};
    pub use crate::transport::confirmations::Moment;
    pub use crate::transport::contradiction::{contradicts, snapshot_contradicts};
    pub use crate::transport::early_election::{Follower, run as elect_early};
    pub use crate::transport::endpoint::Endpoint;
    pub use crate::transport::frames::{APPENDS_IN_FLIGHT_MAX, CONNECT_TIMEOUT, HELLO_TIMEOUT};
    pub use crate::transport::known_prefix::predicted_response;
    pub use crate::transport::leader_link::{Incoming, LeaderLink, Leadership};
    pub use crate::transport::learner_gate::LearnerGate;
    pub use crate::transport::wire::{Mode, OpeningReply, ProposeRefusal, ReadIndexReply, Refusal, Versions};
}

#[doc(hidden)]
pub mod inspect {
    pub use crate::data_dir::inspect::{Ends, Inspected, open};
}
