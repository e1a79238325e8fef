//! Messages on the drone socket: text frames of JSON, the handshake first, then externally tagged messages.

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
/// Close code of a controller that is shutting down or cannot reach a leader. The drone tries another.
pub const CLOSE_GO_ELSEWHERE: u16 = 4503;
/// Most states in [`BackendReport::earlier`]: `loading`, `starting` and `waiting`.
pub const EARLIER_STATES_MAX: usize = 3;
/// Where a backend listens in its container.
pub const CONTAINER_PORT: u16 = 8080;
/// The label of a drone with a `--mount-base`. Drones that share the storage have the same value.
pub const MOUNT_BASE_LABEL: &str = "holdfast.mount-base";
/// Begins the value of [`MOUNT_BASE_LABEL`] if the drone could not identify the storage. The reason follows.
pub const MOUNT_BASE_UNKNOWN: &str = "unknown: ";

/// `{version, git_hash}`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionInfo {
    /// Crate version.
    pub version: String,
    /// Git hash.
    pub git_hash: String,
}

impl VersionInfo {
    /// This build's.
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
    /// Ours: random, one for each start of the drone's process. A Plane drone has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub incarnation: Option<String>,
    /// Ours: random, one for each data directory, valid on one machine only. A handshake that gives only one of
    /// `incarnation` and `data_id` is refused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub data_id: Option<String>,
    /// Ours.
    #[serde(flatten)]
    pub offer: Offer,
    /// Ours: the drone takes keys with timelines of their own ([`crate::http::RunOptions::lease`]).
    #[serde(default)]
    pub own_leases: bool,
    /// Ours: the digest of the drone's backends, if it can resume without a list. Needs `own_leases`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backends_digest: Option<BackendsDigest>,
    /// Ours: the drone joins messages that come in parts.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub parts: bool,
    /// Ours: the results of the drone's own checks. [`MessageFromDrone::Condition`] brings later ones.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub condition: Option<DroneCondition>,
    /// Ours: the drone knows [`MessageToDrone::Exec`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exec: bool,
    /// Ours: the drone knows a command's `cwd`, `env` and `timeout_ms`, and [`crate::bulk`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exec_options: bool,
    /// Ours: the drone knows [`MessageToDrone::ProbeControllers`] and [`MessageToDrone::OpenTestPort`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reach: bool,
    /// Ours: the drone asks for [`MessageToDrone::ClusterAddresses`].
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
    /// Ours: a drone ends the backends of another cluster id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
    /// Ours: the timeline that the cluster was formed with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseConfig>,
    /// Ours: the longest ttl of any key, in milliseconds. If absent, the expiry of `lease`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_ttl_ms: Option<u64>,
    /// Ours: the drone continues where its last session ended, and sends no list.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub resumed: bool,
    /// Ours: the controller joins messages that come in parts from a drone that has announced `parts` too.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub parts: bool,
    /// Ours: the controller knows [`MessageFromDrone::Condition`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub conditions: bool,
    /// Ours: the controller supports file messages. A drone announces that by `files` in its condition.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub files: bool,
    /// Ours: the controller knows [`FilesQuery::Commit`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub small_saves: bool,
    /// Ours: the controller knows [`MessageFromDrone::BackendReport`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports: bool,
    /// Ours: the controller knows [`MessageFromDrone::AlarmQuery`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub alarms: bool,
    /// Ours: the controller knows [`crate::proxy::MessageFromProxy::InUse`] and [`crate::key_url::Verb::Find`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closes: bool,
    /// Ours: the controller knows [`crate::proxy::MessageFromProxy::Undelivered`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undelivered: bool,
    /// Ours: a proxy that has asked gets [`crate::proxy::MessageToProxy::Certificates`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub certificates: bool,
    /// Ours: a drone that has asked gets [`MessageToDrone::ClusterAddresses`] before any action.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub addresses: bool,
}

/// From the drone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageFromDrone {
    /// Gives the drone's clock; acquisitions start from it.
    Heartbeat(Heartbeat),
    /// Renews one key (Plane's form).
    RenewKey(RenewKeyRequest),
    /// Ours: renews many.
    RenewKeys(RenewKeysRequest),
    /// A backend's new state; repeated until [`MessageToDrone::AckEvent`].
    BackendEvent(BackendEvent),
    /// Ours: the same, with the early states of a start that the drone has held back.
    BackendReport(BackendReport),
    /// The action is durable at the drone or carried out. (A Plane drone acknowledges what it received.)
    AckAction {
        /// Id of the [`ActionMessage`].
        action_id: String,
    },
    /// What a backend uses, as [`crate::http::BackendMetrics`]; only the last is kept, by the controller with the session.
    BackendMetrics(Value),
    /// Ours: this drone is shutting down and takes no new backends; its successor under the same name does. Repeated
    /// until [`MessageToDrone::AckDraining`]. It has no fields, and later ones may be added.
    Draining {},
    /// Ours: which backends have open connections, and for how long the others have had none; repeated until
    /// [`MessageToDrone::AckActivity`]. A session that is not resumed begins with all backends.
    BackendActivity(BackendActivity),
    /// Ours: a page of the list of all backends of which the drone's disk has anything.
    Backends(BackendsPage),
    /// Ours: the answers to [`MessageToDrone::ReadLogs`].
    Logs(LogLines),
    /// Ours: the results of the drone's own checks have changed since it last sent them. Not acknowledged.
    Condition(DroneCondition),
    /// Ours: answered by [`MessageToDrone::FilesReply`].
    FilesQuery(Numbered<FilesQuery>),
    /// Ours: the answer to [`MessageToDrone::FilesJob`].
    FilesJobDone(Numbered<JobResult>),
    /// Ours: answered by [`MessageToDrone::AlarmReply`].
    AlarmQuery(Numbered<AlarmQuery>),
    /// Ours: the answer to [`MessageToDrone::Exec`].
    ExecReply(Numbered<ExecResult>),
    /// Ours: the response to [`MessageToDrone::ProbeControllers`], and to any earlier one.
    Reach(Numbered<Vec<UrlProbe>>),
    /// Ours: the response to [`MessageToDrone::OpenTestPort`].
    TestPort(Numbered<Result<SocketAddr, String>>),
    /// Ours: the response to [`MessageToDrone::CodeJob`].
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
    /// Ours: the fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// See [`MessageFromDrone::RenewKeys`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeysRequest {
    /// The drone's clock, in milliseconds.
    pub local_time: i64,
    /// At most [`crate::limits::RENEW_KEYS_MAX`].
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
    /// The drone's number for this event; only for the acknowledgement.
    pub event_id: i64,
    /// The backend.
    pub backend_id: String,
    /// Its state.
    pub state: BackendState,
    /// The drone's clock, in milliseconds.
    pub timestamp: i64,
    /// Ours: the fencing token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub token: Option<u64>,
}

/// See [`MessageFromDrone::BackendReport`]. All its states are recorded together, and get one [`MessageToDrone::AckEvent`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendReport {
    /// The latest state.
    pub event: BackendEvent,
    /// The states before it, oldest first: at most [`EARLIER_STATES_MAX`], all below `ready`.
    #[serde(default)]
    pub earlier: Vec<BackendState>,
    /// For how long the drone has held back the oldest state, in milliseconds. Unless it is 0, the controller adds no delay.
    #[serde(default)]
    pub held_ms: u64,
}

impl BackendReport {
    /// All its states, oldest first.
    pub fn states(&self) -> impl Iterator<Item = &BackendState> {
        self.earlier.iter().chain([&self.event.state])
    }

    /// The number of its states.
    pub fn state_count(&self) -> usize {
        self.earlier.len() + 1
    }
}

impl From<BackendEvent> for BackendReport {
    fn from(event: BackendEvent) -> Self {
        Self { event, earlier: Vec::new(), held_ms: 0 }
    }
}

/// See [`MessageFromDrone::Backends`]. A drone that gives a `data_id` sends its list once in each session that is not
/// resumed, right after the controller's handshake, one page at a time: it sends the next page when [`MessageToDrone::AckBackends`]
/// acknowledges the one before. A drone that has nothing sends one empty page with `last`. The list takes effect with
/// the last page, and only for the session that sent it; the acknowledgement of the last page says that it took effect.
/// Until then the drone gets no action and no new backend; its renewals and reports are handled meanwhile.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendsPage {
    /// At most [`crate::limits::BACKENDS_PER_PAGE_MAX`]; at most [`crate::limits::BACKENDS_LISTED_MAX`] in all pages.
    pub backends: Vec<ListedBackend>,
    /// Whether this page ends the list.
    pub last: bool,
}

/// See [`MessageFromDrone::BackendActivity`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct BackendActivity {
    /// The drone's number for this message: for the acknowledgement, and for the order. It grows for as long as the
    /// drone's process lives, over all its sessions; the controllers ignore what is older than what they know.
    pub activity_id: i64,
    /// At most [`crate::limits::ACTIVITIES_MAX`].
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
    /// Open TCP connections to it.
    pub connections: u64,
    /// For how long there has been none, in milliseconds when this was sent; means nothing while there are some.
    #[serde(default)]
    pub idle_ms: u64,
}

/// See [`MessageToDrone::ReadLogs`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadLogs {
    /// The controller's number for this request. A later one of the same number takes its place.
    pub id: u64,
    /// The backend.
    pub backend: String,
    /// How many of the last lines are sent first.
    pub tail: usize,
    /// Send what comes later too, until the backend has ended.
    pub follow: bool,
    /// What to read instead. `backend` is then empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<Box<TextSource>>,
}

impl ReadLogs {
    /// Ends a request: there is nothing to send.
    pub fn end(id: u64) -> Self {
        Self { id, backend: String::new(), tail: 0, follow: false, source: None }
    }

    /// Whether it only ends an earlier request.
    pub fn is_end(&self) -> bool {
        self.tail == 0 && !self.follow && self.source.is_none()
    }
}

/// See [`MessageFromDrone::Logs`]. The first message comes at once, even if there are no lines yet.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLines {
    /// That of the request.
    pub id: u64,
    /// Lines without their ends.
    pub lines: Vec<String>,
    /// No more follow.
    pub last: bool,
    /// Why the output could not be read, or not to its end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// To the drone.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum MessageToDrone {
    /// Something to do; repeated until acknowledged.
    Action(ActionMessage),
    /// The event is recorded durably.
    AckEvent {
        /// Number of the [`BackendEvent`].
        event_id: i64,
    },
    /// Answer to [`MessageFromDrone::RenewKey`].
    RenewKeyResponse(RenewKeyResponse),
    /// Answer to [`MessageFromDrone::RenewKeys`].
    RenewKeysResponse(RenewKeysResponse),
    /// Ours: the controllers have recorded durably that the drone is shutting down.
    AckDraining {},
    /// Ours: the activity is recorded durably, or none of its backends has an idle limit.
    AckActivity {
        /// Number of the [`BackendActivity`].
        activity_id: i64,
        /// Idle backends that have a limit. After `in_ms` the drone looks again at each, and reports it in a new
        /// message if it is still idle. Only such a message ends a backend as idle.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        again: Vec<AskAgain>,
    },
    /// Ours: the controller wants the next page of the list of backends or, after the last page, the list has taken
    /// effect.
    AckBackends {},
    /// Ours: the controller wants a backend's output.
    ReadLogs(ReadLogs),
    /// Ours: the ports of the drone's address to which proxies may still route. A drone asks by giving its `ip` in the URL of its
    /// socket, and gets this before any action of that session.
    RoutedPorts(RoutedPorts),
    /// Ours: the answer to [`MessageFromDrone::FilesQuery`].
    FilesReply(Numbered<Result<FilesReply, FilesFailure>>),
    /// Ours: answered by [`MessageFromDrone::FilesJobDone`].
    FilesJob(Numbered<FilesJob>),
    /// Ours: the answer to [`MessageFromDrone::AlarmQuery`].
    AlarmReply(Numbered<AlarmReply>),
    /// Ours: answered by [`MessageFromDrone::ExecReply`].
    Exec(Numbered<ExecQuery>),
    /// Ours: asks to try every known controller, and to respond with [`MessageFromDrone::Reach`].
    ProbeControllers {
        /// Grows within a session.
        id: u64,
    },
    /// Ours: replaces the last such message. It is not acknowledged.
    ClusterAddresses(ClusterAddresses),
    /// Ours: asks to listen like a backend for a minute, so that proxies can test their path to the drone.
    OpenTestPort {
        /// Repeated in [`MessageFromDrone::TestPort`].
        id: u64,
    },
    /// Ours: the drone responds with [`MessageFromDrone::CodeJobDone`].
    CodeJob(Numbered<CodeJob>),
}

/// What a drone must know of the cluster to filter the traffic of isolated backends.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterAddresses {
    /// The public addresses of the cluster's machines, which backends must not reach.
    pub machines: BTreeSet<IpAddr>,
    /// The addresses from which proxies may connect to backends.
    pub proxy_sources: BTreeSet<IpAddr>,
    /// Where proxies serve visitors. Backends may connect there, even to a private address or a machine's.
    pub proxy_listeners: BTreeSet<SocketAddr>,
}

/// See [`MessageToDrone::RoutedPorts`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutedPorts {
    /// Of backends that have not terminated, or did so within a ttl, on whichever drone; in ascending order.
    pub ports: Vec<u16>,
    /// How long a proxy may still use a route to one of them if its backend is gone now, in milliseconds.
    pub routed_ms: u64,
}

/// One backend of [`MessageToDrone::AckActivity`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AskAgain {
    /// The backend.
    pub backend: String,
    /// After how long, in milliseconds.
    pub in_ms: u64,
}

/// See [`MessageToDrone::Action`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ActionMessage {
    /// For the acknowledgement.
    pub action_id: String,
    /// The backend.
    pub backend_id: String,
    /// The drone's number.
    pub drone_id: i32,
    /// The action.
    pub action: Action,
    /// Ours: the backend is to end because the [`BackendActivity`] of this number said that it was idle. A drone that
    /// has seen a connection since acknowledges the action and does not carry it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_as_of: Option<i64>,
    /// Ours: the fencing token of a backend that is to end, if no drone has reported a state of it. A drone that has no
    /// trace of the backend reports it as terminated, which frees its key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scheduled_token: Option<u64>,
}

/// Something that a drone must do.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum Action {
    /// Start a backend, unless its `soft_terminate_at` has passed.
    Spawn {
        /// [`crate::http::Executable`].
        executable: Value,
        /// The key it holds.
        key: AcquiredKey,
        /// One token for all connections.
        static_token: Option<String>,
        /// Ours: the incarnation whose clock the deadlines are of. A drone refuses a spawn for another one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        incarnation: Option<String>,
    },
    /// End a backend.
    Terminate {
        /// Whether the backend gets a grace period.
        kind: TerminationKind,
        /// For the backend's final state.
        reason: TerminationReason,
    },
}

/// A key as its holder gets it.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct AcquiredKey {
    /// The key.
    pub key: KeyConfig,
    /// In the drone's time.
    pub deadlines: Deadlines,
    /// Fencing token.
    pub token: u64,
}

/// See [`MessageToDrone::RenewKeyResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeyResponse {
    /// The backend.
    pub backend: String,
    /// The new deadlines; `null` if it was not renewed.
    pub deadlines: Option<Deadlines>,
}

/// See [`MessageToDrone::RenewKeysResponse`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RenewKeysResponse {
    /// One for each key of the request.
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
    /// Why not, otherwise.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refused: Option<RenewRefusal>,
}

/// Why a key was not renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RenewRefusal {
    /// An operator prevents the renewal. The deadlines stand, and the backend ends on them.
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
