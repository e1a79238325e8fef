//! A drone's keys are renewed as a round, which its socket does not show. So are a client's locks.

use crate::common::{Drone, Server, process};
use crate::watch::Watch;
use holdfast_keys::{KeyReads, Round};
use holdfast_types::{DroneId, KeyName};
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;

const NAME: &str = "dr-a";
const KEYS: [&str; 3] = ["a", "b", "c"];
const GRANTED: &str = "granted";

/// A drone whose backends hold [`KEYS`] and have been renewed once, and the items that renew them.
async fn with_a_round(server: &Server) -> (Drone, Vec<Value>) {
    let mut drone = Drone::connect(server, NAME, Some("one"), "").await;
    server.wait_for_drone(NAME).await;
    let mut items = Vec::new();
    for (event_id, name) in (1..).zip(KEYS) {
        let request = json!({"key": {"name": name}, "spawn_config": process()});
        let held = server.connect(&request).await;
        let (backend, token) =
            (held["backend_id"].as_str().unwrap(), held["fencing_token"].as_u64().unwrap());
        let action = drone.next("Action").await;
        drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;
        drone.report(event_id, backend, json!({"status": "ready", "address": "127.0.0.1:9"}), token).await;
        items.push(json!({"backend": backend, "token": token}));
    }
    assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
    (drone, items)
}

/// Returns [`GRANTED`] or the refusal for each item.
async fn renew(drone: &mut Drone, items: &[Value]) -> Vec<String> {
    // A renewal in the same millisecond as the last one would move no expiry.
    tokio::time::sleep(Duration::from_millis(10)).await;
    drone.send(&json!({"RenewKeys": {"local_time": 5, "keys": items}})).await;
    let response = drone.next("RenewKeysResponse").await;
    let keys = response["keys"].as_array().unwrap().iter().zip(items);
    keys.map(|(key, item)| {
        assert_eq!(key["backend"], item["backend"]);
        assert_eq!(key["deadlines"].is_null(), key["refused"].is_string(), "{key}");
        key["refused"].as_str().unwrap_or(GRANTED).to_owned()
    })
    .collect()
}

fn round(server: &Server) -> Round {
    let rounds = server.store.local().view.rounds(DroneId(1)).unwrap().rounds;
    assert_eq!(rounds.len(), 1, "{rounds:?}");
    rounds[0]
}

fn expiries(server: &Server) -> [u64; 3] {
    KEYS.map(|name| {
        server.store.local().view.key(KeyName { namespace: "", name }).unwrap().unwrap().expires_at_ms
    })
}

#[tokio::test]
async fn a_drones_keys_are_renewed_as_one_round_that_outlasts_its_session() {
    let server = Server::start().await;
    let (mut drone, items) = with_a_round(&server).await;
    let first = round(&server);
    assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
    let second = round(&server);
    drop(drone);

    let mut drone = Drone::unlisted(&server, NAME, Some("one"), "").await;
    drone.list(json!(items)).await;
    assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
    let third = round(&server);
    for (before, after) in [(first, second), (second, third)] {
        assert_eq!((after.members, after.serial), (3, first.serial));
        assert!(after.expires_at_ms > before.expires_at_ms, "{before:?} {after:?}");
    }
    assert_eq!(expiries(&server), [third.expires_at_ms; 3]);
    server.stop().await;
}

#[tokio::test]
async fn a_prevented_key_is_refused_while_the_rest_of_its_round_is_renewed() {
    let server = Server::start().await;
    let (mut drone, items) = with_a_round(&server).await;
    assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
    let before = round(&server);
    assert_eq!(server.post("/ctrl/key/prevent-renewal", &json!({"name": "b"})).await.0, StatusCode::OK);
    assert_eq!(renew(&mut drone, &items).await, [GRANTED, "renewal_prevented", GRANTED]);
    let after = round(&server);
    assert!(after.members == 2 && after.expires_at_ms > before.expires_at_ms, "{before:?} {after:?}");
    assert_eq!(expiries(&server), [after.expires_at_ms, before.expires_at_ms, after.expires_at_ms]);

    assert_eq!(server.post("/ctrl/key/allow-renewal", &json!({"name": "b"})).await.0, StatusCode::OK);
    assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
    assert_eq!(round(&server).members, 3);
    server.stop().await;
}

#[tokio::test]
async fn a_watch_sees_the_renewal_of_each_key_of_a_round() {
    let server = Server::start().await;
    let (mut drone, items) = with_a_round(&server).await;
    let mut watch = Watch::open(&server, "", "renewals=true").await;
    // A key that was told twice would show up in the second turn, with the earlier expiry.
    for _ in 0..2 {
        assert_eq!(renew(&mut drone, &items).await, [GRANTED; 3]);
        let mut events = Vec::new();
        for _ in KEYS {
            events.push(watch.next().await.unwrap());
        }
        events.sort_by_key(|event| event["token"].as_u64());
        for ((event, item), name) in events.iter().zip(&items).zip(KEYS) {
            let (_, key) = server.get(&format!("/ctrl/key?name={name}")).await;
            assert_eq!(
                (&event["kind"], &event["name"], &event["token"], &event["expires_at"]),
                (&json!("renewed"), &json!(name), &item["token"], &key["expires_at"])
            );
        }
    }
    server.stop().await;
}

async fn lock(server: &Server, name: &str, ttl_ms: Option<u64>) -> Value {
    let (status, lease) =
        server.post("/ctrl/key/acquire", &json!({"name": name, "holder": "h", "ttl_ms": ttl_ms})).await;
    assert_eq!(status, StatusCode::OK, "{lease}");
    json!({"name": name, "token": lease["token"]})
}

async fn renew_round(server: &Server, request: Value) -> Value {
    tokio::time::sleep(Duration::from_millis(10)).await;
    let (status, response) = server.post("/ctrl/key/renew-round", &request).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    response
}

#[tokio::test]
async fn each_lock_of_a_round_gets_what_its_single_renewal_gets() {
    let server = Server::start().await;
    let mut keys = Vec::new();
    for (name, ttl_ms) in [("a", None), ("b", Some(50_000)), ("prevented", None), ("released", None)] {
        keys.push(lock(&server, name, ttl_ms).await);
    }
    renew_round(&server, json!({"round": "first", "keys": keys})).await;
    server.post("/ctrl/key/prevent-renewal", &json!({"name": "prevented"})).await;
    server.post("/ctrl/key/release", &keys[3]).await;
    let mut renewed = Vec::new();
    for key in &keys[..2] {
        let mut lease = server.post("/ctrl/key/renew", key).await.1;
        lease["tokens"] = json!([lease.as_object_mut().unwrap().remove("token")]);
        renewed.push(lease);
    }
    let expected = json!({"renewed": renewed, "prevented": [keys[2]["token"]], "lost": [keys[3]["token"]]});
    for round in ["first", "first", "second"] {
        assert_eq!(renew_round(&server, json!({"round": round, "keys": keys})).await, expected);
    }
    let foreign = renew_round(&server, json!({"round": "first", "namespace": "other", "keys": keys})).await;
    assert_eq!(foreign["lost"], Value::from_iter(keys.iter().map(|key| key["token"].clone())));
    server.stop().await;
}

#[tokio::test]
async fn a_round_of_locks_renews_no_backends_key_and_is_bounded() {
    let server = Server::start().await;
    let (_drone, items) = with_a_round(&server).await;
    let key = json!({"name": "a", "token": items[0]["token"]});
    let response = renew_round(&server, json!({"round": "r", "keys": [key, key]})).await;
    assert_eq!(response, json!({"renewed": [], "prevented": [], "lost": [key["token"]]}));
    for (request, field) in [
        (json!({"round": "", "keys": []}), "round"),
        (json!({"round": "r", "namespace": "a\0b", "keys": []}), "namespace"),
        (json!({"round": "r", "keys": [{"name": "a\0b", "token": 1}]}), "name"),
        (json!({"round": "r", "keys": vec![key; 3001]}), "keys"),
    ] {
        let (status, refusal) = server.post("/ctrl/key/renew-round", &request).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{refusal}");
        assert!(refusal["message"].as_str().unwrap().starts_with(field), "{refusal}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_watch_sees_the_renewal_of_each_lock_of_a_round() {
    let server = Server::start().await;
    let keys = [lock(&server, "a", None).await, lock(&server, "b", None).await];
    let mut watch = Watch::open(&server, "", "renewals=true").await;
    for _ in 0..3 {
        renew_round(&server, json!({"round": "r", "keys": keys})).await;
        let mut events = [watch.next().await.unwrap(), watch.next().await.unwrap()];
        events.sort_by_key(|event| event["token"].as_u64());
        for (event, name) in events.iter().zip(KEYS) {
            let (_, key) = server.get(&format!("/ctrl/key?name={name}")).await;
            assert_eq!(
                (&event["kind"], &event["name"], &event["expires_at"]),
                (&json!("renewed"), &json!(name), &key["expires_at"])
            );
        }
    }
    server.stop().await;
}
