//! What a connect promises about its token, its user and its URL.

use crate::common::{CLUSTER, Client, Drone, Server, process};
use crate::proxies::report;
use serde_json::{Value, json};
use std::time::Duration;

async fn with_drone() -> (Server, Drone) {
    let (server, drone) = Server::start_with_drone().await;
    (server, drone)
}

/// A connect to the key `k`, with more fields in it and in its `spawn_config`.
fn body(mut fields: Value, mut spawn: Value) -> Value {
    spawn.as_object_mut().unwrap().append(process().as_object_mut().unwrap());
    (fields["key"], fields["spawn_config"]) = (json!({"name": "k"}), spawn);
    fields
}

async fn ready(server: &Server, drone: &mut Drone, body: &Value) -> Value {
    let connected = server.connect(body).await;
    report(drone, 1, &connected, json!({"status": "ready", "address": "127.0.0.1:4000"})).await;
    connected
}

async fn route(server: &Server, connected: &Value) -> Value {
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
    let mut proxy = Client::open(server, &format!("/ctrl/c/{CLUSTER}/proxy-socket"), Some(handshake)).await;
    proxy.send(&json!({"RouteInfoRequest": {"token": connected["token"]}})).await;
    proxy.next("RouteInfoResponse").await["route_info"].clone()
}

async fn is_refused(server: &Server, body: String, field: &str) {
    let (status, error) = server.send_raw("/ctrl/connect", body).await;
    assert!(
        status.as_u16() == 400 && error["message"].as_str().unwrap().starts_with(field),
        "{status} {error}"
    );
}

#[tokio::test]
async fn a_token_lives_as_long_as_its_connect_asks() {
    let (server, mut drone) = with_drone().await;
    let usual = ready(&server, &mut drone, &body(json!({}), json!({}))).await;
    let long = server.connect(&body(json!({"token_ttl_ms": 86_400_000}), json!({}))).await;
    let short = server.connect(&body(json!({"token_ttl_ms": 1_000}), json!({}))).await;
    let left_ms = |connected: &Value| {
        connected["token_expires_at_ms"].as_u64().unwrap().saturating_sub(server.store.local().now_ms)
    };
    assert_eq!([&usual, &long].map(|connected| left_ms(connected).div_ceil(600_000)), [6, 144]);
    crate::common::wait_until("the short token's expiry", || left_ms(&short) == 0).await;
    assert_eq!(route(&server, &short).await, Value::Null);
    assert_eq!(route(&server, &long).await["backend_id"], usual["backend_id"]);
    for ttl_ms in [0, u64::MAX] {
        is_refused(&server, body(json!({"token_ttl_ms": ttl_ms}), json!({})).to_string(), "token_ttl_ms")
            .await;
    }
    server.stop().await;
}

#[tokio::test]
async fn a_backend_learns_exactly_what_the_connect_said_or_it_is_refused() {
    let (server, mut drone) = with_drone().await;
    let deep = |levels| (0..levels).fold(json!(1), |inner, _| json!({"a": inner}));
    let auth = json!({"deep": deep(99), "id": u64::MAX, "at": 1.071_566_039_146_582_6e-75, "whole": 300.0});
    let connected =
        ready(&server, &mut drone, &body(json!({"user": "Zoë Ann", "auth": auth}), json!({}))).await;
    let route = route(&server, &connected).await;
    assert_eq!((&route["user"], &route["user_data"]), (&json!("Zoë Ann"), &auth));
    for (fields, field) in [(json!({"user": "ann "}), "user"), (json!({"auth": deep(101)}), "auth")] {
        is_refused(&server, body(fields, json!({})).to_string(), field).await;
    }
    is_refused(&server, r#"{"key": {"name": "k"}, "auth": {"id": 18446744073709551617}}"#.into(), "auth")
        .await;
    server.stop().await;
}

#[tokio::test]
async fn what_a_static_token_cannot_carry_is_refused() {
    let (server, mut drone) = with_drone().await;
    let fields = [("user", json!("ann")), ("auth", json!({"a": 1})), ("token_ttl_ms", json!(60_000))];
    let is_static = json!({"use_static_token": true});
    for (field, value) in &fields {
        is_refused(&server, body(json!({*field: value}), is_static.clone()).to_string(), field).await;
    }
    let connected = ready(&server, &mut drone, &body(json!({}), is_static)).await;
    assert_eq!((&connected["spawned"], connected.get("token_expires_at_ms")), (&json!(true), None));
    // Also if the request does not know that the backend has one.
    for (field, value) in &fields {
        is_refused(&server, body(json!({*field: value}), json!({})).to_string(), field).await;
    }
    let (status, error) =
        server.post("/ctrl/b/revoke", &json!({"backend_id": connected["backend_id"], "user": "ann"})).await;
    assert!(
        status.is_client_error() && error["message"].as_str().unwrap().contains("static"),
        "{status} {error}"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_connect_restarts_the_idle_time() {
    let (server, mut drone) = with_drone().await;
    let body = body(json!({}), json!({"max_idle_seconds": 3}));
    let connected = ready(&server, &mut drone, &body).await;
    let reading = drone.in_background();
    tokio::time::sleep(Duration::from_millis(3_100)).await;
    let before = server.store.local().applied;
    let connects = futures::future::join_all((0..100).map(|_| server.connect(&body))).await;
    assert!(connects.iter().all(|connected| connected["spawned"] == false));
    assert!(server.store.local().applied - before < 50, "connects share their entries");
    let mut drone = reading.stop_reading().await;
    let idle = json!({"backend": connected["backend_id"], "connections": 0, "idle_ms": 60_000});
    drone.send(&json!({"BackendActivity": {"activity_id": 1, "backends": [idle]}})).await;
    let acknowledged = drone.next("AckActivity").await;
    assert_eq!(acknowledged["again"][0]["backend"], connected["backend_id"], "it was ended: {acknowledged}");
    server.stop().await;
}

#[tokio::test]
async fn the_liveness_check_reaches_the_drone() {
    let (server, mut drone) = with_drone().await;
    is_refused(&server, body(json!({}), json!({"live": {"http": "up"}})).to_string(), "spawn_config.live")
        .await;
    let live = json!({"http": "/up", "every_seconds": 2, "failures": 4});
    server.connect(&body(json!({}), json!({"live": live}))).await;
    assert_eq!(drone.next("Action").await["action"]["Spawn"]["executable"]["run_options"]["live"], live);
    server.stop().await;
}
