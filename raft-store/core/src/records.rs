//! The records of the state, one type for each kind. [`crate::kv`] says under which keys they are stored.
//!
//! The order of variants and fields is the format of the records: [`crate::codec`] says how to change it. Times (`…_at_ms`)
//! are cluster time.

mod addresses;
mod alarm;
mod backups;
mod condition;
mod copies;
mod files;
mod key;
mod key_event;
mod key_settings;
mod launch;
mod lease_page;
mod machine;
mod placement;
mod renewer;
mod rounds;
mod successors;
mod template;
mod tls;
mod version;

pub use addresses::{AddressesRecord, ProxyAddresses};
pub use alarm::{AlarmCounts, AlarmRecord, LaterAlarm, UnsavedAlarm};
pub use backups::{BackupChange, BackupTarget, BackupsRecord};
pub use condition::condition_for_level;
pub(crate) use condition::{has_isolation_fields, needs_paged_saves};
pub use copies::{ReplicasRecord, RequiredSave};
pub use files::FilesStoreRecord;
pub use key::{Claim, KeyHolder, KeyRecord};
pub use key_event::{KeyChange, KeyEventRecord};
pub use key_settings::{HostRecord, KeySettings};
pub use launch::Launch;
pub use lease_page::{LeasePage, PagedId, PagedLease, Renewable};
pub use machine::{JoinTokenRecord, MachineRecord};
pub use placement::{Demotion, SchedulingState, StartRecord, Workload};
pub use renewer::Renewer;
pub use rounds::{Round, Rounds};
pub use successors::{Outage, QuorumGap, RestoreOrigin, SuccessorsRecord, TermStart};
pub use template::{
    BackendTemplate, Due, Keep, KeyRevocation, KeyRules, StartQueue, Template, TemplateCounts,
    TemplateRecord, issuer_id,
};
pub use tls::{
    AcmeAccount, AcmeConfig, FailureKind, IssuedCertificate, OrderFailure, OrderLease, OrderProgress,
    PendingOrder, TlsDue, TlsName, TlsPems, TlsSettings, Validity, covering_wildcard,
};
pub use version::{TemplateVersion, Trial, Undo, VersionState};

use crate::codec::{FORMAT_LEVEL_OWN_LEASES, OneVersion, appended_field};
use crate::limits::{BACK_OFF_MS_MAX, BACK_OFF_MS_MIN, KEEP_ALIVE_COVERS_MS, START_FAILS_MS};
use crate::outcome::{Outcome, Refusal};
use bincode::{Decode, Encode};
use holdfast_types::backoff::Backoff;
use holdfast_types::files::SaveId;
use holdfast_types::lineage::StatePosition;
use holdfast_types::{
    AccessGrant, BackendState, BackendStatus, BackendsDigest, FieldError, KeyConfig, LeaseConfig, Offer,
    TerminationKind, TerminationReason,
};
use std::net::SocketAddr;

appended_field!(ClusterRecord, max_ttl_ms: Option<u64>);
appended_field!(
    BackendRecord,
    ttl_ms: Option<u64>,
    template: Option<BackendTemplate>,
    start: Option<StartRecord>,
    alarm_sequence: Option<u64>,
    ended_alarm_ms: Option<u64>,
    code: Option<SaveId>
);
appended_field!(AccessTokenRecord, templates: Option<Vec<String>>);
appended_field!(DroneRecord, own_leases: bool, backends_digest: Option<BackendsDigest>, scheduling: Option<SchedulingState>);
appended_field!(RestoredRecord, max_ttl_ms: Option<u64>);
impl OneVersion for ProgressRecord {}
impl OneVersion for ChecksumsRecord {}
impl OneVersion for ChecksumSplit {}
impl OneVersion for MemberIdsRecord {}
impl OneVersion for ActionRecord {}
impl OneVersion for IdempotencyRecord {}
impl OneVersion for ProxiesRecord {}
impl OneVersion for CertificateRecord {}
impl OneVersion for LostDroneRecord {}
impl OneVersion for SubdomainRecord {}

/// `meta/cluster`: written when the cluster is formed, and when its longest ttl is raised.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ClusterRecord {
    pub cluster_id: String,
    /// Key that encrypts the connection tokens.
    pub token_secret: [u8; 32],
    /// The timeline of keys that have none of their own. It never changes.
    pub lease: LeaseConfig,
    /// How long terminated backends are kept.
    pub terminated_keep_ms: u64,
    /// How many changes of holders `key_events` keeps; at least 1.
    pub key_events_kept: u32,
    /// See [`Self::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl ClusterRecord {
    /// The longest ttl of any key. It can be raised, so an earlier backup may have a lower one.
    pub fn ceiling_ms(&self) -> u64 {
        self.max_ttl_ms.unwrap_or(self.lease.expiry_ms)
    }

    /// The ttl of its own that a key gets if it asks for this one; `None` if it gets the cluster's timeline.
    pub fn own_ttl_ms(&self, asked_ms: Option<u64>) -> Option<u64> {
        asked_ms.map(|ms| ms.min(self.ceiling_ms())).filter(|ms| *ms != self.lease.expiry_ms)
    }

    /// The timeline of a lock that asks for this ttl, at a format level.
    pub fn lock_lease(&self, asked_ms: Option<u64>, level: u32) -> Result<LeaseConfig, FieldError> {
        if level < FORMAT_LEVEL_OWN_LEASES {
            return self.lease.with_expiry(asked_ms.unwrap_or(u64::MAX));
        }
        let lease = self.lease.or_ttl(self.own_ttl_ms(asked_ms));
        lease.check().map(|()| lease)
    }
}

/// `meta/progress`: changes with every entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ProgressRecord {
    /// Never falls.
    pub cluster_time_ms: u64,
    /// Running checksum of every write so far.
    pub checksum: u64,
    /// Published checksums with their log indexes, oldest first; at most [`crate::limits::CHECKSUMS_KEPT`].
    pub published: Vec<(u64, u64)>,
    /// How many keys are held.
    pub keys_held: u64,
    /// How many idempotency records there are.
    pub idempotency_records: u64,
    /// How many supplied backend ids and subdomains are remembered as used.
    pub supplied_ids: u64,
    /// Drones are numbered from 1.
    pub last_drone_id: i32,
    /// How many changes of holders there were: the number of the next one in `key_events`.
    pub key_events: u64,
}

/// `meta/checksums`: what is known of replicas whose checksums differ (invariant 6). Absent until they do.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumsRecord {
    /// While it is set, no key is acquired.
    pub split: Option<ChecksumSplit>,
    /// The operator's last decision.
    pub accepted: Option<AcceptedChecksum>,
}

impl ChecksumsRecord {
    /// Whether the checksum published at that index is still needed.
    pub fn names(&self, index: u64) -> bool {
        self.split.as_ref().is_some_and(|split| split.index == index)
            || self.accepted.is_some_and(|accepted| accepted.index == index)
    }
}

/// The checksums of the voters differ at a log index, and no majority has the same.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ChecksumSplit {
    pub index: u64,
    /// Member ids with their checksums, ordered by id; at most [`crate::limits::CHECKSUM_SPLIT_VALUES_MAX`].
    pub values: Vec<(u64, u64)>,
}

/// The checksum that an operator declared to be right.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct AcceptedChecksum {
    pub index: u64,
    pub value: u64,
    pub at_ms: u64,
}

/// `meta/member_ids`: the members, and every member id that was ever used, those of removed members included. An id belongs
/// to one disk forever, so none is given out twice.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct MemberIdsRecord {
    /// Ranges, both ends included, in ascending order with a gap between them.
    ranges: Vec<(u64, u64)>,
    /// The members as of the last membership entry, learners included, in ascending order.
    members: Vec<u64>,
}

impl MemberIdsRecord {
    /// Whether the id was ever used.
    pub fn contains(&self, id: u64) -> bool {
        self.ranges.iter().any(|(first, last)| (*first..=*last).contains(&id))
    }

    /// The members as of the last membership entry.
    pub fn members(&self) -> &[u64] {
        &self.members
    }

    /// Sets the members. Their ids can never be given out again.
    pub fn set_members(&mut self, ids: impl IntoIterator<Item = u64>) {
        self.members = ids.into_iter().collect();
        self.members.sort_unstable();
        for at in 0..self.members.len() {
            self.insert(self.members[at]);
        }
    }

    /// Adds an id.
    pub fn insert(&mut self, id: u64) {
        if self.contains(id) {
            return;
        }
        let at = self.ranges.partition_point(|(first, _)| *first < id);
        self.ranges.insert(at, (id, id));
        self.ranges.dedup_by(|next, before| {
            let touches = before.1.checked_add(1) == Some(next.0);
            if touches {
                before.1 = next.1;
            }
            touches
        });
    }

    /// The largest id that was ever used; 0 if none was.
    pub fn largest(&self) -> u64 {
        self.ranges.last().map_or(0, |(_, last)| *last)
    }

    /// How many ranges there are; at most [`crate::limits::MEMBER_ID_RANGES_MAX`], which the leader keeps.
    pub fn ranges(&self) -> &[(u64, u64)] {
        &self.ranges
    }
}

/// Whether a drone has a backend that has not ended, as far as the controllers know. No value frees a key: only a `terminated`
/// report or the expiry does.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub enum Presence {
    /// The drone has it, or its spawn is still to be delivered.
    #[default]
    Expected,
    /// Only with a Plane drone: the spawn was not acknowledged and is not sent again. A connect waits until the key is free.
    /// A report of a living state shows that the backend runs after all.
    Doubtful,
    /// The drone did not list it and does not get its spawn again, or it has ended but a Plane drone may start it again. Its
    /// key is not renewed, a connect waits until the key is free, and a report of a living state is answered by an order to
    /// kill it.
    Leaving,
}

/// `backends/{id}`: a backend that lives or has terminated lately.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendRecord {
    pub key: KeyConfig,
    pub cluster: String,
    pub drone: BackendDrone,
    /// The caller chose the backend's id.
    pub id_supplied: bool,
    pub token: u64,
    /// Every state with the time at which it was recorded, oldest first. The status rises with each, so there are at most
    /// eight.
    pub history: Vec<(u64, BackendState)>,
    /// The hardest end that was asked for.
    pub termination_asked: Option<(TerminationKind, TerminationReason)>,
    /// The end was asked for only because `activity` showed the backend idle. The drone ignores the order if it has seen a
    /// connection since, and then its next notice takes the order back.
    pub ends_as_idle: bool,
    pub limits: BackendLimits,
    pub access: BackendAccess,
    /// Log index and sub-number of the latest `Terminate` action, which may have been received and deleted since. (Those of
    /// the `Spawn` are `(token, 0)`.)
    pub terminate_action: Option<(u64, u32)>,
    /// What is known of its connections. `None` without `max_idle_seconds`.
    pub activity: Option<ActivityRecord>,
    /// The time under which `backend_ends` has it: [`Self::ends_at_ms`] at the last write.
    pub end_filed_at_ms: Option<u64>,
    /// How many backends of the key have [failed to start](Self::failed_to_start) in a row, up to this one. It counts itself
    /// once it has ended.
    pub failed_starts: u32,
    /// The ttl of its key, for life; `None` if the key has the cluster's timeline.
    pub ttl_ms: Option<u64>,
    pub template: Option<BackendTemplate>,
    /// `None` if it was scheduled below format level 3.
    pub start: Option<StartRecord>,
    /// The number of its last change of its key's alarm.
    pub alarm_sequence: Option<u64>,
    /// The time of the alarm that started the backend, once the backend has moved or deleted that alarm.
    /// Recorded only for a backend with files.
    pub ended_alarm_ms: Option<u64>,
    /// The save of its template's code, which stays pinned until the backend has terminated.
    pub code: Option<SaveId>,
}

/// The drone that a backend was given to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendDrone {
    pub id: i32,
    pub presence: Presence,
    pub name: String,
    /// Data directory of the drone at the acquisition; `None` for a Plane drone. Only a drone that runs on the same one can
    /// say that the backend has ended.
    pub data_id: Option<String>,
    /// The spawn was sent to a Plane drone more than once, so two processes may have been started. A `terminated` report
    /// does not free the key.
    pub spawn_repeated: bool,
}

/// The time limits that the caller set for a backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendLimits {
    /// When its lifetime is over.
    pub lifetime_ends_at_ms: Option<u64>,
    /// The backend ends after this time without a connection.
    pub max_idle_seconds: Option<u32>,
}

/// Which requests a proxy lets through to a backend.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct BackendAccess {
    /// One token for all connections, instead of one for each.
    pub static_token: Option<String>,
    /// Shows the backend that a request came through a proxy.
    pub secret_token: String,
    pub subdomain: Option<String>,
    /// Users whose tokens were revoked, oldest first; at most [`crate::limits::REVOKED_USERS_MAX`] and
    /// [`Revocation::EVERY_USER`].
    pub revocations: Vec<Revocation>,
}

impl BackendAccess {
    /// Whether the tokens of a user that were issued at that log index are revoked.
    pub fn is_revoked(&self, user: &str, issued_index: u64) -> bool {
        self.revocations.iter().any(|revocation| {
            issued_index < revocation.index
                && (revocation.user == user || revocation.user == Revocation::EVERY_USER)
        })
    }
}

impl BackendRecord {
    /// The latest state.
    pub fn state(&self) -> &BackendState {
        self.history.last().map_or(&BackendState::Scheduled, |(_, state)| state)
    }

    /// The address that it has or had, if it was ever started.
    pub fn last_address(&self) -> Option<SocketAddr> {
        self.history.iter().rev().find_map(|(_, state)| state.address())
    }

    /// Whether what its drone keeps under its id can only be its own output.
    ///
    /// A drone keeps output for longer than the controllers remember a generated id, so a caller can supply the id of another
    /// tenant's backend. No drone starts a backend whose id has a directory or a container, so a start proves that there was none.
    pub fn owns_output(&self) -> bool {
        !self.id_supplied
            || self.last_address().is_some()
            || matches!(self.state(), BackendState::Terminated { exit_code: Some(_), .. })
    }

    /// The name of the template that it was started from.
    pub fn template_name(&self) -> Option<&str> {
        self.template.as_ref().map(|template| template.name.as_str())
    }

    /// When it was scheduled.
    pub fn scheduled_at_ms(&self) -> u64 {
        self.history.first().map_or(0, |(at_ms, _)| *at_ms)
    }

    /// Whether an operator or the loss of its drone has ended it, which says nothing about its program.
    pub fn was_interrupted(&self) -> bool {
        use TerminationReason::{External, KeyExpired, Lost};
        matches!(self.termination_asked, Some((_, External)))
            || matches!(
                self.state(),
                BackendState::Terminated { reason: Some(External | KeyExpired | Lost), .. }
            )
    }

    /// When its end must be enforced by time alone. `None` if it has no such limit or is ending already, unless as idle,
    /// which may be taken back, or unless its drone has not been told yet.
    pub fn ends_at_ms(&self) -> Option<u64> {
        if let Some(at_ms) = self.template.as_ref().and_then(|template| template.drains_until_ms) {
            return (self.state().status() < BackendStatus::Terminating).then_some(at_ms);
        }
        let limits = [self.limits.lifetime_ends_at_ms, self.unused_until_ms()];
        let at_ms = limits.into_iter().flatten().min()?;
        (self.ends_as_idle || !self.is_ending()).then_some(at_ms)
    }

    /// When a backend of one of Plane's drones reaches its idle limit. Such a drone sees no connections, so only proxies say
    /// that the backend is in use. Our own drones end idle backends by their notices (`apply/time_limits.rs`).
    fn unused_until_ms(&self) -> Option<u64> {
        if self.drone.data_id.is_some() {
            return None;
        }
        let limit_ms = u64::from(self.limits.max_idle_seconds?) * 1000;
        let ready_at_ms = self.ready_at_ms()?;
        let kept_alive_at_ms = self.activity.as_ref().and_then(|activity| activity.kept_alive_at_ms);
        Some(match kept_alive_at_ms {
            Some(at_ms) => at_ms.saturating_add(limit_ms.max(KEEP_ALIVE_COVERS_MS)),
            None => ready_at_ms.saturating_add(limit_ms),
        })
    }

    /// Whether the next one would probably fail too, so that its key backs off: it has ended by itself with an error very soon,
    /// or without ever being ready.
    pub fn failed_to_start(&self) -> bool {
        if self.start.is_some() && self.has_failed() && !self.was_ready() && !self.exited_cleanly() {
            return true;
        }
        let (Some((scheduled_at_ms, _)), Some((ended_at_ms, state))) =
            (self.history.first(), self.history.last())
        else {
            return false;
        };
        let is_error = match state {
            BackendState::Terminated { termination: None, reason: None, exit_code, .. } => {
                exit_code.is_some_and(|code| code != 0)
            }
            BackendState::Terminated { termination: None, reason, .. } => {
                *reason == Some(TerminationReason::InternalError)
            }
            _ => false,
        };
        is_error
            && self.termination_asked.is_none()
            && ended_at_ms.saturating_sub(*scheduled_at_ms) < START_FAILS_MS
    }

    /// Why no backend of its key can be started now, after this one has failed to start.
    pub fn backs_off(&self, id: &str, now_ms: u64) -> Option<Refusal> {
        let back_off_ms = back_off_ms(self.failed_starts.checked_sub(2)?);
        let (ended_at_ms, _) = self.history.last()?;
        let wait_ms = ended_at_ms.saturating_add(back_off_ms).checked_sub(now_ms).filter(|ms| *ms > 0)?;
        Some(Refusal::BacksOff { wait_ms, failed_starts: self.failed_starts, cause: self.failure(id) })
    }

    /// Why it has ended, with the command that shows its output. `id` is its own.
    pub fn failure(&self, id: &str) -> String {
        format!("{}; see `holdfast backends logs {id}`", self.cause_of_end())
    }

    /// Why it has ended, for people.
    pub fn cause_of_end(&self) -> String {
        match self.state() {
            BackendState::Terminated { message: Some(message), .. } => message.clone(),
            BackendState::Terminated { signal: Some(signal), .. } => format!("signal {signal} ended it"),
            BackendState::Terminated { exit_code: Some(code), .. } => format!("exit code {code}"),
            BackendState::Terminated { reason: Some(TerminationReason::Lost), .. } => {
                "its drone was lost".to_owned()
            }
            _ if self.was_ready() => "its exit code is not known".to_owned(),
            _ => "its drone could not run it".to_owned(),
        }
    }

    /// Whether its end was asked for or has begun.
    pub fn is_ending(&self) -> bool {
        self.termination_asked.is_some() || self.state().status() >= BackendStatus::Terminating
    }

    /// Whether a connect waits until its key is free, instead of getting this backend.
    pub fn is_waited_for(&self) -> bool {
        self.drone.presence != Presence::Expected || self.is_ending()
    }
}

/// How long a key backs off once the shortest pause was doubled so often.
pub(crate) fn back_off_ms(doublings: u32) -> u64 {
    Backoff::from_ms(BACK_OFF_MS_MIN, BACK_OFF_MS_MAX).pause(doublings).as_millis() as u64
}

/// The tokens that a user had for a backend are revoked.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Revocation {
    pub user: String,
    /// Log index of the revocation. Tokens that were issued later are valid.
    pub index: u64,
    pub at_ms: u64,
}

impl Revocation {
    /// The user of a revocation that replaces evicted older ones. No real user has a control character.
    pub const EVERY_USER: &str = "\0";
}

/// `supplied_ids/{subdomain}.{host}`: the namespace that a subdomain belongs to.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct SubdomainRecord {
    pub namespace: String,
    /// Fencing token of the first backend that had it.
    pub first_token: u64,
    /// Whether a caller that may use only that namespace has started a backend with it.
    pub is_confined: bool,
    /// How many records of backends have it.
    pub backends: u64,
    /// The time under which `supplied_ends` has it, while no backend does.
    pub forget_at_ms: Option<u64>,
}

/// The last activity notice about a backend, and what proxies said.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct ActivityRecord {
    /// Incarnation of the drone that sent the notice; empty before the first. Notices of different incarnations have no order.
    pub incarnation: String,
    /// Grows within the incarnation. An older notice that arrives late is ignored.
    pub activity_id: i64,
    /// `None` while the drone sees connections, and before its first notice.
    pub idle_since_ms: Option<u64>,
    /// When a proxy last said that the backend is in use.
    pub kept_alive_at_ms: Option<u64>,
}

/// `drones/{id}`. `drone_names/{cluster}\0{name}` leads to the id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneRecord {
    pub cluster: String,
    pub name: String,
    pub pool: String,
    /// One run of the drone's process. A Plane drone gives none, so the controller makes one per session.
    pub incarnation: String,
    /// Identifies the data directory; `None` for a Plane drone.
    pub data_id: Option<String>,
    /// The latest session.
    pub session: DroneSession,
    pub offer: Offer,
    /// An operator keeps new backends away.
    pub draining: bool,
    /// How many backends have not terminated.
    pub backend_count: u64,
    pub registered_at_ms: u64,
    /// The last heartbeat of this incarnation.
    pub heartbeat: Option<HeartbeatRecord>,
    /// When the remaining backends of a draining drone are asked to end.
    pub drain_deadline_ms: Option<u64>,
    /// This incarnation is shutting down and takes no new backends. Its successor does.
    pub stopping: bool,
    /// The time under which `drones_heard` has it: that of the registration, of a heartbeat less than
    /// [`crate::limits::HEARD_REFILE_MS`] before the last one, or of a sweep that found the drone silent.
    pub heard_filed_at_ms: Option<u64>,
    /// Its latest session takes keys with timelines of their own.
    pub own_leases: bool,
    /// The digest of its backends that have not terminated. Kept with `own_leases`, once a list of this incarnation was applied.
    pub backends_digest: Option<BackendsDigest>,
    /// Read it by [`Self::scheduling`]. `None` below format level 3.
    pub scheduling: Option<SchedulingState>,
}

/// The connection of a drone to one controller.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct DroneSession {
    pub id: String,
    /// IP address that it came from; empty if unknown.
    pub address: String,
    /// Log index of the entry that registered it.
    pub registered_index: u64,
    /// Its list of backends was applied, or it was resumed. Until then the drone gets no action and no new backend. Always true
    /// for a Plane drone, which sends no list.
    pub is_listed: bool,
    /// Member id of the controller that serves it.
    pub controller: u64,
    pub version: String,
    pub git_hash: String,
}

impl DroneRecord {
    /// The last registration or heartbeat.
    pub fn heard_at_ms(&self) -> u64 {
        self.heartbeat.map_or(0, |heartbeat| heartbeat.at_ms).max(self.registered_at_ms)
    }

    /// Whether it is a drone of Plane, whose protocol has no incarnations and no lists of backends.
    pub fn is_plane(&self) -> bool {
        self.data_id.is_none()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct HeartbeatRecord {
    pub at_ms: u64,
    /// Term of the entry that recorded it.
    pub term: u64,
    /// The drone's clock. Never falls within an incarnation.
    pub local_time_ms: i64,
    /// See [`crate::command::HeartbeatItem`].
    pub clock_error_ppm: Option<i32>,
}

/// `actions/{drone id}{log index}{sub}`: an order for a drone. It is kept until the drone has it.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ActionRecord {
    pub backend_id: String,
    pub action: PendingAction,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(clippy::large_enum_variant, reason = "most actions are spawns, and few are decoded at a time")]
pub enum PendingAction {
    /// Start the backend.
    Spawn {
        target: SpawnTarget,
        /// The drone's clock at the last heartbeat before the acquisition. A Plane drone counts its deadlines from there; one
        /// of our own from the same moment on the clock of the incarnation that gets the spawn.
        local_time_ms: i64,
        /// When that heartbeat was recorded. The spawn is void `soft_terminate` later.
        heartbeat_at_ms: u64,
        /// Lease durations at the acquisition.
        lease: LeaseConfig,
        token: u64,
        launch: Launch,
    },
    /// End the backend.
    Terminate { kind: TerminationKind, reason: TerminationReason },
}

/// To whom a spawn may be sent.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SpawnTarget {
    /// One incarnation of our own drones, in all of its sessions. It starts no backend twice.
    Incarnation(String),
    /// One session of a Plane drone, once: it may start a backend twice.
    Session {
        session: String,
        /// Address of the session for which the key was acquired. Later sessions must come from there.
        address: String,
    },
}

/// `idempotency/{key}`: a recorded answer.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct IdempotencyRecord {
    /// Digest of the request.
    pub body_digest: [u8; 16],
    pub expires_at_ms: u64,
    /// Log index of the entry that recorded it.
    pub index: u64,
    pub outcome: Outcome,
}

/// `proxies/{member id}`: the proxies that a controller serves. Valid for [`crate::limits::PROXIES_KEEP_MS`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct ProxiesRecord {
    pub at_ms: u64,
    pub proxies: Vec<ConnectedProxy>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ConnectedProxy {
    pub cluster: String,
    pub name: String,
    pub version: String,
    pub git_hash: String,
}

/// `certificates/{cluster}`: the proxy that obtains the certificate of the cluster's domain.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct CertificateRecord {
    /// Name of the proxy.
    pub proxy: String,
    /// Id of the request that got the lease.
    pub lease_id: String,
    /// No other proxy gets the lease for [`crate::limits::CERTIFICATE_LEASE_MS`].
    pub leased_at_ms: u64,
    /// Value of the TXT record that the certificate authority looks for.
    pub txt_value: Option<String>,
}

/// `lost_drones/{cluster}\0{name}`: an operator declared that the machine of a drone of that name is dead. It outlives the record
/// of the drone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct LostDroneRecord {
    /// They never register again. At most [`crate::limits::LOST_INCARNATIONS_MAX`], oldest first.
    pub incarnations: Vec<String>,
    /// No drone without an incarnation may use the name: it can't be told from the lost one.
    pub refuses_plane: bool,
    /// When the last one was declared lost.
    pub at_ms: u64,
}

impl LostDroneRecord {
    /// Whether this incarnation was declared lost.
    pub fn names(&self, incarnation: &str) -> bool {
        self.incarnations.iter().any(|lost| lost == incarnation)
    }
}

/// Name of the access token with which a cluster is formed, or restored.
pub const FIRST_ACCESS_TOKEN: &str = "bootstrap";

/// `access_tokens/{SHA-256 of the secret, hexadecimal}`: what the holder of the secret may do. The secret is random and long,
/// so no one finds it by its hash.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AccessTokenRecord {
    /// Unique. For people and for the audit log.
    pub name: String,
    pub grant: AccessGrant,
    pub created_at_ms: u64,
    pub expires_at_ms: Option<u64>,
    /// The only templates that it may use. It may then start nothing else.
    pub templates: Option<Vec<String>>,
}

/// `meta/restored`: written by a restore from a backup, before the first entry of the new cluster. Forming that cluster takes
/// the lease durations from here.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct RestoredRecord {
    /// The cluster of the backup.
    pub from_cluster_id: String,
    /// Log index of the backup.
    pub from_index: u64,
    /// Log index of the restored state. Every entry of the new cluster has a larger one.
    pub index: u64,
    pub lease: LeaseConfig,
    /// How long terminated backends are kept.
    pub terminated_keep_ms: u64,
    /// How many changes of holders are kept.
    pub key_events_kept: u32,
    /// For how long no key is acquired after the cluster was formed. At least the ceiling of the old cluster, in which each of
    /// its backends has ended.
    pub quarantine_ms: u64,
    /// When that is over. Set when the cluster is formed.
    pub acquisitions_from_ms: Option<u64>,
    /// See [`ClusterRecord::ceiling_ms`].
    pub max_ttl_ms: Option<u64>,
}

impl RestoredRecord {
    /// Where this cluster's history leaves its parent's.
    pub fn fork(&self) -> StatePosition {
        StatePosition { cluster_id: self.from_cluster_id.clone(), index: self.from_index }
    }

    /// What the cluster says of its origin at cluster time `now_ms`. `None` until it is formed.
    pub fn origin(&self, cluster_id: &str, now_ms: u64) -> Option<RestoreOrigin> {
        let quarantine_ms = self.quarantine_ms.max(self.lease.expiry_ms);
        let formed_at_ms = self.acquisitions_from_ms?.saturating_sub(quarantine_ms);
        Some(RestoreOrigin {
            cluster_id: cluster_id.to_owned(),
            from_cluster_id: self.from_cluster_id.clone(),
            index: self.index,
            ran_ms: now_ms.saturating_sub(formed_at_ms),
        })
    }
}
