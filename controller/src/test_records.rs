//! Records of the state, for the tests of this crate. Each test changes only the fields that it is about.

use holdfast_api::{KeyConfig, StartCause};
use holdfast_state::backends::{
    BackendDrone, BackendRecord, DroneRecord, DroneSession, HeartbeatRecord, StartRecord, Workload,
};
use holdfast_tables::ClusterRecord;
use holdfast_types::{DroneId, FencingToken};

/// A cluster with the default lease.
pub fn cluster() -> ClusterRecord {
    ClusterRecord {
        cluster_id: "x".into(),
        token_secret: [0; 32],
        lease: holdfast_api::LeaseConfig::default(),
        terminated_keep_ms: 0,
        key_events_kept: 1,
        max_ttl_ms: None,
    }
}

/// A drone that is in no pool, is connected to controller 1, and has not sent a heartbeat yet.
pub fn drone() -> DroneRecord {
    DroneRecord {
        cluster: "c:1".into(),
        name: "dr-a".into(),
        incarnation: "i".into(),
        data_id: Some("m".into()),
        session: DroneSession {
            id: "s".into(),
            registered_index: 1,
            is_listed: true,
            controller: 1,
            ..DroneSession::default()
        },
        ..DroneRecord::default()
    }
}

pub fn heartbeat(at_ms: u64, term: u64) -> HeartbeatRecord {
    HeartbeatRecord { at_ms, term, local_time_ms: 0, clock_error_ppm: None }
}

/// A drone whose clock the controller `member` has measured as `percent` too fast, in a heartbeat at `at_ms`.
pub fn measured_drone(member: u64, percent: i32, at_ms: u64) -> DroneRecord {
    let mut drone = drone();
    drone.session.controller = member;
    drone.heartbeat =
        Some(HeartbeatRecord { clock_error_ppm: Some(percent * 10_000), ..heartbeat(at_ms, 1) });
    drone
}

/// A first start from the template `app`.
pub fn start(cause: StartCause) -> StartRecord {
    StartRecord {
        workload: Workload::Template("app".into()),
        memory_bytes: 0,
        previous: None,
        failed_on: Vec::new(),
        cut_short_on: None,
        suspects: Vec::new(),
        never_ready: 0,
        crashes: 0,
        is_evidence: false,
        files: None,
        cause,
    }
}

/// A backend of drone 1 without limits and without a status.
pub fn backend() -> BackendRecord {
    BackendRecord {
        key: KeyConfig { name: "k".into(), ..KeyConfig::default() },
        drone: BackendDrone { id: DroneId(1), data_id: Some("m".into()), ..BackendDrone::default() },
        token: FencingToken(9),
        ..BackendRecord::default()
    }
}
