//! Bodies of the HTTP API.

mod auth;
mod clock;
mod cluster;
mod connect;

use crate::alarms::AlarmInfo;
pub use crate::executable::{DockerExecutable, Executable, ProcessExecutable, ProcessLimits};
use crate::limits::DRAIN_DEADLINE_MS_MAX;
use crate::schemas;
pub use holdfast_types::run_options::{LiveCheck, Permission, ReadyCheck, RunOptions};
use holdfast_types::{BackendStatus, FieldError, KeyConfig, Offer, TerminationKind, TerminationReason};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use utoipa::ToSchema;

pub use auth::check_auth_numbers;
pub use clock::{ClockOffset, ClockOffsets};
pub use cluster::{
    Checksum, ChecksumAgreement, ClusterInfo, FormatLevel, InitCluster, InitResult, LeaderChange,
    LeaderChanges, MaxTtl, MemberChangeResult, MemberChecksum, MemberInfo, NewMember, NoLeaderReason,
    OtherClusterInfo, RoundTrip, SetMember, TransferLeader, WritePause,
};
pub use connect::{ConnectRequest, ConnectResponse, KEY_URL_TTL_MS, SpawnConfig, TOKEN_TTL_MS};

/// Response header that names the leader's URL.
pub const LEADER_HEADER: &str = "x-holdfast-leader";
/// Response header sent with [`LEADER_HEADER`]: a number that grows when a member joins, leaves or moves.
pub const MEMBERS_HEADER: &str = "x-holdfast-members";
/// Header with the cluster's id in responses. A request whose header names another cluster gets status 421.
pub const CLUSTER_HEADER: &str = "x-holdfast-cluster";
/// Header of a 421 response: the comma-separated ids of the clusters that this one was restored from.
pub const RESTORED_FROM_HEADER: &str = "x-holdfast-restored-from";
/// Request header of a lock's acquisition: `true` marks the key as [managed](KeyInfo::managed).
pub const MANAGED_HEADER: &str = "x-holdfast-managed";
/// Request header that makes any request safe to repeat.
pub const IDEMPOTENCY_HEADER: &str = "idempotency-key";
/// Request header of a lock's acquisition: a unique random id that all attempts of one request share.
pub const CLAIM_HEADER: &str = "x-holdfast-claim";
/// Request header of a connect or an acquisition: milliseconds since the client's first attempt, which count against `wait_ms`.
pub const WAITED_HEADER: &str = "x-holdfast-waited-ms";
/// Header by which a caller names its request in the logs of controllers and drones. The response repeats it.
pub const REQUEST_ID_HEADER: &str = "x-request-id";
/// Response header, `true` if the response is replayed from a request with the same `Idempotency-Key`.
pub const REPLAYED_HEADER: &str = "x-holdfast-replayed";

/// `/pub/b/{backend}/status` and each event of the status stream.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct BackendStatusMessage {
    /// Status.
    pub status: BackendStatus,
    /// Why the backend is terminating or has terminated; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination_reason: Option<TerminationReason>,
    /// Whether the backend was given a grace period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination_kind: Option<TerminationKind>,
    /// Whether the backend exited with a non-zero code; present only once it has terminated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_error: Option<bool>,
    /// When the controllers recorded this status, in milliseconds of cluster time.
    pub time: u64,
    /// Holdfast only: the backend's exit code, or 128 + the signal number if a signal terminated it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// Holdfast only: the signal that terminated the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
    /// Holdfast only: why the backend was not started or did not become ready, in human-readable form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// GET `/ctrl/status`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct StatusResponse {
    /// Always `ok`.
    pub status: String,
    /// Crate version.
    pub version: String,
    /// Git hash.
    pub hash: String,
}

/// GET `/ctrl/c/{cluster}/state`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct ClusterState {
    /// The cluster's drones.
    pub drones: Vec<DroneState>,
    /// The cluster's proxies that are connected to a controller.
    pub proxies: Vec<NodeState>,
}

/// A drone in Plane's format; ages in whole seconds.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DroneState {
    /// Whether the drone can get backends: it has a recent heartbeat, and is not opening a new file store.
    pub ready: bool,
    /// Whether the drone accepts no new backends, because it is being drained or is shutting down.
    pub draining: bool,
    /// Seconds since the drone's last heartbeat.
    pub last_heartbeat_age: i64,
    /// Number of backends that have not terminated.
    pub backend_count: u64,
    /// Holdfast only: when the drone's remaining backends are asked to terminate, in milliseconds of cluster
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_deadline: Option<u64>,
    /// The drone's name, version and controller.
    pub node: NodeState,
}

/// A drone or a proxy, in the format of Plane's API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct NodeState {
    /// `{"Drone": "dr-a"}` or `{"Proxy": "px-a"}`.
    pub name: NodeName,
    /// The version reported in the node's handshake.
    pub plane_version: String,
    /// The Git hash reported in the node's handshake.
    pub plane_hash: String,
    /// The controller that the node is connected to.
    pub controller: String,
    /// Seconds since the node's controller was last heard from.
    pub controller_heartbeat_age: i64,
}

/// The name of a drone or a proxy, tagged with its kind as in Plane's API.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub enum NodeName {
    /// A drone.
    Drone(String),
    /// A proxy.
    Proxy(String),
}

/// POST `/ctrl/c/{cluster}/d/{drone}/drain`. Holdfast only: the entire body. Without a body, the drone
/// accepts no new backends and keeps its existing ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DrainRequest {
    /// Delay before the remaining backends are asked to terminate, in milliseconds of cluster time. If absent, a previously set
    /// deadline still applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::DrainMs>)]
    pub deadline_ms: Option<u64>,
    /// Let the drone accept backends again, and clear its deadline.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undo: bool,
}

impl DrainRequest {
    /// Checks every field.
    pub fn check(&self) -> Result<(), FieldError> {
        match self.deadline_ms {
            Some(_) if self.undo => Err(FieldError::new(
                "deadline_ms",
                "can't be given together with undo, which removes the deadline",
            )),
            Some(ms) if ms > DRAIN_DEADLINE_MS_MAX => Err(FieldError::new(
                "deadline_ms",
                format!("must be at most {DRAIN_DEADLINE_MS_MAX} (30 days), got {ms}"),
            )),
            _ => Ok(()),
        }
    }
}

/// POST `/ctrl/c/{cluster}/d/{drone}/lost`. The body may be absent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct LostRequest {
    /// The id of the drone process to declare dead, as `/ctrl/drones` shows it; by default the current one. A
    /// request with this id is safe to retry, since it never affects a drone that was started later.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    /// Reverses an earlier declaration that the drone is lost, so that its name can be used again. Only a
    /// Plane drone needs this, since it reports no `incarnation` that would show a restart.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undo: bool,
}

/// The response to POST `/ctrl/c/{cluster}/d/{drone}/drain`, and to other requests that report whether anything changed.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct DrainResult {
    /// Whether anything changed.
    pub updated: bool,
    /// Holdfast only: for a drain, the number of the drone's backends that have not terminated, plus its
    /// `unsaved_files`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub remaining: Option<u64>,
}

/// POST `/ctrl/b/revoke`.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct RevokeRequest {
    /// The backend.
    #[schema(value_type = schemas::BackendId)]
    pub backend_id: String,
    /// User whose tokens are revoked.
    #[schema(value_type = schemas::User)]
    pub user: String,
}

/// A key's name and namespace, without a tag: the body of `/ctrl/key/prevent-renewal` and the like.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct KeyName {
    /// The key's name.
    #[schema(value_type = schemas::Name)]
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    #[schema(value_type = schemas::Namespace)]
    pub namespace: String,
}

/// A held key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyInfo {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// The key's tag.
    pub tag: String,
    /// The backend that holds the key; empty if a program holds it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub backend: String,
    /// The drone that the backend was scheduled to; empty if a program holds the key.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub drone: String,
    /// The self-reported name of the program that holds the key; absent if a backend holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// Fencing token.
    pub token: u64,
    /// Whether the lease may be renewed.
    pub allow_renew: bool,
    /// Whether the holding program releases the key by itself once its work has ended, as `holdfast run` and
    /// the clients' `hold` do. To take such a key away, use POST `/ctrl/key/stop`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub managed: bool,
    /// Whether the program was told to stop, and has not released the key yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    /// When the key was acquired, in milliseconds of cluster time.
    pub acquired_at: u64,
    /// When the lease expires, in milliseconds of cluster time.
    pub expires_at: u64,
    /// Cluster time until `expires_at` in milliseconds, negative once it has passed.
    pub expires_in_ms: i64,
    /// How long each renewal holds the key, in milliseconds of cluster time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_ms: Option<u64>,
    /// The template that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The template version that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template_version: Option<u64>,
    /// The key's alarm. Listings omit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<AlarmInfo>,
}

/// One page of held keys.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyPage {
    /// The keys on this page.
    pub keys: Vec<KeyInfo>,
    /// The log index whose state this page shows. A watch from the first page's index misses no event, but
    /// may repeat events that later pages already reflect.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub index: Option<u64>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// GET `/ctrl/key/status`: the state of a key, whether it is held or free.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct KeyStatus {
    /// The key's name.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// Whether a backend or a program holds the key.
    pub held: bool,
    /// Why the key is not running, in human-readable form. Absent if a ready backend or a program holds it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// For a key that is kept running, the template that it is started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<String>,
    /// The key's alarm, whether pending or due.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<AlarmInfo>,
    /// Number of consecutive most recent backends that exited or failed soon after their start.
    pub crashes: u32,
    /// Set if the key stays on a version other than its template's current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pinned: Option<crate::files::PinnedKey>,
    /// The key's last ten backends on record, newest first.
    pub backends: Vec<BackendInfo>,
}

/// A backend, as `/ctrl/backends` lists it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BackendInfo {
    /// The backend's id.
    pub id: String,
    /// The backend's key.
    pub key: KeyConfig,
    /// The cluster that the backend was scheduled in.
    pub cluster: String,
    /// The drone that the backend was scheduled to.
    pub drone: String,
    /// The backend's status.
    pub status: BackendStatus,
    /// The address that the backend listens on, while it is waiting or ready.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub address: Option<SocketAddr>,
    /// The fencing token with which the backend acquired its key.
    pub fencing_token: u64,
    /// When the backend was created, in milliseconds of cluster time.
    pub created_at: u64,
    /// Cluster time of the last change of status, in milliseconds.
    pub status_at: u64,
    /// Why the backend is terminating or has terminated; otherwise absent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination_reason: Option<TerminationReason>,
    /// Whether the backend was given a grace period.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination_kind: Option<TerminationKind>,
    /// The backend's exit code, or 128 + the signal number if a signal terminated it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub exit_code: Option<i32>,
    /// The signal that terminated the backend.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signal: Option<i32>,
    /// Why the backend was not started or did not become ready, in human-readable form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The backend's resource usage, as its drone last reported it. Only the drone's own controller includes
    /// it in listings, unless the request's `prefix` is the full backend id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metrics: Option<BackendMetrics>,
    /// The template that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template: Option<String>,
    /// The template version that the backend was started from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub template_version: Option<u64>,
}

/// A backend's resource usage. Memory is in bytes, and CPU time in nanoseconds since the previous report.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct BackendMetrics {
    /// The backend.
    pub backend_id: String,
    /// Memory usage, excluding reclaimable page cache.
    pub mem_used: u64,
    /// Memory usage, including reclaimable page cache.
    pub mem_total: u64,
    /// Memory in active pages.
    pub mem_active: u64,
    /// Memory in reclaimable pages.
    pub mem_inactive: u64,
    /// Memory in pages that cannot be reclaimed.
    pub mem_unevictable: u64,
    /// The memory limit, or else the machine's total memory.
    pub mem_limit: u64,
    /// CPU time of the backend.
    pub cpu_used: u64,
    /// CPU time of the whole machine.
    pub sys_cpu: u64,
}

/// One page of backends.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct BackendPage {
    /// The backends on this page.
    pub backends: Vec<BackendInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}

/// A drone, as `/ctrl/drones` lists it.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DroneInfo {
    /// The drone's id, which is never reused.
    pub id: i32,
    /// Name, unique in its cluster.
    pub name: String,
    /// The cluster that the drone serves.
    pub cluster: String,
    /// The drone's pool, by which connect requests select drones.
    pub pool: String,
    /// Identifies one run of the drone's process, or one session of a Plane drone.
    #[serde(default)]
    pub incarnation: String,
    /// Whether an operator has declared the drone's machine dead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lost: bool,
    /// Whether the drone has a recent heartbeat, and is not draining, full, failing or opening a new store.
    pub ready: bool,
    /// Whether the drone accepts no new backends, because it is being drained or is shutting down.
    pub draining: bool,
    /// The drone is shutting down.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    /// When the drone's remaining backends are asked to terminate, in milliseconds of cluster time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_deadline: Option<u64>,
    /// Number of backends that have not terminated.
    pub backend_count: u64,
    /// The labels and capacity that the drone announced.
    #[serde(flatten)]
    pub offer: Offer,
    /// Milliseconds of cluster time since the last heartbeat; absent until this run of the drone sends one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_heartbeat_age_ms: Option<u64>,
    /// How much faster the drone's clock runs than its controller's, in parts per million; absent until
    /// measured. Leases tolerate a clock drift of 5 %.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clock_error_ppm: Option<i32>,
    /// The version reported in the drone's handshake.
    pub version: String,
    /// `ready`, `silent`, `draining`, `failing`, `full` or `connecting`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub state: Option<String>,
    /// Why backends would fail on this drone. Such a drone gets a backend only if no other drone can take it,
    /// and never if its clock is wrong. If the problem is with its file store, only keys with files avoid it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// Descriptions of the templates and programs that failed to start on this drone but worked elsewhere.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub demotions: Vec<String>,
    /// The memory available to the drone's backends, in bytes; absent if not reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// The sum of the memory limits of the drone's backends, in bytes.
    #[serde(default)]
    pub declared_memory_bytes: u64,
    /// Whether the drone reports that it is under memory pressure.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub short_of_memory: bool,
    /// Whether the drone runs with `--isolate-backends`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub isolates_backends: bool,
    /// The number of keys whose backends have terminated on this drone but whose files are not saved yet;
    /// absent if the drone has no store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unsaved_files: Option<u64>,
}

/// One page of drones.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct DronePage {
    /// The drones on this page.
    pub drones: Vec<DroneInfo>,
    /// Pass as `cursor` for the next page; absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_cursor: Option<String>,
}
