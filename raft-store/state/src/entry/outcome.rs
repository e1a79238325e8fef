use bincode::{Decode, Encode};
use holdfast_keys::{KeyRefusal, RenewOutcome};
use holdfast_types::files::{FilesRecord, SaveId, Verdict};
use holdfast_types::{BackendState, DroneId, FencingToken, KeyConfig, LeaseConfig, TerminationKind};

/// The encoded result of a command (see `results.rs`). Its layout must stay compatible, because controllers
/// send it to each other and idempotency records store it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum Outcome {
    Done,
    Formed(bool),
    /// The key was free and is now held.
    Acquired(Holder),
    /// The key is held under the same tag.
    Found(Holder),
    /// The key is held under the same tag, but its backend is ending or may be gone. Retry once it is free.
    Leaving(Holder),
    /// The command was refused, and nothing changed.
    Refused(Refusal),
    /// One outcome per renewal, in order.
    Renewed(Vec<RenewOutcome>),
    Registered {
        drone_id: DroneId,
    },
    Updated(bool),
    /// One outcome per state report, in order. Empty if the drone has a newer session.
    Reported(Vec<ReportOutcome>),
    Idle(Vec<(String, u64)>),
    /// One outcome per command of a batch, in order.
    Batch(Vec<Outcome>),
    Drained {
        updated: bool,
        remaining: u64,
    },
    /// A program has locked the key. The lease's deadlines count from when the program sent its request.
    Locked {
        token: FencingToken,
        lease: LeaseConfig,
    },
    /// The key has a custom ttl, and was [acquired](Self::Acquired) or [found held](Self::Found).
    HeldFor {
        holder: Holder,
        /// Whether the key was free.
        is_new: bool,
        ttl_ms: u64,
    },
    Stored {
        version: u64,
        kept_keys: u64,
    },
    Files(Verdict, Box<FilesRecord>),
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Holder {
    pub key: KeyConfig,
    pub backend_id: String,
    pub cluster: String,
    pub drone: String,
    pub token: FencingToken,
    pub state: BackendState,
    /// The hardest termination that has been requested.
    pub termination_asked: Option<TerminationKind>,
    /// A connect must wait until the key is free, because the backend is ending or may be gone.
    pub is_waited_for: bool,
    /// A connection token that all users share, instead of one token per user.
    pub static_token: Option<String>,
    /// The secret that proves to the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    #[error("the cluster is not formed yet")]
    NotFormed,
    #[error("the key is held with another tag ({held:?})")]
    TagMismatch { held: String },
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
    /// Another drone process has this drone's name and was recently active.
    #[error("another live drone has that name")]
    NameTaken,
    #[error("this Idempotency-Key was used for another request")]
    IdempotencyMismatch,
    /// A limit from one of the `limits` modules is reached.
    #[error("{0} has reached its limit")]
    Full(String),
    #[error("{0}")]
    Lease(String),
    /// This cluster was restored from a backup, and backends of the original cluster may still be running.
    #[error(
        "this cluster was restored from a backup; keys can be acquired in {} s, when every backend of the old cluster has \
         terminated", .wait_ms.div_ceil(1000)
    )]
    Restored { wait_ms: u64 },
    /// The replicas' states differ, and it is unknown which replica is right.
    #[error(
        "the controllers' checksums differ at log index {index} and no majority agrees, so no key can be acquired until an \
         operator decides: see \"holdfast cluster status\", then run \"holdfast cluster accept-checksum\""
    )]
    ChecksumsDiffer { index: u64 },
    /// [`crate::log::Command::AcceptChecksum`] names a checksum that is not part of a recorded mismatch.
    #[error("{0}")]
    Checksum(String),
    #[error("{0}")]
    FormatLevel(String),
    #[error("the cluster's format level does not support this yet: see \"holdfast cluster format-level\"")]
    LevelTooLow,
    /// A connect found the key locked by a program, or a lock request found it held. Locks are not reentrant.
    #[error("the key is held by {holder:?}")]
    Held {
        /// The holding backend's id, or the holding program's name.
        holder: String,
    },
    #[error("this token does not hold the key, or no longer does: stop any work that relies on it")]
    NotHolder,
    #[error("renewal of this key is prevented; it stays held until its deadline")]
    RenewalPrevented,
    /// This run of the drone was declared lost. For a Plane drone, the declaration covers its name.
    #[error(
        "this drone was declared lost: restart it (for a Plane drone: \"holdfast drones lost NAME --undo\")"
    )]
    DeclaredLost,
    /// The drone has restarted since the incarnation that was to be declared lost.
    #[error("drone {0:?} was restarted, so it is not lost: see \"holdfast drones list\"")]
    DroneRestarted(String),
    #[error("name is already used by another access token, {0:?}; revoke it first, or choose another name")]
    AccessTokenExists(String),
    #[error("there is no access token {0:?}")]
    NoSuchAccessToken(String),
    /// The last admin token cannot be revoked, since nobody could then create another.
    #[error("this would leave no admin token that never expires; create one first")]
    LastAdmin,
    #[error(
        "the last {failed_starts} backends of this key failed to start ({cause}); the next one can be \
         started in {} s", .wait_ms.div_ceil(1000)
    )]
    BacksOff {
        wait_ms: u64,
        failed_starts: u32,
        /// A description of the last failure, for messages to users.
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
        /// True if a short wait should help: at most the key's ttl, or as long as saving the files takes.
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
    /// The request itself exceeds a per-key limit, whereas [`Self::Full`] is about stored state.
    #[error("a key can have at most {0}")]
    TooMuchForKey(String),
    #[error("the code {0} is not stored for this template; upload it with `--code DIR`")]
    NoSuchCode(SaveId),
    #[error("the holder of this key was told to stop: end the work, and then release the key")]
    Stopped,
    /// A restored cluster, with id `by`, has replaced this cluster.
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

/// The outcome of one state report. The drone gets an acknowledgement in every case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum ReportOutcome {
    Recorded,
    /// The reported state is not later than the recorded one.
    Old,
    /// The backend is alive but recorded as terminated or [leaving](crate::backends::Presence::Leaving). An
    /// order to kill it has been queued.
    Ended,
    /// The backend belongs to another drone, data directory or fencing token. No kill order can be queued for
    /// it, so the drone's session sends one directly, as for [`Self::Unknown`].
    NotHolder,
    Unknown,
}

impl ReportOutcome {
    /// Returns true if the reported backend is unknown or not this drone's. No order to kill it is then
    /// queued, so the drone's session must send one itself if the backend is alive.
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
