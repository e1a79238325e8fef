//! Messages on the drone socket: JSON text frames, first the handshake and then externally tagged messages.
//! "Holdfast only" marks a field or message that is not in the API of Plane, on which this protocol is based.

use crate::alarms::{AlarmQuery, AlarmReply};
use crate::code::{CodeJob, CodeResult};
use crate::exec::{ExecQuery, ExecResult};
use crate::files_socket::{FilesFailure, FilesJob, FilesQuery, FilesReply, JobResult, Numbered};
use crate::output::TextSource;
use crate::reach::UrlProbe;
pub use holdfast_types::lease::{HEARTBEAT_MS_MAX, heartbeat_ms};
use holdfast_types::{
    BackendState, Build, Deadlines, DroneCondition, KeyConfig, LeaseConfig, Offer, TerminationKind,
    TerminationReason,
};
pub use holdfast_types::{BackendsDigest, ListedBackend};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// Close code for a drone whose name another live drone holds.
pub const CLOSE_NAME_TAKEN: u16 = 4409;
/// Close code for a drone that an operator declared lost.
pub const CLOSE_DECLARED_LOST: u16 = 4410;
/// Close code for a frame that is not a message.
pub const CLOSE_BAD_MESSAGE: u16 = 4400;
/// Close code that tells a drone to try another controller: this one is shutting down or reaches no leader.
pub const CLOSE_GO_ELSEWHERE: u16 = 4503;
/// Maximum number of states in [`BackendReport::earlier`]: `loading`, `starting` and `waiting`.
pub const EARLIER_STATES_MAX: usize = 3;
/// The port on which a backend listens inside its container.
pub const CONTAINER_PORT: u16 = 8080;
/// The drone label that identifies the storage behind `--mount-base`. It is equal on drones that share it.
pub const MOUNT_BASE_LABEL: &str = "holdfast.mount-base";
/// The prefix of a [`MOUNT_BASE_LABEL`] value that holds an error: the drone cannot identify its storage.
pub const MOUNT_BASE_UNKNOWN: &str = "unknown: ";

/// The version of a program, as sent in its handshake.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// Crate version.
    pub version: String,
    /// Git hash.
    pub git_hash: String,
}

impl VersionInfo {
    /// Returns the version of this build.
    pub fn current() -> Self {
        let Build { version, commit } = Build::current();
        Self { version: version.to_owned(), git_hash: commit.to_owned() }
    }
}

/// First frame from the drone.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DroneHandshake {
    /// The drone's version.
    pub version: VersionInfo,
    /// The drone's name.
    pub name: String,
    /// Holdfast only: a random id for this run of the drone's process. Plane's own drones send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    /// Holdfast only: a random id of the drone's data directory. A copy on another machine gets a new id.
    /// A handshake must give both `incarnation` and `data_id`, or neither.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_id: Option<String>,
    /// Holdfast only: the drone's labels and capacity.
    #[serde(flatten)]
    pub offer: Offer,
    /// Holdfast only: the drone supports per-key lease durations ([`crate::http::RunOptions::lease`]).
    #[serde(default)]
    pub own_leases: bool,
    /// Holdfast only: the digest of the drone's backends, to resume without listing them. Needs `own_leases`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backends_digest: Option<BackendsDigest>,
    /// Holdfast only: the drone can reassemble messages that are split into parts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub parts: bool,
    /// Holdfast only: the drone's self-check results. Updates follow in [`MessageFromDrone::Condition`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<DroneCondition>,
    /// Holdfast only: the drone supports [`MessageToDrone::Exec`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exec: bool,
    /// Holdfast only: the drone supports a command's `cwd`, `env` and `timeout_ms`, and [`crate::bulk`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exec_options: bool,
    /// Holdfast only: the drone handles [`MessageToDrone::ProbeControllers`] and `OpenTestPort`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reach: bool,
    /// Holdfast only: the drone subscribes to [`MessageToDrone::ClusterAddresses`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub addresses: bool,
}

/// First frame from the controller.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ControllerHandshake {
    /// The controller's version.
    pub version: VersionInfo,
    /// The controller's name.
    pub name: String,
    /// Holdfast only: the cluster's id. The drone terminates backends that belong to another cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Holdfast only: the default lease durations, fixed when the cluster was formed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    /// Holdfast only: the cluster's cap on a key's ttl, in milliseconds. If absent, the cap is the default
    /// ttl, `lease.expiry_ms`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
    /// Holdfast only: the drone's last session is resumed, so the drone need not list its backends.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumed: bool,
    /// Holdfast only: the controller reassembles split messages, if the drone also announced `parts`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub parts: bool,
    /// Holdfast only: the controller supports [`MessageFromDrone::Condition`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub conditions: bool,
    /// Holdfast only: the controller supports the messages in [`crate::files_socket`]. A drone announces its
    /// own support in `condition.files`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub files: bool,
    /// Holdfast only: the controller supports [`FilesQuery::Commit`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub small_saves: bool,
    /// Holdfast only: the controller supports [`MessageFromDrone::BackendReport`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports: bool,
    /// Holdfast only: the controller supports [`MessageFromDrone::AlarmQuery`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alarms: bool,
    /// Holdfast only: the controller supports a proxy's `InUse` messages and [`crate::key_url::Verb::Find`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes: bool,
    /// Holdfast only: the controller supports [`crate::proxy::MessageFromProxy::Undelivered`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undelivered: bool,
    /// Holdfast only: the controller sends [`crate::proxy::MessageToProxy::Certificates`] on request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certificates: bool,
    /// Holdfast only: on request, [`MessageToDrone::ClusterAddresses`] is sent before any action.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub addresses: bool,
}

/// A message from a drone to a controller.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageFromDrone {
    /// Reports the drone's clock, from which the deadlines of new leases are computed.
    Heartbeat(Heartbeat),
    /// Renews one key (Plane's form).
    RenewKey(RenewKeyRequest),
    /// Holdfast only: renews several keys at once.
    RenewKeys(RenewKeysRequest),
    /// A backend's new state; repeated until [`MessageToDrone::AckEvent`].
    BackendEvent(BackendEvent),
    /// Holdfast only: a backend's new state, together with earlier startup states that the drone held back.
    BackendReport(BackendReport),
    /// The drone has persisted or executed the action. Plane's own drones acknowledge on receipt.
    AckAction {
        /// Id of the [`ActionMessage`].
        action_id: String,
    },
    /// A backend's [`crate::http::BackendMetrics`]. The session's controller keeps only the latest.
    BackendMetrics(Value),
    /// Holdfast only: this drone process is shutting down and takes no new backends. The next process with
    /// the same name will take them again. Repeated until [`MessageToDrone::AckDraining`].
    Draining {},
    /// Holdfast only: reports which backends have open connections, and how long the others have been idle.
    /// Repeated until [`MessageToDrone::AckActivity`]. A fresh session first reports all backends.
    BackendActivity(BackendActivity),
    /// Holdfast only: one page of the list of all backends recorded on the drone's disk.
    Backends(BackendsPage),
    /// Holdfast only: log lines in response to [`MessageToDrone::ReadLogs`].
    Logs(LogLines),
    /// Holdfast only: the drone's self-check results have changed. Not acknowledged.
    Condition(DroneCondition),
    /// Holdfast only: a query about a key's files, answered by [`MessageToDrone::FilesReply`].
    FilesQuery(Numbered<FilesQuery>),
    /// Holdfast only: the response to [`MessageToDrone::FilesJob`].
    FilesJobDone(Numbered<JobResult>),
    /// Holdfast only: a backend's alarm request, answered by [`MessageToDrone::AlarmReply`].
    AlarmQuery(Numbered<AlarmQuery>),
    /// Holdfast only: the response to [`MessageToDrone::Exec`].
    ExecReply(Numbered<ExecResult>),
    /// Holdfast only: the response to a [`MessageToDrone::ProbeControllers`], and to all earlier ones.
    Reach(Numbered<Vec<UrlProbe>>),
    /// Holdfast only: the response to [`MessageToDrone::OpenTestPort`].
    TestPort(Numbered<Result<SocketAddr, String>>),
    /// Holdfast only: the response to [`MessageToDrone::CodeJob`].
    CodeJobDone(Numbered<CodeResult>),
}

/// See [`MessageFromDrone::Heartbeat`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The drone's clock, in milliseconds.
    pub local_time: i64,
}

/// See [`MessageFromDrone::RenewKey`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeyRequest {
    /// The backend that holds the key.
    pub backend: String,
    /// The drone's clock, in milliseconds.
    pub local_time: i64,
    /// Holdfast only: the fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// See [`MessageFromDrone::RenewKeys`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeysRequest {
    /// The drone's clock, in milliseconds.
    pub local_time: i64,
    /// The keys to renew, at most [`crate::limits::RENEW_KEYS_MAX`].
    pub keys: Vec<RenewItem>,
}

/// One key of [`RenewKeysRequest`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewItem {
    /// The backend that holds the key.
    pub backend: String,
    /// The fencing token.
    pub token: u64,
}

/// See [`MessageFromDrone::BackendEvent`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendEvent {
    /// The drone's number for this event, used only to acknowledge it.
    pub event_id: i64,
    /// The backend's id.
    pub backend_id: String,
    /// The backend's new state.
    pub state: BackendState,
    /// The drone's clock, in milliseconds.
    pub timestamp: i64,
    /// Holdfast only: the fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// Several states of one backend, which are recorded together and get one [`MessageToDrone::AckEvent`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendReport {
    /// The latest state.
    pub event: BackendEvent,
    /// The preceding states, oldest first: at most [`EARLIER_STATES_MAX`], all before `ready`.
    #[serde(default)]
    pub earlier: Vec<BackendState>,
    /// Milliseconds for which the drone delayed this report. If nonzero, the controller adds no more delay.
    #[serde(default)]
    pub held_ms: u64,
}

impl BackendReport {
    /// Returns all reported states, oldest first.
    pub fn states(&self) -> impl Iterator<Item = &BackendState> {
        self.earlier.iter().chain([&self.event.state])
    }

    /// Returns the number of reported states.
    pub fn state_count(&self) -> usize {
        self.earlier.len() + 1
    }
}

impl From<BackendEvent> for BackendReport {
    fn from(event: BackendEvent) -> Self {
        Self { event, earlier: Vec::new(), held_ms: 0 }
    }
}

/// One page of a drone's list of backends. A drone with a `data_id` sends the list right after the handshake
/// of each session that is not resumed, and waits for [`MessageToDrone::AckBackends`] after each page. An
/// empty list is one empty page with `last`. The list takes effect with the last page, and only for that
/// session. Until then the drone gets no actions or new backends, but its renewals and reports are handled.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendsPage {
    /// This page's backends, at most [`crate::limits::BACKENDS_PER_PAGE_MAX`]. All pages together have at
    /// most [`crate::limits::BACKENDS_LISTED_MAX`].
    pub backends: Vec<ListedBackend>,
    /// Whether this page ends the list.
    pub last: bool,
}

/// See [`MessageFromDrone::BackendActivity`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendActivity {
    /// The message's sequence number, which the acknowledgement repeats. It increases across all sessions of
    /// one drone process, and the controllers ignore older messages.
    pub activity_id: i64,
    /// The activity of at most [`crate::limits::ACTIVITIES_MAX`] backends.
    pub backends: Vec<ActivityItem>,
}

/// One backend of [`BackendActivity`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActivityItem {
    /// The backend.
    pub backend: String,
    /// The fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
    /// The number of open TCP connections to the backend.
    pub connections: u64,
    /// Milliseconds for which the backend has had no connection. Meaningless if `connections` is nonzero.
    #[serde(default)]
    pub idle_ms: u64,
}

/// See [`MessageToDrone::ReadLogs`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLogs {
    /// The controller's id for this request. A later request with the same id replaces it.
    pub id: u64,
    /// The backend.
    pub backend: String,
    /// The number of most recent lines to send first.
    pub tail: usize,
    /// Whether to keep streaming new lines until the backend terminates.
    pub follow: bool,
    /// Text to read instead of a running backend's output, such as an archive. If set, `backend` is empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Box<TextSource>>,
}

impl ReadLogs {
    /// Creates the message that cancels request `id`.
    pub fn end(id: u64) -> Self {
        Self { id, backend: String::new(), tail: 0, follow: false, source: None }
    }

    /// Returns whether this message only cancels an earlier request.
    pub fn is_end(&self) -> bool {
        self.tail == 0 && !self.follow && self.source.is_none()
    }
}

/// See [`MessageFromDrone::Logs`]. The first message comes at once, even if there are no lines yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLines {
    /// The id of the [`ReadLogs`] request.
    pub id: u64,
    /// The log lines, without line terminators.
    pub lines: Vec<String>,
    /// Whether this is the last message for the request.
    pub last: bool,
    /// The error, if the output could not be read completely.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A message from a controller to a drone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToDrone {
    /// Tells the drone to start or terminate a backend; repeated until acknowledged.
    Action(ActionMessage),
    /// The event is recorded durably.
    AckEvent {
        /// The `event_id` of the [`BackendEvent`] that is acknowledged.
        event_id: i64,
    },
    /// Answer to [`MessageFromDrone::RenewKey`].
    RenewKeyResponse(RenewKeyResponse),
    /// Answer to [`MessageFromDrone::RenewKeys`].
    RenewKeysResponse(RenewKeysResponse),
    /// Holdfast only: the controllers have durably recorded that the drone is shutting down.
    AckDraining {},
    /// Holdfast only: the activity is durably recorded, or none of its backends has an idle limit.
    AckActivity {
        /// The `activity_id` of the [`BackendActivity`] that is acknowledged.
        activity_id: i64,
        /// Idle backends with an idle limit. The drone rechecks each after `in_ms` and reports it again if it
        /// is still idle. Only such a report can terminate a backend as idle.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        again: Vec<AskAgain>,
    },
    /// Holdfast only: requests the next page of backends or, after the last, confirms the list took effect.
    AckBackends {},
    /// Holdfast only: requests a backend's output.
    ReadLogs(ReadLogs),
    /// Holdfast only: the ports at the drone's address to which proxies may still route. Sent before any
    /// action if the drone gave its `ip` in the socket URL.
    RoutedPorts(RoutedPorts),
    /// Holdfast only: the response to [`MessageFromDrone::FilesQuery`].
    FilesReply(Numbered<Result<FilesReply, FilesFailure>>),
    /// Holdfast only: a job on a key's files, answered by [`MessageFromDrone::FilesJobDone`].
    FilesJob(Numbered<FilesJob>),
    /// Holdfast only: the response to [`MessageFromDrone::AlarmQuery`].
    AlarmReply(Numbered<AlarmReply>),
    /// Holdfast only: a request about a command in a backend, answered by [`MessageFromDrone::ExecReply`].
    Exec(Numbered<ExecQuery>),
    /// Holdfast only: asks the drone to probe all known controllers and send [`MessageFromDrone::Reach`].
    ProbeControllers {
        /// The probe's number, which increases within a session.
        id: u64,
    },
    /// Holdfast only: replaces the drone's list of cluster addresses. Not acknowledged.
    ClusterAddresses(ClusterAddresses),
    /// Holdfast only: asks the drone to listen on a backend port for a minute, for proxies to test.
    OpenTestPort {
        /// The request's id, which the drone repeats in [`MessageFromDrone::TestPort`].
        id: u64,
    },
    /// Holdfast only: a job on a template's code, answered by [`MessageFromDrone::CodeJobDone`].
    CodeJob(Numbered<CodeJob>),
}

/// The cluster's addresses, which a drone needs to filter the traffic of isolated backends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterAddresses {
    /// The public addresses of the cluster's machines, which backends must not reach.
    pub machines: BTreeSet<IpAddr>,
    /// The addresses from which proxies may connect to backends.
    pub proxy_sources: BTreeSet<IpAddr>,
    /// The addresses where proxies serve visitors. Backends may reach these even if private or in `machines`.
    pub proxy_listeners: BTreeSet<SocketAddr>,
}

/// See [`MessageToDrone::RoutedPorts`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedPorts {
    /// The sorted ports at the drone's IP address whose backends are live or ended less than a ttl ago.
    pub ports: Vec<u16>,
    /// How long a proxy may keep routing to one of the ports after its backend is gone, in milliseconds.
    pub routed_ms: u64,
}

/// One backend of [`MessageToDrone::AckActivity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskAgain {
    /// The backend.
    pub backend: String,
    /// The delay until the drone should recheck the backend, in milliseconds.
    pub in_ms: u64,
}

/// See [`MessageToDrone::Action`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActionMessage {
    /// The id to repeat in [`MessageFromDrone::AckAction`].
    pub action_id: String,
    /// The backend.
    pub backend_id: String,
    /// The drone's numeric id in the cluster.
    pub drone_id: i32,
    /// The action.
    pub action: Action,
    /// Holdfast only: the id of the [`BackendActivity`] that caused this idle termination. If the drone has
    /// seen a connection since, it acknowledges the action without executing it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_as_of: Option<i64>,
    /// Holdfast only: the backend's fencing token, set when terminating one that never reported a state.
    /// A drone with no record of the backend reports it as terminated with this token, freeing the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_token: Option<u64>,
}

/// An instruction to a drone about one backend.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// Start a backend, unless its `soft_terminate_at` has passed.
    Spawn {
        /// The JSON of a [`crate::http::Executable`].
        executable: Value,
        /// The key that the backend holds.
        key: AcquiredKey,
        /// The connection token shared by all users of the backend, if it has one.
        static_token: Option<String>,
        /// Holdfast only: the id of the drone process whose clock the key's deadlines are on. After a restart
        /// the drone has another id, and refuses the spawn.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        incarnation: Option<String>,
    },
    /// End a backend.
    Terminate {
        /// Whether the backend gets a grace period.
        kind: TerminationKind,
        /// The reason to record in the backend's final state.
        reason: TerminationReason,
    },
}

/// A key with its holder's deadlines and fencing token.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AcquiredKey {
    /// The key.
    pub key: KeyConfig,
    /// The lease's deadlines, on the drone's clock.
    pub deadlines: Deadlines,
    /// Fencing token.
    pub token: u64,
}

/// See [`MessageToDrone::RenewKeyResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeyResponse {
    /// The backend.
    pub backend: String,
    /// The new deadlines; `null` if the key was not renewed.
    pub deadlines: Option<Deadlines>,
}

/// See [`MessageToDrone::RenewKeysResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeysResponse {
    /// One result for each key of the request.
    pub keys: Vec<RenewedKey>,
}

/// One key of [`RenewKeysResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewedKey {
    /// The backend.
    pub backend: String,
    /// The new deadlines, if renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deadlines: Option<Deadlines>,
    /// The reason, if the key was not renewed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<RenewRefusal>,
}

/// Why a key was not renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RenewRefusal {
    /// An operator has blocked renewal. The backend runs until its current deadlines.
    RenewalPrevented,
    /// The key no longer belongs to this backend, which must end now.
    NotHolder,
    /// The controllers do not know this backend, which must end now.
    Unknown,
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn messages_are_externally_tagged_as_planes() {
        let message: MessageFromDrone =
            serde_json::from_value(json!({"Heartbeat": {"local_time": 5}})).unwrap();
        assert_eq!(message, MessageFromDrone::Heartbeat(Heartbeat { local_time: 5 }));
        let message: MessageFromDrone =
            serde_json::from_value(json!({"RenewKey": {"backend": "ba-1", "local_time": 5}})).unwrap();
        assert_eq!(
            message,
            MessageFromDrone::RenewKey(RenewKeyRequest {
                backend: "ba-1".into(),
                local_time: 5,
                token: None
            })
        );
        let message: MessageFromDrone = serde_json::from_value(json!({"Draining": {"new": 1}})).unwrap();
        assert_eq!(message, MessageFromDrone::Draining {});
        let activity = MessageFromDrone::BackendActivity(BackendActivity {
            activity_id: 7,
            backends: vec![ActivityItem { backend: "ba-1".into(), token: None, connections: 0, idle_ms: 5 }],
        });
        assert_eq!(
            serde_json::to_value(&activity).unwrap(),
            json!({"BackendActivity": {"activity_id": 7,
                   "backends": [{"backend": "ba-1", "connections": 0, "idle_ms": 5}]}})
        );
        let message = MessageToDrone::Action(ActionMessage {
            action_id: "ak-1".into(),
            backend_id: "ba-1".into(),
            drone_id: 1,
            action: Action::Terminate { kind: TerminationKind::Hard, reason: TerminationReason::External },
            idle_as_of: None,
            scheduled_token: None,
        });
        assert_eq!(
            serde_json::to_value(&message).unwrap(),
            json!({"Action": {"action_id": "ak-1", "backend_id": "ba-1", "drone_id": 1,
                   "action": {"Terminate": {"kind": "hard", "reason": "external"}}}})
        );
        let ack = MessageToDrone::AckActivity { activity_id: 7, again: Vec::new() };
        assert_eq!(serde_json::to_value(&ack).unwrap(), json!({"AckActivity": {"activity_id": 7}}));
        let page: MessageFromDrone = serde_json::from_value(
            json!({"Backends": {"backends": [{"backend": "ba-1", "state": {"status": "loading"}}], "last": true}}),
        )
        .unwrap();
        let listed =
            ListedBackend { backend: "ba-1".into(), token: None, state: Some(BackendState::Loading) };
        assert_eq!(page, MessageFromDrone::Backends(BackendsPage { backends: vec![listed], last: true }));
        assert_eq!(serde_json::to_value(MessageToDrone::AckBackends {}).unwrap(), json!({"AckBackends": {}}));
    }
}
