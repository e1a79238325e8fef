//! What one client may have open, and what the listener for the internet serves.

use crate::common::{Drone, Server, free_addr, process};
use holdfast_controller::config::Access;
use reqwest::StatusCode;
use serde_json::{Value, json};

fn assert_overloaded((status, answer): (StatusCode, Value), what: &str) {
    assert_eq!(
        (status, &answer["code"]),
        (StatusCode::SERVICE_UNAVAILABLE, &json!("Overloaded")),
        "{answer}"
    );
    assert!(answer["message"].as_str().unwrap().contains(what), "{answer}");
}

#[tokio::test]
async fn acquisitions_and_status_streams_are_counted_for_each_client() {
    let server = Server::start_with(Access::Open, |settings| settings.connects_per_client = 1).await;
    let acquire = |wait_ms: u64| json!({"name": "job", "holder": "h", "wait_ms": wait_ms});
    let (status, held) = server.post("/ctrl/key/acquire", &acquire(0)).await;
    assert_eq!(status, StatusCode::OK);
    let waits = server.clone();
    let waiting = tokio::spawn(async move { waits.post("/ctrl/key/acquire", &acquire(60_000)).await.0 });
    while !server.text("/metrics", &[]).await.contains("{kind=\"requests that wait for a key or a drone\"} 1")
    {
    }
    let refused = server.post("/ctrl/key/acquire", &acquire(0)).await;
    assert_overloaded(refused, "the address 127.0.0.1 has 1 connects in progress");
    let held = json!({"name": "job", "token": held["token"]});
    assert_eq!(server.post("/ctrl/key/release", &held).await.0, StatusCode::OK);
    assert_eq!(waiting.await.unwrap(), StatusCode::OK);

    let _drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    server.wait_for_drone("dr-a").await;
    let (_, connected) = server.post("/ctrl/connect", &json!({"spawn_config": process()})).await;
    let stream = format!("/pub/b/{}/status-stream", connected["backend_id"].as_str().unwrap());
    let open = server.answer("GET", &stream, &[], None).await;
    assert_eq!(open.status(), StatusCode::OK);
    assert_overloaded(server.get(&stream).await, "127.0.0.1 has 1 status streams");
    drop(open);
    server.stop().await;
}

#[tokio::test]
async fn one_client_does_not_take_all_watches() {
    let server = Server::start_with(Access::Open, |settings| settings.connects_per_client = 33).await;
    let mut open = Vec::new();
    for _ in 0..32 {
        open.push(server.answer("GET", "/ctrl/keys/watch?renewals=true", &[], None).await);
    }
    assert_overloaded(server.get("/ctrl/keys/watch?renewals=true").await, "has 32 watches with renewals");
    open.push(server.answer("GET", "/ctrl/keys/watch", &[], None).await);
    assert!(open.iter().all(|watch| watch.status() == StatusCode::OK));
    assert_overloaded(server.get("/ctrl/keys/watch").await, "the address 127.0.0.1 has 33 watches");
    server.stop().await;
}

/// A drone has 16 readers of output for all clients.
#[tokio::test]
async fn one_client_does_not_take_all_readers_of_a_drone() {
    let (server, mut drone) = Server::start_with_drone().await;
    let (_, connected) = server.post("/ctrl/connect", &json!({"spawn_config": process()})).await;
    let logs = format!("/ctrl/b/{}/logs?follow=true", connected["backend_id"].as_str().unwrap());
    let mut open = Vec::new();
    for _ in 0..4 {
        let (asking, logs) = (server.clone(), logs.clone());
        let reader = tokio::spawn(async move { asking.answer("GET", &logs, &[], None).await });
        let asked = drone.next("ReadLogs").await;
        drone.send(&json!({"Logs": {"id": asked["id"], "lines": ["one"], "last": false}})).await;
        open.push(reader.await.unwrap());
    }
    assert_overloaded(server.get(&logs).await, "on dr-a, the address 127.0.0.1 has 4 readers");
    drop(open);
    server.stop().await;
}

#[tokio::test]
async fn the_listener_for_the_internet_serves_pub_alone() {
    let public = free_addr();
    let server = Server::start_with(Access::Open, |settings| settings.pub_listen = Some(public)).await;
    let ask = async |path: &str| {
        holdfast_test_support::http::client().get(format!("http://{public}{path}")).send().await.unwrap()
    };
    for path in ["/ctrl/status", "/ctrl/ready", "/metrics", "/"] {
        assert_eq!(ask(path).await.status(), StatusCode::NOT_FOUND, "{path}");
    }
    let health = ask("/pub/health").await;
    assert_eq!(health.status(), StatusCode::OK);
    assert_eq!(health.headers()["access-control-allow-origin"], "*");
    assert!(!health.headers().contains_key("x-holdfast-leader"), "{health:?}");
    server.stop().await;
}
