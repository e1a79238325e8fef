//! What can be asked of the state machine: the payload of a log entry.
//!
//! The order of variants and fields is the format of the log: [`crate::codec`] says how to change it.

mod alarms;
mod copies;
mod extensible;
mod files;
mod key_settings;
mod machines;
mod released;
mod renewals;
mod successors;
mod tls;

pub use alarms::AlarmCommand;
pub use copies::ReplicasCommand;
pub use files::{CheckpointAction, CodeAction, FilesAction, FilesCommand};
pub use key_settings::KeySettingsCommand;
pub use machines::{Join, MachineCommand};
pub use renewals::{LockClient, Renew, RenewKey, RenewRound, RenewStep};
pub use successors::SuccessorCommand;
pub use tls::{OrderStep, TlsCommand};

use crate::codec::{
    FORMAT_LEVEL_ALARMS, FORMAT_LEVEL_BACKUP_STATUS, FORMAT_LEVEL_CHECKPOINTS, FORMAT_LEVEL_CLAIMS,
    FORMAT_LEVEL_CODE, FORMAT_LEVEL_COPIES, FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_FILES, FORMAT_LEVEL_FIRST,
    FORMAT_LEVEL_ISOLATION, FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_LASTING_ALARMS, FORMAT_LEVEL_LOCK_ROUNDS,
    FORMAT_LEVEL_PAGED_SAVES, FORMAT_LEVEL_PLACEMENT, FORMAT_LEVEL_RAISED_CEILING, FORMAT_LEVEL_ROUNDS,
    FORMAT_LEVEL_SITES, FORMAT_LEVEL_STOPPED_LOCKS, FORMAT_LEVEL_SUCCESSORS, FORMAT_LEVEL_TEMPLATES,
    FORMAT_LEVEL_TLS, FORMAT_LEVEL_TYPED_OPTIONS, FORMAT_LEVEL_VERSIONS, FORMAT_LEVEL_WALL_CLOCK, Format,
    decode, newer, read_body, write_version,
};
use crate::extensible::Extensible;
use crate::records::{
    BackupChange, ConnectedProxy, Launch, ProxyAddresses, Template, has_isolation_fields, needs_paged_saves,
};
use crate::state_error::StateError;
use bincode::{Decode, Encode};
use holdfast_types::files::FilesChange;
use holdfast_types::{
    AccessGrant, BackendState, BackendsDigest, DroneCondition, KeyConfig, Labels, LeaseConfig, Offer,
    TerminationKind, TerminationReason,
};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// When an entry was appended. The leader stamps each entry at that moment ([`crate::clock::ClusterClock`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct Stamp {
    /// Cluster time in milliseconds since the epoch.
    pub cluster_time_ms: u64,
    /// Acquisitions may choose only drones whose heartbeat was recorded in this term. Set after a long time without a leader:
    /// cluster time stood still, so older heartbeats look fresher than they are.
    pub own_term_only: bool,
}

/// Makes a request safe to repeat.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Idempotency {
    /// The caller's `Idempotency-Key`.
    pub key: String,
    /// Digest of method, path and body. Another request under the same key is refused.
    pub body_digest: [u8; 16],
}

/// What a proposer encodes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Proposal {
    pub command: Command,
    /// Set if the request carried an `Idempotency-Key`.
    pub idempotency: Option<Idempotency>,
}

/// The version byte of a proposal from [`FORMAT_LEVEL_EXTENSIBLE`] on.
const EXTENSIBLE_VERSION: u8 = 2;
/// The version for a [`Launch`] of [`FORMAT_LEVEL_TYPED_OPTIONS`], which older programs must refuse unread.
const TYPED_OPTIONS_VERSION: u8 = 3;

impl Format for Proposal {
    /// A command above `level` is written whole, in its own level's format, so that `apply` can refuse it.
    fn write(&self, level: u32, to: &mut Vec<u8>) {
        if level.max(self.command.level()) < FORMAT_LEVEL_EXTENSIBLE {
            released::write(self, to);
        } else {
            write_version(self.version(), self, to);
        }
    }

    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError> {
        match version {
            released::VERSION => released::read(body),
            EXTENSIBLE_VERSION | TYPED_OPTIONS_VERSION => match read_body::<Self>(body)? {
                (proposal, left) if proposal.version() == version => Ok((proposal, left)),
                _ => Err(newer(version)),
            },
            _ => Err(newer(version)),
        }
    }
}

impl Proposal {
    /// Its version byte from [`FORMAT_LEVEL_EXTENSIBLE`] on.
    fn version(&self) -> u8 {
        if self.command.launch_level() < FORMAT_LEVEL_TYPED_OPTIONS {
            EXTENSIBLE_VERSION
        } else {
            TYPED_OPTIONS_VERSION
        }
    }

    /// Decodes an entry while `level` is in force. Returns `None` for a layout, variant or field of a later level that some member
    /// may be unable to read: all replicas must then decide as that one does.
    pub(crate) fn decode_at(bytes: &[u8], level: u32) -> Result<Option<Self>, StateError> {
        match bytes.first() {
            Some(&EXTENSIBLE_VERSION) if level < FORMAT_LEVEL_EXTENSIBLE => return Ok(None),
            Some(&TYPED_OPTIONS_VERSION) if level < FORMAT_LEVEL_TYPED_OPTIONS => return Ok(None),
            _ => {}
        }
        match decode(bytes) {
            Err(StateError::Format(_)) => Ok(None),
            decoded => decoded.map(Some),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "commands are encoded at once, and never stored in bulk")]
pub enum Command {
    /// Forms the cluster. Until then all other commands are refused; a second one changes nothing.
    FormCluster(FormCluster),
    /// Acquires a key for a new backend, or finds the backend that holds it.
    Acquire(Box<Acquire>),
    /// Allows or prevents the renewal of a key, and its starts by the leader and by key URLs.
    SetAllowRenew {
        namespace: String,
        name: String,
        allow: bool,
    },
    /// Deletes an expired key.
    RevokeKey {
        namespace: String,
        name: String,
    },
    /// A drone has opened a session.
    RegisterDrone(RegisterDrone),
    /// Heartbeats of many drones.
    Heartbeats(Vec<HeartbeatItem>),
    /// Asks for the end of a backend.
    Terminate {
        backend_id: String,
        kind: TerminationKind,
        reason: TerminationReason,
    },
    /// Keeps new backends away from a drone, or no longer.
    Drain {
        cluster: String,
        drone: String,
        /// `false` also cancels the deadline.
        draining: bool,
        /// After this time the remaining backends are asked to end, in milliseconds of cluster time. `None` leaves an
        /// earlier deadline as it is.
        deadline_in_ms: Option<u64>,
    },
    /// Revokes the connection tokens that a user has for a backend.
    RevokeTokens {
        backend_id: String,
        user: String,
    },
    /// Frees expired keys and deletes old records.
    Sweep(Sweep),
    /// Advances cluster time and does nothing else.
    Tick,
    /// Commands of many drones in one entry. Each is applied as if it had an entry of its own, in this order. Acquisitions
    /// cannot be batched, since a token is the index of an entry.
    Batch(Vec<FromDrone>),
    /// Asks backends to end whose lifetime is over or whose drone must be empty by now, a bounded number of them. Apply
    /// decides which, by the cluster time of the entry.
    EnforceTimeLimits,
    /// The checksums of the voters differ at a log index, and no majority has the same. No key is acquired from this entry
    /// on until an operator decides. A second one for the same index adds the values that were missing.
    ChecksumSplit {
        index: u64,
        /// Member ids with their checksums; at most [`crate::limits::CHECKSUM_SPLIT_VALUES_MAX`].
        values: Vec<(u64, u64)>,
    },
    /// Ends a split: the operator has decided that this checksum is right.
    AcceptChecksum {
        index: u64,
        /// One of the recorded values.
        value: u64,
    },
    /// Raises the format level ([`crate::codec`]), if no one is a member who is not named here.
    RaiseFormatLevel {
        level: u32,
        /// Ids of those that have said that they know the level.
        members: Vec<u64>,
    },
    /// Proxies say that these backends are in use; at most [`crate::limits::KEEP_ALIVES_PER_ENTRY_MAX`].
    KeepAlives(Vec<String>),
    /// The proxies that a controller serves, in place of those that it has named before.
    Proxies {
        /// Member id of the controller.
        controller: u64,
        /// At most [`crate::limits::PROXIES_PER_CONTROLLER_MAX`].
        proxies: Vec<ConnectedProxy>,
    },
    /// A proxy obtains the certificate of its cluster's domain.
    Certificate {
        cluster: String,
        proxy: String,
        request: CertificateRequest,
    },
    /// Acquires a key for a program that renews it itself, without a drone.
    Lock(Lock),
    /// Renews such a key.
    RenewLock(LockToken),
    /// Frees such a key.
    Unlock(LockToken),
    /// An operator declares that the machine of a drone is dead (`apply/lost_drones.rs`). Frees up to
    /// [`crate::limits::LOST_BACKENDS_PER_ENTRY_MAX`] keys; the proposer repeats it while some are left.
    DeclareDroneLost {
        cluster: String,
        drone: String,
        /// The incarnation that is dead. A later one is left alone.
        incarnation: String,
    },
    /// Lets drones without an incarnation use the name of a lost drone again.
    UndoDroneLost {
        cluster: String,
        drone: String,
    },
    /// Makes an access token. The proposer draws the secret.
    CreateAccessToken {
        /// SHA-256 of the secret, hexadecimal.
        digest: String,
        name: String,
        grant: AccessGrant,
        /// In milliseconds of cluster time.
        expires_in_ms: Option<u64>,
        /// The only templates that it may use, if it is restricted.
        templates: Option<Vec<String>>,
    },
    RevokeAccessToken {
        name: String,
    },
    /// As [`Self::Lock`], and stores with the key which request acquired it (`apply/claims.rs`).
    Claim {
        lock: Lock,
        /// The same in all attempts of one request.
        claim: u128,
        /// Random for each attempt.
        attempt: u64,
    },
    /// Frees a key that was acquired for a program and never handed to it.
    Withdraw {
        namespace: String,
        name: String,
        what: Withdrawal,
    },
    /// Stores a template, or its next version.
    PutTemplate {
        name: String,
        template: Box<Template>,
    },
    DeleteTemplate {
        name: String,
    },
    /// As [`Self::Acquire`], with the current version of a template, or the one on trial.
    Start(Box<Start>),
    /// Has the leader start a key from this template whenever it is free; without a template, no longer.
    Keep {
        key: KeyConfig,
        template: Option<String>,
    },
    /// Revokes the key URLs and connection tokens that a user has for a key, or those of everyone.
    RevokeKeyTokens {
        namespace: String,
        name: String,
        user: Option<String>,
        /// Revokes only what the access token with this [`crate::records::issuer_id`] has issued, within a quota of its own.
        issuer: Option<String>,
        /// Proxies also close the connections that these tokens have opened.
        closes: bool,
    },
    /// Puts a new version of an existing template on [trial](crate::records::Trial), replacing any trial.
    TryTemplate {
        name: String,
        template: Box<Template>,
        key: Option<KeyConfig>,
        watch_ms: u64,
    },
    /// Ends the trial of this version, if it still lasts.
    EndTrial {
        name: String,
        version: u64,
        /// Release the version, provided that it has passed. Otherwise it is withdrawn.
        releases: bool,
    },
    /// Stores the version `to` again as a new one, provided that `from` is the current version.
    RollBack {
        name: String,
        from: u64,
        to: u64,
        /// Why `from` is broken, if it is.
        cause: Option<String>,
    },
    /// A drone's own checks have new results. Ignored if it has a newer session.
    DroneCondition {
        drone_id: i32,
        session: String,
        condition: DroneCondition,
    },
    /// The leader's wall clock, in milliseconds since 1970. No key depends on it ([`crate::wall_clock`]).
    WallClock {
        wall_ms: u64,
    },
    /// Changes the record of a key's files, or of their store.
    Files(Box<FilesCommand>),
    /// Changes a key's alarm, or rings those that are due.
    Alarm(AlarmCommand),
    /// Changes the join tokens or the machines.
    Machine(Box<MachineCommand>),
    /// Concerns the controllers' replicas of the built-in store for files.
    Copies(Box<ReplicasCommand>),
    /// Changes a key's variables or host names, or deletes the key.
    KeySettings(Box<KeySettingsCommand>),
    /// Raises the longest ttl of a key. It is never lowered, since keys may be held for that long.
    RaiseMaxTtl {
        max_ttl_ms: u64,
    },
    /// Renews locks of one client ([`crate::renewal`]). The outcome is a `Batch`, with an item for each step.
    RenewLocks {
        client: LockClient,
        steps: Vec<RenewStep>,
    },
    /// Records what has become of the backups to a target. `wall_ms` is the proposer's wall clock.
    Backup {
        target: String,
        wall_ms: u64,
        change: BackupChange,
    },
    /// Records the public addresses of a controller's machine, and that these proxies are connected to it.
    Addresses {
        controller: u64,
        own: BTreeSet<IpAddr>,
        /// At most [`crate::limits::PROXIES_PER_CONTROLLER_MAX`].
        proxies: BTreeSet<ProxyAddresses>,
    },
    /// Concerns the certificates that our proxies serve.
    Tls(Box<TlsCommand>),
    /// As [`Self::Claim`], and marks the key as [managed](crate::records::KeyRecord::is_managed).
    ClaimManaged {
        lock: Lock,
        claim: u128,
        attempt: u64,
    },
    /// Refuses all further renewals of a lock. It stays held until it is released or expires.
    StopLock(LockToken),
    /// Concerns the clusters that restores have made from this one.
    Successor(SuccessorCommand),
}

impl Command {
    /// The lowest format level at which the command may be proposed. For a command that can hold a variant or
    /// a field of a later level, this must inspect the content.
    pub fn level(&self) -> u32 {
        let own = match self {
            Self::FormCluster(form) => form.level(),
            Self::Acquire(acquire) => {
                acquire.level().max(acquire.spawn.as_ref().map_or(FORMAT_LEVEL_FIRST, Spawn::level))
            }
            Self::Start(start) => start.level().max(FORMAT_LEVEL_TEMPLATES),
            Self::RegisterDrone(RegisterDrone { condition, .. }) | Self::DroneCondition { condition, .. }
                if condition.mounts_code =>
            {
                FORMAT_LEVEL_CODE
            }
            Self::RegisterDrone(RegisterDrone { condition, .. }) | Self::DroneCondition { condition, .. }
                if has_isolation_fields(condition) =>
            {
                FORMAT_LEVEL_ISOLATION
            }
            Self::RegisterDrone(RegisterDrone { condition, .. }) | Self::DroneCondition { condition, .. }
                if needs_paged_saves(condition) =>
            {
                FORMAT_LEVEL_PAGED_SAVES
            }
            // The released layout has no variant for this combination.
            Self::RegisterDrone(drone) if drone.digest.is_some() && !drone.own_leases => {
                drone.level().max(FORMAT_LEVEL_EXTENSIBLE)
            }
            Self::RegisterDrone(drone) => drone.level(),
            Self::Batch(commands) => {
                commands.iter().map(FromDrone::level).max().unwrap_or(FORMAT_LEVEL_FIRST)
            }
            Self::SetAllowRenew { .. }
            | Self::RevokeKey { .. }
            | Self::Heartbeats(_)
            | Self::Terminate { .. }
            | Self::Drain { .. }
            | Self::RevokeTokens { .. }
            | Self::Sweep(_)
            | Self::Tick
            | Self::EnforceTimeLimits
            | Self::ChecksumSplit { .. }
            | Self::AcceptChecksum { .. }
            | Self::RaiseFormatLevel { .. }
            | Self::KeepAlives(_)
            | Self::Proxies { .. }
            | Self::Certificate { .. }
            | Self::Lock(_)
            | Self::RenewLock(_)
            | Self::Unlock(_)
            | Self::DeclareDroneLost { .. }
            | Self::UndoDroneLost { .. }
            | Self::CreateAccessToken { templates: None, .. }
            | Self::RevokeAccessToken { .. } => FORMAT_LEVEL_FIRST,
            Self::Claim { .. } | Self::Withdraw { .. } => FORMAT_LEVEL_CLAIMS,
            Self::ClaimManaged { .. } | Self::StopLock(_) => FORMAT_LEVEL_STOPPED_LOCKS,
            Self::Successor(_) => FORMAT_LEVEL_SUCCESSORS,
            Self::PutTemplate { template, .. } => template.level().max(FORMAT_LEVEL_TEMPLATES),
            Self::DeleteTemplate { .. }
            | Self::Keep { .. }
            | Self::RevokeKeyTokens { issuer: None, closes: false, .. }
            | Self::CreateAccessToken { templates: Some(_), .. } => FORMAT_LEVEL_TEMPLATES,
            Self::RevokeKeyTokens { .. } => FORMAT_LEVEL_SITES,
            Self::TryTemplate { template, .. } => template.level().max(FORMAT_LEVEL_VERSIONS),
            Self::EndTrial { .. } | Self::RollBack { .. } => FORMAT_LEVEL_VERSIONS,
            Self::Files(files) => match files.action {
                FilesAction::Move { .. } | FilesAction::Adopt { .. } => FORMAT_LEVEL_COPIES,
                FilesAction::Change { change: FilesChange::Unchanged { .. }, .. } => FORMAT_LEVEL_PAGED_SAVES,
                FilesAction::Checkpoint { .. } => FORMAT_LEVEL_CHECKPOINTS,
                FilesAction::Code { .. } => FORMAT_LEVEL_CODE,
                _ => FORMAT_LEVEL_FILES,
            },
            Self::Copies(_) => FORMAT_LEVEL_COPIES,
            Self::KeySettings(_) => FORMAT_LEVEL_KEY_SETTINGS,
            Self::Alarm(AlarmCommand::MarkRead { .. } | AlarmCommand::Settle { .. }) => {
                FORMAT_LEVEL_LASTING_ALARMS
            }
            Self::Alarm(_) => FORMAT_LEVEL_ALARMS,
            Self::Machine(command) => command.level(),
            Self::RaiseMaxTtl { .. } => FORMAT_LEVEL_RAISED_CEILING,
            Self::RenewLocks { .. } => FORMAT_LEVEL_LOCK_ROUNDS,
            Self::Backup { .. } => FORMAT_LEVEL_BACKUP_STATUS,
            Self::Addresses { .. } => FORMAT_LEVEL_ISOLATION,
            Self::Tls(_) => FORMAT_LEVEL_TLS,
            Self::WallClock { .. } => FORMAT_LEVEL_WALL_CLOCK,
            Self::DroneCondition { .. } => FORMAT_LEVEL_PLACEMENT,
        };
        own.max(self.launch_level())
    }

    fn launch_level(&self) -> u32 {
        match self {
            Self::Acquire(acquire) => {
                acquire.spawn.as_ref().map_or(FORMAT_LEVEL_FIRST, |it| it.launch.level())
            }
            Self::PutTemplate { template, .. } | Self::TryTemplate { template, .. } => {
                template.launch.level()
            }
            _ => FORMAT_LEVEL_FIRST,
        }
    }

    /// Whether it can acquire a key.
    pub fn acquires(&self) -> bool {
        self.acquired_key().is_some()
    }

    /// The key that it can acquire, for whatever holder.
    pub fn acquired_key(&self) -> Option<&KeyConfig> {
        match self {
            Self::Acquire(acquire) => Some(&acquire.key),
            Self::Start(start) => Some(&start.key),
            Self::Files(files) => match &files.action {
                FilesAction::Reserve { key } => Some(key),
                _ => None,
            },
            _ => self.lock().map(|lock| &lock.key),
        }
    }

    /// The key that it acquires for a program.
    pub fn lock(&self) -> Option<&Lock> {
        match self {
            Self::Lock(lock) | Self::Claim { lock, .. } | Self::ClaimManaged { lock, .. } => Some(lock),
            _ => None,
        }
    }

    /// The lock, the claim and the attempt of an acquisition that has a claim.
    pub fn claim(&self) -> Option<(&Lock, u128, u64)> {
        match self {
            Self::Claim { lock, claim, attempt } | Self::ClaimManaged { lock, claim, attempt } => {
                Some((lock, *claim, *attempt))
            }
            _ => None,
        }
    }
}

/// A command of a drone, as part of a [`Command::Batch`]. One that names a session or an incarnation is ignored if the drone
/// has a newer one.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum FromDrone {
    Renew(Renew),
    ReportStates(ReportStates),
    /// The drone has received actions. Without any: it has closed the socket of this session.
    AckActions {
        drone_id: i32,
        session: String,
        action_ids: Vec<String>,
    },
    /// What the drone sees of the connections to its backends.
    Activity {
        drone_id: i32,
        incarnation: String,
        /// Grows within the incarnation. Of two notices about one backend the later one counts.
        activity_id: i64,
        items: Vec<ActivityReport>,
    },
    /// The drone is shutting down and takes no new backends.
    Stopping {
        drone_id: i32,
        session: String,
    },
    Listed(Listed),
    /// As [`Self::Renew`], and the keys that are renewed join the drone's rounds of their ttls.
    RenewAndJoin(Renew),
    RenewRound {
        drone_id: i32,
        round: RenewRound,
    },
}

impl FromDrone {
    fn level(&self) -> u32 {
        match self {
            Self::Renew(_)
            | Self::ReportStates(_)
            | Self::AckActions { .. }
            | Self::Activity { .. }
            | Self::Stopping { .. }
            | Self::Listed(_) => FORMAT_LEVEL_FIRST,
            Self::RenewAndJoin(_) | Self::RenewRound { .. } => FORMAT_LEVEL_ROUNDS,
        }
    }

    /// The command's share of [`crate::limits::BATCH_ITEMS_MAX`]: its keys, reports or ids, plus one.
    pub fn items(&self) -> usize {
        1 + match self {
            Self::Renew(renew) | Self::RenewAndJoin(renew) => renew.keys.len(),
            Self::RenewRound { round, .. } => round.leave.len(),
            Self::ReportStates(report) => report.reports.len(),
            Self::AckActions { action_ids, .. } => action_ids.len(),
            Self::Activity { items, .. } => items.len(),
            Self::Stopping { .. } => 0,
            Self::Listed(listed) => listed.items(),
        }
    }
}

/// See [`Command::Certificate`]. The outcome is whether it was accepted.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum CertificateRequest {
    /// Requests the right to obtain the certificate. A retry with the same random id gets the same response.
    Lease { id: String },
    /// Sets the TXT record that the certificate authority looks for.
    SetTxtRecord { txt_value: String },
    /// Gives the right back.
    Release,
}

/// The proposer draws the random values.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FormCluster {
    pub cluster_id: String,
    /// Key that encrypts the connection tokens.
    pub token_secret: [u8; 32],
    pub lease: LeaseConfig,
    /// How long terminated backends are kept, in milliseconds of cluster time.
    pub terminated_keep_ms: u64,
    /// How many changes of holders are kept for those who watch keys.
    pub key_events_kept: u32,
    /// The highest that all founding members know.
    pub format_level: u32,
    /// SHA-256 of the secret of the first access token, hexadecimal. `None` if the operator gave none.
    pub admin_digest: Option<String>,
    /// The longest ttl of any key, if that is above the lease's expiry.
    pub max_ttl_ms: Option<u64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Acquire {
    pub key: KeyConfig,
    /// The proposer generated the key's name for this request, so a retry would start another backend.
    pub is_generated: bool,
    /// What to start if the key is free. `None` only finds a holder.
    pub spawn: Option<Spawn>,
    /// The ttl of a new backend's key, capped at the ceiling. `None` gives it the cluster's timeline.
    pub ttl_ms: Option<u64>,
    /// The caller may use only the key's namespace, so the backend shares its subdomain with no other.
    pub is_confined: bool,
}

/// See [`Command::Start`]. The proposer draws the random values, which are those of a [`Spawn`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    pub key: KeyConfig,
    pub template: String,
    pub by: Starter,
    pub backend_id: String,
    pub secret_token: String,
    pub candidates: Vec<i32>,
    pub memory_bytes: u64,
    /// The version on trial that the candidates were chosen for. The key gets it if it still may, and otherwise the current one.
    pub trial_version: Option<u64>,
}

/// On whose behalf a template is started.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Starter {
    Connect {
        /// See [`Acquire::is_generated`].
        is_generated: bool,
    },
    /// The leader, for a kept key.
    Leader,
    /// A request to a key URL. Apply checks its token again, so that nothing is started after a revocation.
    Url {
        user: Option<String>,
        /// The row of `access_tokens` that issued it.
        issuer: Option<String>,
        issued_index: u64,
        expires_at_ms: u64,
    },
}

/// The backend to start. The proposer draws the random values.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Spawn {
    pub backend_id: String,
    /// The caller chose the id. It stays reserved for a while after the backend has ended.
    pub id_supplied: bool,
    pub cluster: String,
    pub pool: String,
    /// Only drones with these labels.
    pub labels: Labels,
    /// Ids of drones; of the eligible ones with the best rank, the one with the fewest backends is chosen.
    /// At most [`crate::limits::CANDIDATES_MAX`].
    pub candidates: Vec<i32>,
    pub launch: Launch,
    /// Counted from the acquisition, in cluster time.
    pub lifetime_limit_seconds: Option<u32>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
    /// One token for all connections, instead of one for each.
    pub static_token: Option<String>,
    /// Shows the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// See [`crate::records::Workload::Program`]; at most [`crate::limits::PROGRAM_BYTES_MAX`].
    pub program: String,
    /// Its declared memory limit; 0 without one.
    pub memory_bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Lock {
    pub key: KeyConfig,
    /// What the program calls itself.
    pub holder: String,
    /// Expiry after the acquisition and each renewal, in cluster time; by default the cluster's, and at most its ceiling.
    pub expiry_ms: Option<u64>,
}

/// What a [`Command::Withdraw`] takes back.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Withdrawal {
    /// The controller that served this attempt never responded with the token.
    Attempt {
        attempt: u64,
        /// The attempt's `Idempotency-Key`, whose record goes with the key.
        recorded_as: Option<String>,
    },
    /// The client has given up all attempts of this claim.
    Claim(u128),
}

/// A key that a program holds.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct LockToken {
    pub namespace: String,
    pub name: String,
    pub token: u64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RegisterDrone {
    pub cluster: String,
    /// Unique in the cluster.
    pub name: String,
    pub pool: String,
    /// One run of the drone's process. A Plane drone gives none, so the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    /// IP address of the drone; empty if unknown.
    pub address: String,
    /// Random.
    pub session: String,
    /// Member id of the controller that serves the session.
    pub controller: u64,
    /// Take the name even from a recently heard incarnation, because the proposer found its session dead.
    pub take_over: bool,
    pub offer: Offer,
    pub version: String,
    pub git_hash: String,
    /// The drone takes keys with timelines of their own.
    pub own_leases: bool,
    /// The session needs no list if the drone's record has this digest ([`crate::listing`]). Set it only with `own_leases`.
    pub digest: Option<BackendsDigest>,
    pub condition: DroneCondition,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatItem {
    pub drone_id: i32,
    /// Ignored if the drone has a newer one.
    pub session: String,
    /// The drone's clock, in milliseconds.
    pub local_time_ms: i64,
    /// How much faster the drone's clock runs than its controller's, once measured. For display only.
    pub clock_error_ppm: Option<i32>,
}

/// States of backends, in the order in which the drone reported them.
///
/// A drone repeats on its next session what was not acknowledged. So reports of an older session can be ignored; they may
/// come from an earlier process, which does not know what its successor was sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ReportStates {
    pub drone_id: i32,
    pub session: String,
    pub reports: Vec<StateReport>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct StateReport {
    pub backend_id: String,
    pub state: BackendState,
    /// `None` from a Plane drone.
    pub token: Option<u64>,
}

/// Part of what follows from a drone's complete list of backends ([`crate::listing`]).
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Listed {
    pub drone_id: i32,
    pub session: String,
    /// Backends that the drone did not list, with their tokens.
    pub absent: Vec<(String, u64)>,
    /// Listed backends whose end was asked for, or that are leaving. The drone is asked again.
    pub ending: Vec<String>,
    /// Listed backends whose spawn was not acknowledged. It has arrived.
    pub received: Vec<String>,
    /// No part follows: the list takes effect.
    pub last: bool,
}

impl Listed {
    /// How many backends it names.
    pub fn items(&self) -> usize {
        self.absent.len() + self.ending.len() + self.received.len()
    }
}

/// What a drone sees of the connections to one backend.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActivityReport {
    pub backend_id: String,
    /// `None` if the drone does not know it.
    pub token: Option<u64>,
    /// For how long the backend has had no connection, in milliseconds; `None` if it has some.
    pub idle_ms: Option<u64>,
}

/// The proposer names the keys that it saw in the expiry index; apply checks them again. It finds those in pages and rounds by itself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Sweep {
    /// Keys that looked expired; at most [`crate::limits::SWEEP_KEYS_MAX`].
    pub keys: Vec<SweepKey>,
    /// Also delete old terminated backends, idempotency records, supplied ids and silent drones, of each kind up to
    /// [`crate::limits::SWEEP_RECORDS_MAX`].
    pub records: bool,
}

/// An entry of the expiry index.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct SweepKey {
    /// The expiry under which the index has the key. Renewals do not update it.
    pub indexed_at_ms: u64,
    pub namespace: String,
    pub name: String,
    pub token: u64,
}
