//! What these tests share.

use holdfast_api::BackendState;
use holdfast_api::drone::AcquiredKey;
use holdfast_api::http::{ConnectRequest, ConnectResponse};
use holdfast_tests::harness::{Cluster, LONG, SHORT, wait_until};
pub use holdfast_tests::sim_drone::{ADDRESS, exited};
use holdfast_tests::sim_drone::{Identity, LocalClock, SimDrone, SpawnSeen};
use std::time::Duration;

/// An action that is due comes within this.
pub const SOON: Duration = SHORT;

/// A request that lets any drone of the cluster be chosen. Nothing is run by simulated drones.
pub fn request(cluster: &Cluster, key: &str) -> ConnectRequest {
    holdfast_tests::load::request(&cluster.name, key)
}

/// A connect that must succeed.
pub async fn connect(cluster: &Cluster, key: &str) -> ConnectResponse {
    let answer = cluster.client().connect_key(&request(cluster, key)).await;
    answer.unwrap_or_else(|e| panic!("connect {key}: {e}"))
}

/// A drone at any controller, with heartbeats going.
pub async fn drone(cluster: &Cluster, identity: &Identity, clock: &LocalClock) -> SimDrone {
    let mut drone = SimDrone::connect_any(&cluster.urls(), identity, LONG).await.expect("a session");
    drone.start_heartbeats(*clock, Duration::from_millis(100));
    drone
}

/// Acknowledges a spawn and reports the backend ready.
pub async fn start_backend(drone: &mut SimDrone, spawn: &SpawnSeen) {
    let token = Some(spawn.key.token);
    drone.ack(&spawn.action_id).await.unwrap();
    drone.report_and_wait(&spawn.backend_id, token, BackendState::Loading, SOON).await.unwrap();
    let ready = BackendState::Ready { address: ADDRESS };
    drone.report_and_wait(&spawn.backend_id, token, ready, SOON).await.unwrap();
}

/// Connects and lets the drone start the backend.
pub async fn hold(cluster: &Cluster, drone: &mut SimDrone, key: &str) -> (ConnectResponse, AcquiredKey) {
    let answer = connect(cluster, key).await;
    assert!(answer.spawned, "{key} was held already: {answer:?}");
    let spawn = drone.next_spawn(SOON).await.expect("the spawn");
    assert_eq!((&spawn.backend_id, spawn.key.token), (&answer.backend_id, answer.fencing_token));
    start_backend(drone, &spawn).await;
    (answer, spawn.key)
}

/// Nothing that was due for the drone before now is due any more: a controller sends what is due in the order of the log, and
/// the next to come is the spawn of a key that is acquired now.
pub async fn assert_nothing_due(cluster: &Cluster, drone: &mut SimDrone, key: &str) {
    let answer = connect(cluster, key).await;
    let next = drone.next_action(SOON).await.expect("the spawn");
    assert_eq!(next.backend_id, answer.backend_id, "{next:?} was due before it");
    drone.ack(&next.action_id).await.unwrap();
}

/// Waits until a key has another holder than `token` or none, and gives the cluster time at which that was seen: no
/// earlier than it happened.
pub async fn gone_at(cluster: &Cluster, key: &str, token: u64, timeout: Duration) -> u64 {
    wait_until(&format!("{key} is lost to token {token}"), timeout, async || match cluster.key(key).await {
        Some(held) if held.token == token => Err(held),
        _ => Ok(cluster.info().await.cluster_time),
    })
    .await
}
