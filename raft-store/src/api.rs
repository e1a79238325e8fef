//! The types with which the rest of Holdfast uses a replica. No type of openraft or RocksDB appears here.

use crate::identity::naming::DiskIdentity;
use crate::state::handle::{DatedState, StateHandle};
use crate::state::memory::StateMemory;
use bincode::{Decode, Encode};
use holdfast_keys::KEY_EVENTS_KEPT_DEFAULT;
use holdfast_state::backends::TERMINATED_KEEP_MS_DEFAULT;
use holdfast_state::entry::Outcome;
use holdfast_tables::View;
use holdfast_tls::PeerTls;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// The data directory, which no other replica may share.
    pub data_dir: PathBuf,
    pub peer_listen: SocketAddr,
    /// The URL at which clients reach this replica's HTTP API. It is announced to the peers.
    pub advertise_url: String,
    /// How long terminated backends are kept, in cluster time. Used only if this replica forms the cluster.
    pub terminated_keep_ms: u64,
    /// How many key events are kept for watchers. Used only if this replica forms the cluster.
    pub key_events_kept: u32,
    /// Time without a leader's message after which a follower asks for an election, in milliseconds.
    pub election_timeout_ms: u64,
    /// The number of log entries after which the replica takes a new snapshot.
    pub snapshot_every: u64,
    /// Disk space to keep free. With less free space, this replica does not lead.
    pub disk_reserve_bytes: u64,
    /// Memory for the cache and write buffers of the state.
    pub state_memory: StateMemory,
    /// Certificates for connections between members. Either all members use TLS or none does.
    pub peer_tls: Option<PeerTls>,
    /// If true, only local processes of the same user may connect as peers.
    pub owner_only: bool,
}

impl StoreConfig {
    /// Returns defaults without an HTTP API, TLS or disk reserve. The election timeout suits a busy machine.
    pub fn new(data_dir: PathBuf, peer_listen: SocketAddr) -> Self {
        Self {
            data_dir,
            peer_listen,
            advertise_url: String::new(),
            terminated_keep_ms: TERMINATED_KEEP_MS_DEFAULT,
            key_events_kept: KEY_EVENTS_KEPT_DEFAULT,
            election_timeout_ms: 1_000,
            snapshot_every: 10_000,
            disk_reserve_bytes: 0,
            state_memory: StateMemory::default(),
            peer_tls: None,
            owner_only: false,
        }
    }
}

/// An error from opening a replica. Nothing was changed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("{field} {problem}")]
    Config { field: &'static str, problem: String },
    #[error("the data directory {0} is in use by another process")]
    Locked(PathBuf),
    /// The disk or the database failed, or its data is corrupt.
    #[error("{what}: {error}")]
    Storage {
        /// The operation that failed, and its path.
        what: String,
        error: String,
    },
    #[error("can't listen for peers on {addr}: {error}")]
    Listen { addr: SocketAddr, error: std::io::Error },
}

/// Returns a function that wraps an error of operation `what` on `path` in [`OpenError::Storage`].
pub(crate) fn storage<E: Display>(what: &str, path: &Path) -> impl FnOnce(E) -> OpenError + use<E> {
    let what = format!("{what} ({})", path.display());
    move |error| OpenError::Storage { what, error: error.to_string() }
}

/// The response to an applied proposal. The order of its fields is part of the peer protocol.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Answer {
    pub outcome: Outcome,
    /// True if the outcome is replayed from an earlier proposal with the same idempotency key.
    pub replayed: bool,
    pub index: u64,
    /// Cluster time of the entry, in milliseconds.
    pub cluster_time_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum MemberChange {
    /// Adds the process at this address, which is in no cluster yet, as a learner. It votes once caught up.
    Add {
        /// The new member's `HOST:PORT`, at which it must be reachable.
        peer_addr: String,
    },
    /// Changes a member's address, keeping its id and disk. If no member ever had `id`, and the process at
    /// the address belongs to no cluster yet, adds that process as member `id`.
    Move {
        id: u64,
        /// The member's new `HOST:PORT`, at which it must be reachable.
        peer_addr: String,
    },
    /// Removes a member permanently.
    Remove { id: u64 },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum MemberRole {
    /// Receives the log; becomes a voter when it has caught up.
    Learner,
    Voter,
    Removed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct MemberChanged {
    pub id: u64,
    pub role: MemberRole,
    /// False if the membership already was as requested.
    pub changed: bool,
}

/// A failed membership change. Except after [`MemberError::OutcomeUnknown`], nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Encode, Decode)]
pub enum MemberError {
    #[error("no leader was found in time; nothing was done")]
    NotLeader,
    #[error("the outcome is unknown: {0}; it is safe to retry")]
    OutcomeUnknown(String),
    #[error(
        "member {0} was removed, and ids are never reused: empty its data directory and add it as a new member"
    )]
    IdUsed(u64),
    /// The address belongs to a member whose disk was lost, and a new process listens there.
    #[error(
        "peer_addr belongs to member {0}, but the process there has a new disk: the entries that member {0} had \
         acknowledged are lost. Remove member {0}, then add the new process"
    )]
    LostDisk(u64),
    /// The process at the address cannot be added, because it is already a member of a cluster.
    #[error(
        "peer_addr {peer_addr} belongs to member {member} of cluster {cluster_id}, which is not waiting to be added: empty \
         its data directory first"
    )]
    Named {
        peer_addr: String,
        /// The member id of the process at `peer_addr`.
        member: u64,
        cluster_id: String,
    },
    #[error("{field} {problem}")]
    Invalid { field: String, problem: String },
    #[error("there is no member {0}")]
    NoSuchMember(u64),
    /// Another membership change is in progress. The caller may retry.
    #[error("{0}; nothing was done")]
    Busy(String),
    /// The change would leave the cluster unable to continue.
    #[error("{0}; nothing was done")]
    Unsafe(String),
    /// This replica has failed, is stopping or was removed. The caller should try another.
    #[error("this replica has stopped: {0}")]
    Stopped(String),
}

impl MemberError {
    pub(crate) fn invalid(field: &str, problem: impl Into<String>) -> Self {
        Self::Invalid { field: field.to_owned(), problem: problem.into() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Certainly not done: no leader was found before the deadline. Try again.
    #[error("no leader was found in time; nothing was done")]
    NoLeader,
    /// The proposal may or may not have been applied. Retry it only if it is idempotent.
    #[error("the outcome is unknown: {0}")]
    OutcomeUnknown(String),
    /// Certainly not done: the proposal is larger than an entry may be.
    #[error("the proposal is {0} bytes, at most {1} are allowed")]
    TooLarge(usize, usize),
    #[error("too many proposals are in flight; nothing was done")]
    Overloaded,
    /// This replica has failed or is stopping.
    #[error("this replica has stopped: {0}")]
    Stopped(String),
    /// Certainly not done: this replica's disk is full or stuck and no other member leads, or the cluster's
    /// format level must be raised first.
    #[error("nothing was done: {0}")]
    Unfit(String),
}

/// A failed read. Reads change nothing, so it is safe to retry on any replica.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    #[error("no leader confirmed the read in time")]
    NoLeader,
    /// The cluster's format level must be raised first.
    #[error("{0}")]
    OldLevel(String),
    /// This replica has failed or is stopping.
    #[error("this replica has stopped: {0}")]
    Stopped(String),
}

/// A view of the state, with the time, term and log index at which it was obtained. The view is not frozen:
/// each read through it sees the latest applied entry.
pub struct ReadPoint {
    pub view: View<StateHandle>,
    /// Cluster time of the read in milliseconds: the leader's live clock for a linearizable read, that of the last
    /// applied entry for a local one.
    pub now_ms: u64,
    /// The term of the leader that confirmed the read, or this replica's term for a local read.
    pub term: u64,
    /// A lower bound on the log index that `view` reflects.
    pub applied: u64,
}

impl Clone for ReadPoint {
    fn clone(&self) -> Self {
        Self { view: View(self.view.0.clone()), ..*self }
    }
}

impl ReadPoint {
    /// Runs `read`, and returns its result with the log index that its last scan saw, which can be newer than
    /// `self.applied`. `read` must scan one table once, so that this index holds for all its rows.
    pub fn dated<T, E>(
        &self,
        read: impl FnOnce(&View<DatedState<'_>>) -> Result<T, E>,
    ) -> Result<(T, u64), E> {
        let view = View(DatedState::new(&self.view.0));
        let rows = read(&view)?;
        Ok((rows, view.0.index()))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaderInfo {
    pub id: u64,
    /// The URL of the leader's HTTP API, once it is known.
    pub url: Option<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ChecksumStatus {
    pub state: ChecksumState,
    /// The log index at which `state` was determined, or 0 if nothing is known yet.
    pub index: u64,
    /// Each member's id and checksum at `index`, if the checksums differ and none has a majority.
    pub values: Vec<(u64, u64)>,
    /// Other members whose checksum differs from the majority's.
    pub differing: Vec<u64>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ChecksumState {
    /// Too few checksums are known, and none contradicts another.
    #[default]
    Waiting,
    /// This replica's checksum matches a majority's.
    Agrees,
    /// Checksums differ, and too few are known to tell if a majority agrees. This replica grants no keys.
    Undecided,
    /// Checksums differ and no majority agrees. No key is acquired until an operator decides.
    Split,
    /// A majority agrees on a different checksum, so this replica stops permanently.
    Minority,
}

impl ChecksumState {
    pub const ALL: [Self; 5] = [Self::Waiting, Self::Agrees, Self::Undecided, Self::Split, Self::Minority];

    pub fn name(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Agrees => "agrees",
            Self::Undecided => "undecided",
            Self::Split => "split",
            Self::Minority => "minority",
        }
    }
}

/// A controller of another running cluster that was restored from this one's backup, or vice versa.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OtherCluster {
    pub cluster_id: String,
    /// The other controller's peer address if its cluster was restored from this one, and otherwise its URL.
    pub address: String,
    /// True if the other cluster was restored from this one, false if this is the restored one.
    pub is_successor: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberStatus {
    pub id: u64,
    pub peer_addr: String,
    pub identity: DiskIdentity,
    /// The URL of the member's HTTP API, once it has reported it.
    pub url: Option<String>,
    /// Why this replica can't reach the member, and how to fix that.
    pub problem: Option<String>,
    /// The member's program version, once it has reported it.
    pub version: Option<String>,
    /// The newest format level that the member supports, once it has reported it.
    pub format_level_max: Option<u32>,
    /// Whether the member votes. While a leader is known, a promotion counts only once it is committed.
    pub voter: bool,
    /// Whether the member has responded recently. `None` unless this replica leads.
    pub answers: Option<bool>,
    /// The median round-trip time from this replica, or `None` if the member does not respond.
    pub round_trip: Option<Duration>,
    /// The member's last log index. The leader knows it for all members, a follower only for itself.
    pub last_log: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NoLeader {
    /// One of [`Self::CAUSES`].
    pub cause: &'static str,
    /// An explanation for the operator, which lists the members that respond and their latency.
    pub detail: String,
}

impl NoLeader {
    /// The causes, in order: too few voters respond; they respond too slowly; a leader change is pending.
    pub const CAUSES: [&str; 3] = ["no_majority", "slow_majority", "electing"];
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaStatus {
    pub id: u64,
    pub term: u64,
    pub leader: Option<LeaderInfo>,
    pub no_leader: Option<NoLeader>,
    pub is_leader: bool,
    pub last_log: u64,
    pub applied: u64,
    /// The log index of this replica's last snapshot.
    pub snapshot: u64,
    pub members: Vec<MemberStatus>,
    pub checksums: ChecksumStatus,
    /// The format level in force, as far as this replica has applied the log.
    pub format_level: u32,
}
