//! What can be asked of the state machine: the payload of a log entry.
//!
//! The order of variants and fields is the format of the log: [`holdfast_tables::codec`] says how to change it.

use crate::alarms::AlarmCommand;
use crate::backends::{Spawn, has_isolation_fields, needs_paged_saves};
use crate::certificates::TlsCommand;
use crate::cluster::{FormCluster, SuccessorCommand};
use crate::drones::{FromDrone, HeartbeatItem, RegisterDrone};
use crate::entry::Extensible;
use crate::entry::Idempotency;
use crate::files::{BackupChange, CheckpointAction, FilesAction, FilesCommand, ReplicasCommand};
use crate::key_settings::KeySettingsCommand;
use crate::machines::MachineCommand;
use crate::proxies::{CertificateRequest, ConnectedProxy, ProxyAddresses};
use crate::starts::{Acquire, Start};
use crate::templates::Template;
use bincode::{Decode, Encode};
use holdfast_keys::{Lock, LockClient, LockToken, RenewStep, SweepKey, Withdrawal};
use holdfast_tables::codec::{
    FORMAT_LEVEL_FIRST, FORMAT_LEVEL_LOCK_ENDS, FORMAT_LEVEL_LOCK_ROLE, FORMAT_LEVEL_OWNED_FILES,
    FORMAT_LEVEL_YIELDS,
};
use holdfast_tables::old_levels::{
    FORMAT_LEVEL_ALARMS, FORMAT_LEVEL_BACKUP_STATUS, FORMAT_LEVEL_CHECKPOINTS, FORMAT_LEVEL_CLAIMS,
    FORMAT_LEVEL_CODE, FORMAT_LEVEL_COPIES, FORMAT_LEVEL_EXTENSIBLE, FORMAT_LEVEL_FILES,
    FORMAT_LEVEL_ISOLATION, FORMAT_LEVEL_KEY_SETTINGS, FORMAT_LEVEL_KEY_VERSIONS,
    FORMAT_LEVEL_LASTING_ALARMS, FORMAT_LEVEL_LOCK_ROUNDS, FORMAT_LEVEL_PAGED_SAVES, FORMAT_LEVEL_PLACEMENT,
    FORMAT_LEVEL_RAISED_CEILING, FORMAT_LEVEL_SITES, FORMAT_LEVEL_STOPPED_LOCKS, FORMAT_LEVEL_SUCCESSORS,
    FORMAT_LEVEL_TEMPLATES, FORMAT_LEVEL_VERSIONS, FORMAT_LEVEL_WALL_CLOCK,
};
use holdfast_types::files::FilesChange;
use holdfast_types::{
    AccessGrant, AccessRole, DroneCondition, KeyConfig, TerminationKind, TerminationReason,
};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// What a proposer encodes.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Proposal {
    pub command: Command,
    /// Set if the request carried an `Idempotency-Key`.
    pub idempotency: Option<Idempotency>,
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
        /// Member ids with their checksums; at most [`holdfast_tables::CHECKSUM_SPLIT_VALUES_MAX`].
        values: Vec<(u64, u64)>,
    },
    /// Ends a split: the operator has decided that this checksum is right.
    AcceptChecksum {
        index: u64,
        /// One of the recorded values.
        value: u64,
    },
    /// Raises the format level ([`holdfast_tables::codec`]), if no one is a member who is not named here.
    RaiseFormatLevel {
        level: u32,
        /// Ids of the members that know the level.
        members: Vec<u64>,
    },
    /// Proxies say that these backends are in use; at most [`crate::proxies::KEEP_ALIVES_PER_ENTRY_MAX`].
    KeepAlives(Vec<String>),
    /// The proxies that a controller serves, in place of those that it has named before.
    Proxies {
        /// Member id of the controller.
        controller: u64,
        /// At most [`crate::proxies::PROXIES_PER_CONTROLLER_MAX`].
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
    /// An operator declares that the machine of a drone is dead (`drones/lost.rs`). Frees up to
    /// [`crate::drones::LOST_BACKENDS_PER_ENTRY_MAX`] keys; the proposer repeats it while some are left.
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
    /// As [`Lock`], and stores with the key which request acquired it ([`holdfast_keys::claim_lock`]).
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
    /// As [`Acquire`], with the current version of a template, or the one on trial.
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
        /// Revokes only what the access token with this [`crate::access::issuer_id`] has issued, within a quota of its own.
        issuer: Option<String>,
        /// Proxies also close the connections that these tokens have opened.
        closes: bool,
    },
    /// Puts a new version of an existing template on [trial](crate::templates::Trial), replacing any trial.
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
    /// The leader's wall clock, in milliseconds since 1970. No key depends on it ([`holdfast_tables::WallClockRecord`]).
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
    /// Renews locks of one client ([`crate::log::RenewalPlan`]). The outcome is a `Batch`, with an item for each step.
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
        /// At most [`crate::proxies::PROXIES_PER_CONTROLLER_MAX`].
        proxies: BTreeSet<ProxyAddresses>,
    },
    /// Concerns the certificates that our proxies serve.
    Tls(Box<TlsCommand>),
    /// As [`holdfast_keys::Claim`], and marks the key as [managed](holdfast_keys::KeyRecord::is_managed).
    ClaimManaged {
        lock: Lock,
        claim: u128,
        attempt: u64,
    },
    /// Refuses all further renewals of a lock. It stays held until it is released or expires.
    StopLock(LockToken),
    /// Concerns the clusters that restores have made from this one.
    Successor(SuccessorCommand),
    /// As [`Self::RollBack`], but keys with files that have served with a later version than `to` keep theirs.
    RollBackSparingKeys {
        name: String,
        from: u64,
        to: u64,
        cause: Option<String>,
    },
    /// Lets a key that is pinned to another version try the current one of this template.
    UnpinKey {
        template: String,
        key: KeyConfig,
    },
    /// As [`Self::Unlock`], and records that the holder has missed a deadline.
    GiveBackLock(LockToken),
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
            Self::CreateAccessToken { grant, .. } if grant.role == AccessRole::Lock => FORMAT_LEVEL_LOCK_ROLE,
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
            Self::GiveBackLock(_) => FORMAT_LEVEL_LOCK_ENDS,
            Self::Successor(SuccessorCommand::YieldTo { .. }) => FORMAT_LEVEL_YIELDS,
            Self::Successor(_) => FORMAT_LEVEL_SUCCESSORS,
            Self::RollBackSparingKeys { .. } | Self::UnpinKey { .. } => FORMAT_LEVEL_KEY_VERSIONS,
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
                FilesAction::Checkpoint { action: CheckpointAction::GiveTo(_), .. } => {
                    FORMAT_LEVEL_OWNED_FILES
                }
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
            Self::Tls(command) => command.level(),
            Self::WallClock { .. } => FORMAT_LEVEL_WALL_CLOCK,
            Self::DroneCondition { .. } => FORMAT_LEVEL_PLACEMENT,
        };
        own.max(self.launch_level())
    }

    pub(super) fn launch_level(&self) -> u32 {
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

/// The proposer names the keys that it saw in the expiry index; apply checks them again. It finds those in pages and rounds by itself.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Sweep {
    /// Keys that looked expired; at most [`holdfast_keys::SWEEP_KEYS_MAX`].
    pub keys: Vec<SweepKey>,
    /// Also delete old terminated backends, idempotency records, supplied ids and silent drones, of each kind up to
    /// [`crate::entry::SWEEP_RECORDS_MAX`].
    pub records: bool,
}
