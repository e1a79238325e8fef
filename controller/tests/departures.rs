//! Drones that close their sockets or fall silent.

use crate::common::{Drone, Server, process};
use holdfast_keys::KeyReads;
use holdfast_types::KeyName;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

async fn connect(server: &Server, key: &str) -> Value {
    let (status, answer) =
        server.post("/ctrl/connect", &json!({"key": {"name": key}, "spawn_config": process()})).await;
    assert!(status.is_success(), "{answer}");
    answer
}

/// The drones that get new keys, at any of the controllers.
async fn chosen(servers: &[Server], prefix: &str) -> BTreeSet<String> {
    let mut drones = BTreeSet::new();
    for (number, server) in servers.iter().cycle().take(12).enumerate() {
        drones.insert(
            connect(server, &format!("{prefix}-{number}")).await["drone"].as_str().unwrap().to_owned(),
        );
    }
    drones
}

/// Plane's test `backend_action_resent_if_not_acked` does this.
#[tokio::test]
async fn a_spawn_that_was_acknowledged_just_before_the_close_is_not_sent_again() {
    let server = Server::start().await;
    for round in 0..20 {
        let mut drone = Drone::connect(&server, "dr-a", None, "").await;
        server.wait_for_drone("dr-a").await;
        let backend = connect(&server, &format!("k-{round}")).await["backend_id"].clone();
        let action = drone.next("Action").await;
        assert_eq!(action["backend_id"], backend, "round {round}");
        drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;
    }
    server.stop().await;
}

#[tokio::test]
async fn an_end_that_was_reported_just_before_the_close_frees_the_key() {
    let (server, mut drone) = Server::start_with_drone().await;
    let answer = connect(&server, "k").await;
    let state = json!({"status": "terminated", "last_status": "ready"});
    let event = json!({"event_id": 1, "backend_id": answer["backend_id"], "state": state, "timestamp": 0,
                       "token": answer["fencing_token"]});
    drone.send(&json!({"BackendEvent": event})).await;
    drop(drone);
    crate::common::wait_until("the key is free", || {
        server.store.local().view.key(KeyName { namespace: "", name: "k" }).unwrap().is_none()
    })
    .await;
    server.stop().await;
}

#[tokio::test]
async fn a_drone_that_is_gone_gets_no_key_while_another_can_take_it() {
    let servers = Server::start_cluster(3).await;
    let mut drones = Vec::new();
    for (name, server) in ["dr-stays", "dr-silent", "dr-closes"].into_iter().zip(&servers) {
        drones.push(Drone::connect(server, name, Some("one"), "").await);
        futures::future::join_all(servers.iter().map(|server| server.wait_for_drone(name))).await;
    }
    let closing = drones.pop().unwrap();
    let mut falling_silent = drones.pop().unwrap();

    drop(closing);
    // The close reaches the controllers through the log and leaves no record to wait for. This is less than
    // the time between two heartbeats, so the drone does not count as silent yet.
    sleep(Duration::from_secs(1)).await;
    assert!(!chosen(&servers, "closed").await.contains("dr-closes"));
    falling_silent.stop_heartbeats();
    // It answers pings, so its socket stays open.
    let _silent = falling_silent.in_background();
    sleep(Duration::from_millis(4_500)).await;
    assert_eq!(chosen(&servers, "silent").await, ["dr-stays".to_owned()].into());

    drop(drones);
    sleep(Duration::from_millis(200)).await;
    assert!(!chosen(&servers, "last").await.is_empty(), "one that may come back is better than none");
    futures::future::join_all(servers.iter().map(Server::stop)).await;
}

#[tokio::test]
async fn a_controller_that_has_stalled_does_not_take_its_drones_for_silent() {
    let (server, mut drone) = Server::start_with_drone().await;
    drone.stop_heartbeats();
    // The sessions run on this thread.
    std::thread::sleep(Duration::from_millis(5_500));
    sleep(Duration::from_millis(200)).await;
    drone.send(&json!({"RenewKeys": {"local_time": 1, "keys": []}})).await;
    drone.next("RenewKeysResponse").await;
    server.stop().await;
}
