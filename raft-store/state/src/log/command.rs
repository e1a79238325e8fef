//! The commands of the state machine, which are the payload of log entries.
//!
//! The order of variants and fields is the log's format. [`holdfast_tables::codec`] says how to change it.

use crate::alarms::AlarmCommand;
use crate::backends::Spawn;
use crate::certificates::TlsCommand;
use crate::cluster::{FormCluster, SuccessorCommand};
use crate::drones::{FromDrone, HeartbeatItem, RegisterDrone};
use crate::entry::{Extensible, Idempotency};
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
    AccessGrant, AccessRole, DroneCondition, DroneId, KeyConfig, TerminationKind, TerminationReason,
};
use std::collections::BTreeSet;
use std::net::IpAddr;

/// The payload of a log entry, as its proposer encodes it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Proposal {
    pub command: Command,
    pub idempotency: Option<Idempotency>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "commands are encoded at once, and never stored in bulk")]
pub enum Command {
    /// Forms the cluster. All other commands are refused until then, and a repeat changes nothing.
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
    RegisterDrone(RegisterDrone),
    Heartbeats(Vec<HeartbeatItem>),
    Terminate {
        backend_id: String,
        kind: TerminationKind,
        reason: TerminationReason,
    },
    /// Drains a drone, so that it gets no new backends, or ends the drain.
    Drain {
        cluster: String,
        drone: String,
        /// `false` also cancels the deadline.
        draining: bool,
        /// Milliseconds of cluster time until its backends are terminated. `None` keeps any deadline.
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
    /// Applies many drones' commands in order, each as if it were its own entry. Acquisitions cannot be
    /// batched, since a fencing token is the index of an entry.
    Batch(Vec<FromDrone>),
    /// Terminates a bounded batch of backends that are past their lifetime limit or drain deadline.
    EnforceTimeLimits,
    /// Records that the voters' checksums differ at `index` with no majority. No key is acquired until an
    /// operator decides. A repeat for the same index adds the missing checksums.
    ChecksumSplit {
        index: u64,
        /// Member ids with their checksums; at most [`holdfast_tables::CHECKSUM_SPLIT_VALUES_MAX`].
        values: Vec<(u64, u64)>,
    },
    /// Ends a checksum split: the operator has decided that `value` is the right checksum.
    AcceptChecksum {
        index: u64,
        value: u64,
    },
    /// Raises the format level ([`holdfast_tables::codec`]), if every current member is in `members`.
    RaiseFormatLevel {
        level: u32,
        /// The ids of the members that have confirmed support for the level.
        members: Vec<u64>,
    },
    /// Marks backends as in use, on proxies' behalf. At most [`crate::proxies::KEEP_ALIVES_PER_ENTRY_MAX`].
    KeepAlives(Vec<String>),
    /// Replaces the list of proxies that are connected to a controller.
    Proxies {
        controller: u64,
        /// The connected proxies, at most [`crate::proxies::PROXIES_PER_CONTROLLER_MAX`].
        proxies: Vec<ConnectedProxy>,
    },
    /// Applies a proxy's step in obtaining the certificate of its cluster's domain.
    Certificate {
        cluster: String,
        proxy: String,
        request: CertificateRequest,
    },
    /// Acquires a key for a program that renews it itself, without a drone.
    Lock(Lock),
    RenewLock(LockToken),
    Unlock(LockToken),
    /// Declares a drone's machine dead (`drones/lost.rs`), and frees up to
    /// [`crate::drones::LOST_BACKENDS_PER_ENTRY_MAX`] of its keys. The proposer repeats it until none remain.
    DeclareDroneLost {
        cluster: String,
        drone: String,
        /// The dead incarnation. A later incarnation is not affected.
        incarnation: String,
    },
    /// Lets drones that run Plane's software register again under the name of a drone that was declared lost.
    /// They have no incarnation id that would tell a new process from the lost one.
    UndoDroneLost {
        cluster: String,
        drone: String,
    },
    /// Creates an access token. The proposer generates the secret.
    CreateAccessToken {
        /// SHA-256 of the secret, hexadecimal.
        digest: String,
        name: String,
        grant: AccessGrant,
        /// The token's lifetime, in cluster time.
        expires_in_ms: Option<u64>,
        /// If set, the token may start backends only from these templates.
        templates: Option<Vec<String>>,
    },
    RevokeAccessToken {
        name: String,
    },
    /// Like [`Lock`], but records the request's id, so that a retry is safe ([`holdfast_keys::claim_lock`]).
    Claim {
        lock: Lock,
        /// The request's id, which is the same in all of its attempts.
        claim: u128,
        /// A random id of this attempt.
        attempt: u64,
    },
    /// Frees a key that was acquired for a program that never received the grant.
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
    /// Like [`Acquire`], but starts the backend from a template's current version or its version on trial.
    Start(Box<Start>),
    /// Makes the leader start `key` from `template` whenever the key is free. `None` removes that rule.
    Keep {
        key: KeyConfig,
        template: Option<String>,
    },
    /// Revokes a user's key URLs and connection tokens for a key, or with no `user` those of all users.
    RevokeKeyTokens {
        namespace: String,
        name: String,
        user: Option<String>,
        /// If set, revokes only the tokens issued by the access token with this [`crate::access::issuer_id`],
        /// and counts against that access token's limit on revocations.
        issuer: Option<String>,
        /// Proxies also close the connections that these tokens have opened.
        closes: bool,
    },
    /// Starts a canary [trial](crate::templates::Trial), in which one backend at a time tests a new version
    /// of an existing template. Replaces any trial in progress.
    TryTemplate {
        name: String,
        template: Box<Template>,
        key: Option<KeyConfig>,
        watch_ms: u64,
    },
    /// Ends the trial of `version`, if it is still running.
    EndTrial {
        name: String,
        version: u64,
        /// If true, the version becomes current, provided that it has passed its test: otherwise nothing
        /// changes. If false, the version is withdrawn.
        releases: bool,
    },
    /// Stores a copy of version `to` as a new version, provided that `from` is still the current version.
    RollBack {
        name: String,
        from: u64,
        to: u64,
        /// Why version `from` is broken, if that is the reason for the rollback.
        cause: Option<String>,
    },
    /// Records the results of a drone's self-checks. Ignored if the drone has a newer session.
    DroneCondition {
        drone_id: DroneId,
        session: String,
        condition: DroneCondition,
    },
    /// Records the leader's clock in Unix milliseconds, which no lease depends on.
    WallClock {
        wall_ms: u64,
    },
    /// Changes the record of a key's files, or of their store.
    Files(Box<FilesCommand>),
    /// Changes a key's alarm, or rings the due alarms.
    Alarm(AlarmCommand),
    Machine(Box<MachineCommand>),
    /// Changes the record of the built-in store's replicas, or applies a files command whose save they hold.
    Copies(Box<ReplicasCommand>),
    /// Changes a key's variables or host names, or deletes the key.
    KeySettings(Box<KeySettingsCommand>),
    /// Raises the maximum ttl. It is never lowered, since keys may be held for that long.
    RaiseMaxTtl {
        max_ttl_ms: u64,
    },
    /// Renews a client's locks as a [`crate::log::RenewalPlan`] planned. Returns one outcome per step.
    RenewLocks {
        client: LockClient,
        steps: Vec<RenewStep>,
    },
    /// Records the progress of backups to `target`. `wall_ms` is the proposer's wall clock.
    Backup {
        target: String,
        wall_ms: u64,
        change: BackupChange,
    },
    /// Records the public addresses of a controller's machine and of the proxies that are connected to it.
    Addresses {
        controller: u64,
        own: BTreeSet<IpAddr>,
        /// The addresses of at most [`crate::proxies::PROXIES_PER_CONTROLLER_MAX`] proxies.
        proxies: BTreeSet<ProxyAddresses>,
    },
    /// Changes the proxies' TLS certificates or their orders.
    Tls(Box<TlsCommand>),
    /// Acquires a lock like [`Self::Claim`], and marks it as one that an operator should not release.
    ClaimManaged {
        lock: Lock,
        claim: u128,
        attempt: u64,
    },
    /// Refuses all further renewals of a lock. It stays held until it is released or expires.
    StopLock(LockToken),
    /// Changes the record of the clusters that were restored from this cluster's backups.
    Successor(SuccessorCommand),
    /// Like [`Self::RollBack`], but a key with files that has served on a version after `to` stays on it.
    RollBackSparingKeys {
        name: String,
        from: u64,
        to: u64,
        cause: Option<String>,
    },
    /// Lets a key that is pinned to another version try the current version of `template`.
    UnpinKey {
        template: String,
        key: KeyConfig,
    },
    /// Releases a lock like [`Self::Unlock`], and records that the holder has missed a deadline.
    GiveBackLock(LockToken),
}

impl Command {
    /// Returns the lowest format level at which the command may be proposed. This must inspect the content of
    /// any command that can hold a variant or field of a later level.
    pub fn level(&self) -> u32 {
        let own = match self {
            Self::FormCluster(form) => form.level(),
            Self::Acquire(acquire) => {
                acquire.level().max(acquire.spawn.as_ref().map_or(FORMAT_LEVEL_FIRST, Spawn::level))
            }
            Self::Start(start) => start.level().max(FORMAT_LEVEL_TEMPLATES),
            Self::RegisterDrone(RegisterDrone { condition, .. }) | Self::DroneCondition { condition, .. }
                if let Some(level) = condition_level(condition) =>
            {
                level
            }
            // Require level 3 for a drone that sends a `digest` of its backends but does not support per-key
            // ttls (`own_leases`), because older layouts cannot encode that combination.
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

    pub fn acquires(&self) -> bool {
        self.acquired_key().is_some()
    }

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

    pub fn lock(&self) -> Option<&Lock> {
        match self {
            Self::Lock(lock) | Self::Claim { lock, .. } | Self::ClaimManaged { lock, .. } => Some(lock),
            _ => None,
        }
    }

    /// Returns the lock request, its id and this attempt's id, if the command is a `Claim` or `ClaimManaged`.
    pub fn claim(&self) -> Option<(&Lock, u128, u64)> {
        match self {
            Self::Claim { lock, claim, attempt } | Self::ClaimManaged { lock, claim, attempt } => {
                Some((lock, *claim, *attempt))
            }
            _ => None,
        }
    }
}

/// Returns the format level that the fields set in `condition` require, or `None` if it sets no newer field.
fn condition_level(condition: &DroneCondition) -> Option<u32> {
    if condition.mounts_code {
        return Some(FORMAT_LEVEL_CODE);
    }
    if condition.isolates_backends || !condition.public_addresses.is_empty() {
        return Some(FORMAT_LEVEL_ISOLATION);
    }
    let files = condition.files.as_ref()?;
    (**files != files.without_level_4_fields()).then_some(FORMAT_LEVEL_PAGED_SAVES)
}

/// A sweep of expired keys and old records. Keys that are renewed in rounds expire without being listed here.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Sweep {
    /// Keys that looked expired, which are checked again. At most [`holdfast_keys::SWEEP_KEYS_MAX`].
    pub keys: Vec<SweepKey>,
    /// Whether to delete old records too, up to [`crate::entry::SWEEP_RECORDS_MAX`] of each kind.
    pub records: bool,
}
