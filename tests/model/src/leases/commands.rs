//! The commands that the modelled requests become, and the names that stand in them.

use holdfast_keys::RenewKey;
use holdfast_state::backends::{BackendReads, Launch, Spawn};
use holdfast_state::cluster::FormCluster;
use holdfast_state::drones::{FromDrone, HeartbeatItem, Listed, RegisterDrone, ReportStates, StateReport};
use holdfast_state::log::{Command, RenewalPlan};
use holdfast_state::starts::Acquire;
use holdfast_tables::codec::FORMAT_LEVEL_MAX;
use holdfast_tables::{MemState, View};
use holdfast_types::{
    BackendState, BackendStatus, BackendsDigest, DroneId, FencingToken, KeyConfig, Labels, LeaseConfig,
    ListedBackend, Offer,
};

use super::state::{BACKENDS, BackendNumber, Drone, Session};
use super::store::sound;

/// The one key.
pub(crate) const KEY: &str = "k";
/// The drones' cluster.
const CLUSTER: &str = "c";
/// What every backend runs.
pub(crate) const EXECUTABLE: &str = r#"{"command":["x"]}"#;

/// The number that the state machine gives a drone: they register in order.
pub(crate) fn drone_id(drone: Drone) -> DroneId {
    DroneId(i32::from(drone) + 1)
}

pub(crate) fn backend_id(backend: BackendNumber) -> String {
    format!("b{backend}")
}

/// The number in a name.
pub(crate) fn number(name: &str) -> u8 {
    name[1..].parse().unwrap_or_default()
}

pub(crate) fn session_name(session: Session) -> String {
    format!("s{session}")
}

/// The set of these backends.
pub(crate) fn set(ids: impl IntoIterator<Item = impl AsRef<str>>) -> u8 {
    ids.into_iter().fold(0, |set, id| set | 1 << number(id.as_ref()))
}

pub(crate) fn members(set: u8) -> impl Iterator<Item = String> {
    (0..BACKENDS as BackendNumber).filter(move |backend| set & 1 << backend != 0).map(backend_id)
}

fn from_drone(command: FromDrone) -> Command {
    Command::Batch(vec![command])
}

pub(crate) fn form(lease: LeaseConfig, max_ttl_ms: Option<u64>) -> Command {
    Command::FormCluster(FormCluster {
        cluster_id: "cluster".to_owned(),
        token_secret: [0; 32],
        lease,
        terminated_keep_ms: u64::from(u32::MAX),
        key_events_kept: 1,
        format_level: FORMAT_LEVEL_MAX,
        admin_digest: None,
        max_ttl_ms,
    })
}

pub(crate) fn register(
    drone: Drone,
    disk: Session,
    incarnation: Session,
    session: Session,
    digest: Option<BackendsDigest>,
) -> Command {
    Command::RegisterDrone(RegisterDrone {
        cluster: CLUSTER.to_owned(),
        name: format!("d{drone}"),
        pool: String::new(),
        incarnation: format!("i{incarnation}"),
        data_id: Some(format!("m{disk}")),
        address: String::new(),
        session: session_name(session),
        controller: 1,
        // An earlier session may always have been found dead.
        take_over: true,
        offer: Offer::default(),
        own_leases: true,
        digest,
        ..RegisterDrone::default()
    })
}

pub(crate) fn heartbeat(drone: Drone, session: Session, local_time_ms: i64) -> Command {
    Command::Heartbeats(vec![HeartbeatItem {
        drone_id: drone_id(drone),
        session: session_name(session),
        local_time_ms,
        clock_error_ppm: None,
    }])
}

pub(crate) fn acquire(key: &str, drone: Drone, backend: BackendNumber, ttl_ms: Option<u64>) -> Command {
    let spawn = Spawn {
        backend_id: backend_id(backend),
        id_supplied: false,
        cluster: CLUSTER.to_owned(),
        pool: String::new(),
        labels: Labels::new(),
        candidates: vec![drone_id(drone)],
        launch: Launch::from_json(EXECUTABLE.to_owned()),
        lifetime_limit_seconds: None,
        max_idle_seconds: None,
        static_token: None,
        secret_token: String::new(),
        ..Spawn::default()
    };
    let key = KeyConfig { name: key.to_owned(), ..KeyConfig::default() };
    Command::Acquire(Box::new(Acquire { key, spawn: Some(spawn), ttl_ms, ..Acquire::default() }))
}

/// What a controller proposes for one key. It reads the state to which the command is applied, so a round is refused only if the
/// key has expired, and naming it then would change nothing.
pub(crate) fn renew(view: &View<&MemState>, drone: Drone, backend_id: String, token: Option<u64>) -> Command {
    let key = RenewKey { id: backend_id, token: token.map(FencingToken) };
    Command::Batch(sound(RenewalPlan::new(view, drone_id(drone), &[&key])).commands(&[&key]))
}

pub(crate) fn declare_lost(drone: Drone, incarnation: Session) -> Command {
    Command::DeclareDroneLost {
        cluster: CLUSTER.to_owned(),
        drone: format!("d{drone}"),
        incarnation: format!("i{incarnation}"),
    }
}

/// The state that a drone reports or lists.
pub(crate) fn state(is_over: bool) -> BackendState {
    if !is_over {
        return BackendState::Loading;
    }
    let last_status = BackendStatus::Loading;
    BackendState::Terminated {
        last_status,
        termination: None,
        reason: None,
        // Any other end before it is ready makes its key back off, which only refuses acquisitions.
        exit_code: Some(0),
        signal: None,
        message: None,
    }
}

pub(crate) fn report(
    drone: Drone,
    session: Session,
    backend: BackendNumber,
    is_over: bool,
    token: Option<u64>,
) -> Command {
    let report = StateReport {
        backend_id: backend_id(backend),
        state: state(is_over),
        token: token.map(FencingToken),
    };
    from_drone(FromDrone::ReportStates(ReportStates {
        drone_id: drone_id(drone),
        session: session_name(session),
        reports: vec![report],
    }))
}

pub(crate) fn item(backend: BackendNumber, is_over: bool) -> ListedBackend {
    ListedBackend { backend: backend_id(backend), token: None, state: Some(state(is_over)) }
}

/// A part of a list, and not the last: the drone lacks this backend.
pub(crate) fn absent(drone: Drone, session: Session, backend: BackendNumber, token: u64) -> Command {
    from_drone(FromDrone::Listed(Listed {
        drone_id: drone_id(drone),
        session: session_name(session),
        absent: vec![(backend_id(backend), FencingToken(token))],
        ..Listed::default()
    }))
}

/// All that follows from a list, in one entry.
pub(crate) fn listed(
    view: &View<&MemState>,
    drone: Drone,
    session: Session,
    absent: u8,
    received: u8,
) -> Command {
    let token = |id: &String| sound(view.backend(id)).map_or(FencingToken(0), |backend| backend.token);
    from_drone(FromDrone::Listed(Listed {
        drone_id: drone_id(drone),
        session: session_name(session),
        absent: members(absent).map(|id| (id.clone(), token(&id))).collect(),
        ending: Vec::new(),
        received: members(received).collect(),
        last: true,
    }))
}
