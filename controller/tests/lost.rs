//! An operator declares that the machine of a drone is dead.

use crate::common::{CLUSTER, Drone, Server, process};
use futures::StreamExt;
use holdfast_api::drone::{CLOSE_DECLARED_LOST, CLOSE_NAME_TAKEN};
use holdfast_state::drones::LOST_BACKENDS_PER_ENTRY_MAX;
use holdfast_state::entry::{Idempotency, IdempotencyReads, Outcome};
use holdfast_state::log::{Command, Proposal};
use serde_json::{Value, json};
use std::time::Duration;

fn path(drone: &str) -> String {
    format!("/ctrl/c/{CLUSTER}/d/{drone}/lost")
}

async fn connect(server: &Server) -> Value {
    let request = json!({"key": {"name": "k"}, "spawn_config": process(), "wait_ms": 0});
    server.connect(&request).await
}

/// The keys would be held for another 100 s.
#[tokio::test]
async fn a_lost_drone_is_sent_away_and_its_keys_are_free() {
    // With these heartbeats a drone is silent after 3 s, well before its session times out.
    let server = Server::start_with_lease("renew=1800ms,soft=70s,hard=80s,expiry=100s").await;
    let mut drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    server.wait_for_drone("dr-a").await;
    let first = connect(&server).await;
    for (drone, body, code) in [
        ("dr-x", Value::Null, "NotFound"),
        ("x", Value::Null, "NotFound"),
        ("dr-a", json!({"undo": "x"}), "InvalidRequest"),
        ("dr-a", json!({"incarnation": "zero"}), "ChangeUnsafe"),
        // It still sends heartbeats.
        ("dr-a", Value::Null, "ChangeUnsafe"),
        ("dr-a", json!({"incarnation": "one"}), "ChangeUnsafe"),
    ] {
        let (_, refused) = server.post(path(drone), &body).await;
        assert_eq!(refused["code"], code, "{refused}");
    }
    assert_eq!(connect(&server).await["backend_id"], first["backend_id"]);
    drone.stop_heartbeats();
    let (_, answer) = server.post(path("dr-a"), &Value::Null).await;
    assert_eq!(answer, json!({"updated": true, "remaining": 0}));
    assert_eq!(drone.closed().await, CLOSE_NAME_TAKEN);
    assert_eq!(Drone::refused(&server, "dr-a", Some("one")).await, CLOSE_DECLARED_LOST);
    let (_, listed) = server.get("/ctrl/drones").await;
    let row = &listed["drones"][0];
    assert_eq!(
        (&row["lost"], &row["incarnation"], &row["ready"]),
        (&json!(true), &json!("one"), &json!(false))
    );

    // It was started again. A repeated request does not reach it.
    let _again = Drone::connect(&server, "dr-a", Some("two"), "").await;
    server.wait_for_drone("dr-a").await;
    let second = connect(&server).await;
    assert_eq!(second["spawned"], true);
    assert!(second["fencing_token"].as_u64() > first["fencing_token"].as_u64());
    let (_, answer) = server.post(path("dr-a"), &json!({"incarnation": "one"})).await;
    assert_eq!(answer, json!({"updated": false, "remaining": 0}));
    assert_eq!(connect(&server).await["backend_id"], second["backend_id"]);
    server.stop().await;
}

/// The controller of the first request has died after its first entry, which frees a part of the keys.
#[tokio::test]
async fn a_repeated_declaration_frees_the_remaining_keys() {
    let server = Server::start().await;
    drop(Drone::connect(&server, "dr-a", Some("one"), "").await);
    let declare = |key: &'static str| {
        let server = &server;
        async move { server.request("POST", &path("dr-a"), &[("idempotency-key", key)], Some(&Value::Null)).await }
    };
    declare("of-another-incarnation").await;
    // It belongs to the request, whatever its key.
    let record = server.store.local().view.idempotency("of-another-incarnation").unwrap().unwrap();
    let idempotency = Idempotency { key: "a".to_owned(), body_digest: record.body_digest };

    let _two = Drone::connect(&server, "dr-a", Some("two"), "").await;
    server.wait_for_drone("dr-a").await;
    let connects = (0..=LOST_BACKENDS_PER_ENTRY_MAX).map(|number| {
        let request = json!({"key": {"name": format!("k{number}")}, "spawn_config": process(), "wait_ms": 0});
        let server = &server;
        async move { server.post("/ctrl/connect", &request).await.0 }
    });
    let answers: Vec<_> = futures::stream::iter(connects).buffer_unordered(16).collect().await;
    assert!(answers.iter().all(|status| status.as_u16() == 200), "{answers:?}");
    let command = Command::DeclareDroneLost {
        cluster: CLUSTER.to_owned(),
        drone: "dr-a".to_owned(),
        incarnation: "two".to_owned(),
    };
    let first = Proposal { command, idempotency: Some(idempotency) };
    let answer = server.store.propose(first, Duration::from_secs(5)).await.unwrap();
    assert_eq!(answer.outcome, Outcome::Drained { updated: true, remaining: 1 });
    assert_eq!(declare("a").await.1, json!({"updated": true, "remaining": 0}));
    assert_eq!(server.store.local().view.progress().unwrap().keys_held, 0);

    // It reaches no successor.
    let _three = Drone::connect(&server, "dr-a", Some("three"), "").await;
    server.wait_for_drone("dr-a").await;
    let backend = connect(&server).await["backend_id"].clone();
    assert_eq!(declare("a").await.1, json!({"updated": true, "remaining": 0}));
    assert_eq!(connect(&server).await["backend_id"], backend);
    server.stop().await;
}

#[tokio::test]
async fn a_lost_drone_of_planes_can_come_back_when_it_is_allowed() {
    // Plane's drones are silent after half of `soft`.
    let server = Server::start_with_lease("renew=4s,soft=8s,hard=80s,expiry=100s").await;
    let drone = Drone::connect(&server, "dr-p", None, "").await;
    server.wait_for_drone("dr-p").await;
    connect(&server).await;
    drop(drone);
    let (_, answer) = server.post(path("dr-p"), &Value::Null).await;
    assert_eq!(answer["updated"], true);
    assert_eq!(Drone::refused(&server, "dr-p", None).await, CLOSE_DECLARED_LOST);
    for updated in [true, false] {
        let (_, answer) = server.post(path("dr-p"), &json!({"undo": true})).await;
        assert_eq!(answer, json!({"updated": updated}));
    }
    let _again = Drone::connect(&server, "dr-p", None, "").await;
    server.wait_for_drone("dr-p").await;
    assert_eq!(connect(&server).await["spawned"], true);
    server.stop().await;
}

/// An undo that was encoded twice must not be taken for a request without a body, which frees the drone's keys.
#[tokio::test]
async fn a_body_that_is_no_object_declares_no_drone_lost() {
    let server = Server::start().await;
    let _drone = Drone::connect(&server, "dr-a", Some("i1"), "").await;
    for path in [&format!("/ctrl/c/{CLUSTER}/d/dr-a/lost"), "/ctrl/cluster/transfer-leader"] {
        for body in [json!(r#"{"undo": true}"#), json!([{"undo": true}]), json!(2)] {
            assert_eq!(server.post(path, &body).await.0, 400, "{path} {body}");
        }
    }
    server.stop().await;
}
