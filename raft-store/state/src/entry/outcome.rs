//! What applying an entry answers.

use bincode::{Decode, Encode};
use holdfast_keys::{Grant, KeyRefusal, RenewOutcome};
use holdfast_types::files::{FilesRecord, SaveId, Verdict};
use holdfast_types::{BackendState, KeyConfig, LeaseConfig, TerminationKind};

/// The answer to one command. Idempotency records keep it, so its bytes are a format too.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    /// Applied; there is nothing to say.
    Done,
    /// Whether this entry formed the cluster.
    Formed(bool),
    /// The key was free and is now held.
    Acquired(Holder),
    /// The key is held under the same tag.
    Found(Holder),
    /// The key is held under the same tag, but its backend is ending or may be gone: retry after its release.
    Leaving(Holder),
    /// Nothing changed.
    Refused(Refusal),
    /// One for each renewal, in order.
    Renewed(Vec<RenewOutcome>),
    Registered {
        drone_id: i32,
    },
    /// Whether anything changed.
    Updated(bool),
    /// One for each report, in order; none if the drone has a newer session.
    Reported(Vec<ReportOutcome>),
    /// Backends that will be ended as idle unless they are used, and after how many milliseconds.
    Idle(Vec<(String, u64)>),
    /// One for each command of a batch, in order.
    Batch(Vec<Outcome>),
    /// The answer to [`crate::log::Command::Drain`] and [`crate::log::Command::DeclareDroneLost`].
    Drained {
        /// Whether anything changed.
        updated: bool,
        /// Backends of the drone that have not terminated.
        remaining: u64,
    },
    /// A program holds the key under this lease, which counts from the request.
    Locked {
        token: u64,
        lease: LeaseConfig,
    },
    /// [`Self::Acquired`] or [`Self::Found`], of a key with a ttl of its own.
    HeldFor {
        holder: Holder,
        /// Whether the key was free.
        is_new: bool,
        ttl_ms: u64,
    },
    /// A template was written.
    Stored {
        version: u64,
        kept_keys: u64,
    },
    /// What became of a change of a key's files, and their record after it.
    Files(Verdict, Box<FilesRecord>),
}

impl Outcome {
    /// A backend holds the key, with this ttl of its own or the cluster's timeline.
    pub fn held(holder: Holder, is_new: bool, own_ttl_ms: Option<u64>) -> Self {
        match own_ttl_ms {
            Some(ttl_ms) => Self::HeldFor { holder, is_new, ttl_ms },
            None if is_new => Self::Acquired(holder),
            None => Self::Found(holder),
        }
    }
}

/// The backend that holds a key.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Holder {
    pub key: KeyConfig,
    pub backend_id: String,
    pub cluster: String,
    /// The drone's name.
    pub drone: String,
    pub token: u64,
    pub state: BackendState,
    /// The hardest end that was asked for.
    pub termination_asked: Option<TerminationKind>,
    /// See [`crate::backends::BackendRecord::is_waited_for`].
    pub is_waited_for: bool,
    /// One token for all connections, instead of one for each.
    pub static_token: Option<String>,
    /// Shows the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
}

/// Why nothing was done.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    #[error("the cluster is not formed yet")]
    NotFormed,
    #[error("the key is held with another tag ({held:?})")]
    TagMismatch {
        /// The holder's tag.
        held: String,
    },
    #[error("the key is free and the request has no spawn_config")]
    NoSpawnConfig,
    #[error("no drone of that cluster and pool can accept a backend now")]
    NoDrone,
    #[error("backend id {0:?} was used before")]
    BackendIdUsed(String),
    #[error("the key is not held")]
    NoSuchKey,
    #[error("the key is held until its expiry; only an expired key can be revoked")]
    NotExpired,
    #[error("there is no backend {0:?}")]
    NoSuchBackend(String),
    #[error("there is no drone {0:?}")]
    NoSuchDrone(String),
    /// Another incarnation has the drone's name and was heard of lately.
    #[error("another live drone has that name")]
    NameTaken,
    #[error("this Idempotency-Key was used for another request")]
    IdempotencyMismatch,
    /// A bound of `limits` is reached.
    #[error("{0} has reached its limit")]
    Full(String),
    /// The lease durations break the rule of the timeline.
    #[error("{0}")]
    Lease(String),
    /// Backends that the cluster of the backup started may still be running.
    #[error(
        "this cluster was restored from a backup; keys can be acquired in {} s, when every backend of the old cluster has \
         terminated", .wait_ms.div_ceil(1000)
    )]
    Restored {
        /// How long until keys can be acquired, in milliseconds.
        wait_ms: u64,
    },
    /// The states of the replicas differ, and it is not known which is right.
    #[error(
        "the controllers' checksums differ at log index {index} and no majority agrees, so no key can be acquired until an \
         operator decides: see \"holdfast cluster status\", then run \"holdfast cluster accept-checksum\""
    )]
    ChecksumsDiffer { index: u64 },
    /// [`crate::log::Command::AcceptChecksum`] names no value that can be accepted.
    #[error("{0}")]
    Checksum(String),
    /// The format level can't become what was asked for.
    #[error("{0}")]
    FormatLevel(String),
    /// The command belongs to a later format level.
    #[error("the cluster's format level does not support this yet: see \"holdfast cluster format-level\"")]
    LevelTooLow,
    /// A connect finds a program, or a program finds any holder, itself included.
    #[error("the key is held by {holder:?}")]
    Held {
        /// The backend's id, or what the program calls itself.
        holder: String,
    },
    #[error("this token does not hold the key, or no longer does: stop any work that relies on it")]
    NotHolder,
    #[error("renewal of this key is prevented; it stays held until its deadline")]
    RenewalPrevented,
    /// The incarnation, or each drone of that name that gives none, was declared lost.
    #[error(
        "this drone was declared lost: restart it (for a Plane drone: \"holdfast drones lost NAME --undo\")"
    )]
    DeclaredLost,
    /// Another incarnation than the one that was to be declared lost has the name.
    #[error("drone {0:?} was restarted, so it is not lost: see \"holdfast drones list\"")]
    DroneRestarted(String),
    #[error("name is already used by another access token, {0:?}; revoke it first, or choose another name")]
    AccessTokenExists(String),
    #[error("there is no access token {0:?}")]
    NoSuchAccessToken(String),
    /// Without it no one could make another.
    #[error("this would leave no admin token that never expires; create one first")]
    LastAdmin,
    /// The last backends of the key have all failed to start.
    #[error(
        "the last {failed_starts} backends of this key failed to start ({cause}); the next one can be \
         started in {} s", .wait_ms.div_ceil(1000)
    )]
    BacksOff {
        /// How long until the next one can be started, in milliseconds.
        wait_ms: u64,
        failed_starts: u32,
        /// Of the last one, for people.
        cause: String,
    },
    #[error("spawn_config.subdomain {0:?} belongs to another namespace; choose another subdomain")]
    SubdomainTaken(String),
    #[error("there is no template {0:?}")]
    NoSuchTemplate(String),
    #[error("the template is named by {0} kept keys; unkeep them first")]
    TemplateInUse(u64),
    #[error("the key is held by a backend that was not started from this template")]
    OtherTemplate,
    #[error("the key is kept, and can be started only from its own template and with its own tag")]
    Kept,
    #[error("the key is not kept")]
    NotKept,
    #[error("starts of this key are suspended until allow-renewal")]
    Suspended,
    #[error("the key URL has expired")]
    UrlExpired,
    #[error("the key URL was revoked")]
    UrlRevoked,
    #[error("the template has no version {0}; it keeps its last ten")]
    NoSuchVersion(u64),
    #[error("the template was changed meanwhile, and is at version {0}")]
    VersionChanged(u64),
    #[error("the key's files are unavailable: {cause}")]
    FilesUnavailable {
        cause: String,
        /// The wait is expected to end by itself within the key's ttl, or the time of a save.
        is_brief: bool,
    },
    #[error("only a backend that was started from a template can have an alarm")]
    NoTemplateForAlarm,
    #[error("the key has an alarm of another template; see \"holdfast keys wake --cancel\"")]
    AlarmOfOtherTemplate,
    #[error(
        "this join token is unknown; it may have expired or been revoked. Get another with \"holdfast join-tokens create\""
    )]
    JoinTokenUnknown,
    /// The machine may not join as it has asked.
    #[error("{0}")]
    NotAdmitted(String),
    #[error("there is already a join token {0:?}; revoke it first, or choose another name")]
    JoinTokenExists(String),
    #[error("there is no join token {0:?}")]
    NoSuchJoinToken(String),
    /// The state of a key's files does not allow a [`crate::files::CheckpointAction`].
    #[error("{0}")]
    Checkpoint(String),
    #[error("the host name {0} belongs to another key")]
    HostTaken(String),
    /// Unlike [`Self::Full`], it is the request that is at fault.
    #[error("a key can have at most {0}")]
    TooMuchForKey(String),
    #[error("the code {0} is not stored for this template; upload it with `--code DIR`")]
    NoSuchCode(SaveId),
    #[error("the holder of this key was told to stop: end the work, and then release the key")]
    Stopped,
    /// `by` is the id of the restored cluster.
    #[error(
        "this cluster grants and renews no key, because cluster {by} goes on in its place: see \
         \"holdfast cluster status\""
    )]
    Superseded { by: String },
    #[error(
        "the key has files, and this start does not ask for them; set `files` in its template or spawn_config \
         (--files), or delete them with `holdfast files delete`"
    )]
    FilesNotAsked,
    #[error(
        "the key's files belong to another template or program; use another key, or have an administrator run \
         `holdfast files save KEY --give-to TEMPLATE`"
    )]
    ForeignFiles,
}

/// All reports are acknowledged to the drone, whatever became of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ReportOutcome {
    Recorded,
    /// Not later than what is recorded.
    Old,
    /// The backend lives but must not: it is recorded as terminated, or is [leaving](crate::backends::Presence::Leaving).
    /// An order to kill it is queued for the drone.
    Ended,
    /// Another drone, data directory or token has the backend. No record of this drone can hold an order to end it, so the
    /// session orders it directly. The same goes for [`Self::Unknown`].
    NotHolder,
    /// There is no such backend.
    Unknown,
}

impl ReportOutcome {
    /// Whether the session has to order the end of the backend, if it lives.
    pub fn is_foreign(self) -> bool {
        matches!(self, Self::NotHolder | Self::Unknown)
    }
}

impl From<KeyRefusal> for Refusal {
    fn from(refusal: KeyRefusal) -> Self {
        match refusal {
            KeyRefusal::Held { holder } => Self::Held { holder },
            KeyRefusal::NotHolder => Self::NotHolder,
            KeyRefusal::RenewalPrevented => Self::RenewalPrevented,
            KeyRefusal::Stopped => Self::Stopped,
            KeyRefusal::NoSuchKey => Self::NoSuchKey,
            KeyRefusal::NotExpired => Self::NotExpired,
            KeyRefusal::Lease(problem) => Self::Lease(problem),
            KeyRefusal::TooManyKeys => Self::Full("the number of held keys".to_owned()),
            KeyRefusal::Restored { wait_ms } => Self::Restored { wait_ms },
            KeyRefusal::ChecksumsDiffer { index } => Self::ChecksumsDiffer { index },
            KeyRefusal::Superseded { by } => Self::Superseded { by },
        }
    }
}

impl From<Result<Grant, KeyRefusal>> for Outcome {
    fn from(result: Result<Grant, KeyRefusal>) -> Self {
        match result {
            Ok(Grant { token, lease }) => Self::Locked { token, lease },
            Err(refusal) => Self::Refused(refusal.into()),
        }
    }
}
