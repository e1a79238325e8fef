//! What users learn of their backends: why they failed, what they write, what they use.

use crate::common::{CLUSTER, Drone, Server, process, wait_until};
use reqwest::StatusCode;
use serde_json::{Value, json};

/// Connects to a key that is free. Returns backend and token.
async fn start(server: &Server, drone: &mut Drone, key: &str) -> (String, u64) {
    let body = json!({"key": {"name": key}, "spawn_config": process()});
    let answer = server.connect(&body).await;
    let action = drone.next("Action").await;
    drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;
    (answer["backend_id"].as_str().unwrap().to_owned(), answer["fencing_token"].as_u64().unwrap())
}

#[tokio::test]
async fn a_failed_backend_says_why_and_its_key_backs_off() {
    let (server, mut drone) = Server::start_with_drone().await;
    let message = "/no/such/prog: No such file or directory in s3://bucket/files: denied to the account";
    let public_message = "… No such file or directory in …";
    let failed = json!({"status": "terminated", "last_status": "starting", "reason": "internalerror",
                        "message": format!("{message}\n")});
    let killed = json!({"status": "terminated", "last_status": "waiting", "exit_code": 137, "signal": 9});
    for (event_id, state) in [(1, failed), (2, killed)] {
        let (backend, token) = start(&server, &mut drone, "k").await;
        drone.report(event_id, &backend, state, token).await;
        let (_, status) = server.get(&format!("/pub/b/{backend}/status")).await;
        let (_, page) = server.get(&format!("/ctrl/backends?prefix={backend}")).await;
        for (shown, message) in [(&status, public_message), (&page["backends"][0], message)] {
            let expected = if event_id == 1 {
                (json!(message), Value::Null, Value::Null)
            } else {
                (Value::Null, json!(137), json!(9))
            };
            let shown = (shown["message"].clone(), shown["exit_code"].clone(), shown["signal"].clone());
            assert_eq!(shown, expected);
        }
    }
    let body = json!({"key": {"name": "k"}, "spawn_config": process()});
    let refused = server.answer("POST", "/ctrl/connect", &[], Some(&body)).await;
    assert_eq!((refused.status().as_u16(), refused.headers()["retry-after"].as_bytes()), (503, &b"1"[..]));
    let refused: Value = refused.json().await.unwrap();
    assert_eq!((&refused["code"], &refused["kind"]), (&json!("BackendFailing"), &json!("Other")));
    assert!(refused["message"].as_str().unwrap().contains("signal 9 ended it"), "{refused}");
    // Other keys are not concerned.
    start(&server, &mut drone, "other").await;

    let (_, status) = server.get("/ctrl/key/status?name=k").await;
    assert_eq!((&status["held"], &status["crashes"]), (&json!(false), &json!(2)), "{status}");
    let [last, first] = status["backends"].as_array().unwrap().as_slice() else { panic!("{status}") };
    assert_eq!((&last["signal"], &first["message"]), (&json!(9), &json!(message)));
    let command = format!("`holdfast backends logs {}`", last["id"].as_str().unwrap());
    assert!(refused["message"].as_str().unwrap().contains(&command), "{refused}");
    for (query, count) in
        [("key=k", 2), ("key=other", 1), ("key=k&namespace=n", 0), ("template=t", 0), ("namespace=", 3)]
    {
        let (_, page) = server.get(&format!("/ctrl/backends?{query}")).await;
        assert_eq!(page["backends"].as_array().unwrap().len(), count, "{query}");
    }
    let (_, page) = server.get("/ctrl/backends?key=k&limit=1").await;
    let cursor = page["next_cursor"].as_str().unwrap();
    let (_, rest) = server.get(&format!("/ctrl/backends?key=k&limit=1&cursor={cursor}")).await;
    assert!(
        rest["next_cursor"].is_null() && rest["backends"][0]["id"] != page["backends"][0]["id"],
        "{rest}"
    );
    server.stop().await;
}

#[tokio::test]
async fn a_key_that_is_not_running_has_its_reason_in_its_status_and_in_the_kept_keys() {
    let server = Server::start().await;
    let reason = async |name: &str| {
        let (_, status) = server.get(&format!("/ctrl/key/status?name={name}")).await;
        status["reason"].as_str().unwrap().to_owned()
    };
    assert!(reason("k").await.starts_with("free until a request"));
    assert_eq!(server.request("PUT", "/ctrl/templates/t", &[], Some(&process())).await.0, StatusCode::OK);
    assert_eq!(server.post("/ctrl/key/keep", &json!({"name": "k", "template": "t"})).await.0, StatusCode::OK);
    let no_drone = "waiting for a drone: no drone of its cluster and pool is connected";
    assert_eq!(reason("k").await, no_drone);
    assert_eq!(server.get("/ctrl/keys/kept").await.1["keys"][0]["reason"], no_drone);
    server.post("/ctrl/key/prevent-renewal", &json!({"name": "k"})).await;
    assert!(reason("k").await.starts_with("suspended"));
    server.stop().await;
}

#[tokio::test]
async fn an_outage_adds_an_offset_to_the_clock_and_leaves_the_earlier_ones() {
    let outage = std::time::Duration::from_secs(2);
    let last_ms = |server: &Server| server.store.local().view.wall_clock().unwrap().offsets.last().unwrap().1;
    let server = Server::start().await;
    let before_ms = last_ms(&server);
    let server = server.restart(|_| std::thread::sleep(outage)).await;
    wait_until("a new offset", || last_ms(&server) > before_ms + 1_000).await;
    let (_, clock) = server.get("/ctrl/cluster/clock").await;
    let offsets = clock["offsets"].as_array().unwrap();
    assert_eq!(offsets[0], json!({"from": 0, "offset_ms": 0}));
    assert!(offsets.last().unwrap()["offset_ms"].as_i64().unwrap() > 1_000, "{clock}");
    server.stop().await;
}

#[tokio::test]
async fn output_and_use_come_through_the_session_of_the_drone() {
    let servers = Server::start_cluster(2).await;
    let [server, other] = servers.as_slice() else { unreachable!() };
    let mut drone = Drone::connect(server, "dr-a", Some("one"), "").await;
    server.wait_for_drone("dr-a").await;
    let (backend, token) = start(server, &mut drone, "k").await;
    let ready = json!({"status": "ready", "address": "127.0.0.1:4000"});
    drone.report(1, &backend, ready.clone(), token).await;
    drone.send(&json!({"BackendMetrics": {"backend_id": backend, "mem_used": 5, "cpu_used": 7}})).await;
    let path = format!("/ctrl/b/{backend}/logs?tail=2&follow=true");
    for server in [server, other] {
        let reader = tokio::spawn({
            let (server, path) = (server.clone(), path.clone());
            async move { server.text(&path, &[]).await }
        });
        let asked = drone.next("ReadLogs").await;
        assert_eq!(
            (&asked["backend"], &asked["tail"], &asked["follow"]),
            (&json!(backend), &json!(2), &json!(true))
        );
        drone.send(&json!({"Logs": {"id": asked["id"], "lines": ["one", "two"], "last": false}})).await;
        drone.send(&json!({"Logs": {"id": asked["id"], "lines": ["three"], "last": true}})).await;
        assert_eq!(reader.await.unwrap(), "one\ntwo\nthree\n");
    }
    // What another drone says of it does not count. The answer to its report shows that its figures were read.
    let mut liar = Drone::connect(server, "dr-b", Some("two"), "").await;
    liar.send(&json!({"BackendMetrics": {"backend_id": backend, "mem_used": 999}})).await;
    liar.report(1, &backend, ready, token).await;
    let used = async |server: &Server, query: &str| {
        server.get(&format!("/ctrl/backends{query}")).await.1["backends"][0]["metrics"]["mem_used"].take()
    };
    assert_eq!(used(server, "").await, 5);
    // It answers without the figures if the first controller is slow.
    let passed_on = async { while used(other, &format!("?prefix={backend}")).await != 5 {} };
    tokio::time::timeout(std::time::Duration::from_secs(30), passed_on).await.unwrap();

    // A reader that goes is ended at the drone, too.
    let gone = server.clone();
    let reader = tokio::spawn(async move { gone.answer("GET", &path, &[], None).await });
    let asked = drone.next("ReadLogs").await;
    drone.send(&json!({"Logs": {"id": asked["id"], "lines": [], "last": false}})).await;
    drop(reader.await.unwrap());
    let end = drone.next("ReadLogs").await;
    assert_eq!((&end["id"], &end["tail"], &end["follow"]), (&asked["id"], &json!(0), &json!(false)));

    for (path, status) in [
        ("/ctrl/b/ba-unknown/logs".to_owned(), StatusCode::NOT_FOUND),
        (format!("/ctrl/b/{backend}/logs?tail=x"), StatusCode::BAD_REQUEST),
        (format!("/ctrl/b/{backend}/logs?follow=maybe"), StatusCode::BAD_REQUEST),
    ] {
        assert_eq!(server.get(&path).await.0, status, "{path}");
    }
    for server in &servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn a_drone_is_told_which_archived_output_the_caller_may_read() {
    let server = Server::start_with_tokens().await;
    let token = json!({"name": "web", "role": "connect", "templates": ["app"]});
    let web = crate::access_tokens::create(&server, token).await;
    let mut drone = server.drone_with_token(crate::common::ADMIN, "dr-a").await;
    server.wait_for_drone("dr-a").await;
    let mut ask = async |path: &str| {
        let respond = async {
            let mut asked = drone.next("ReadLogs").await;
            drone
                .send(&json!({"Logs": {"id": asked["id"], "lines": [], "last": true, "problem": "none"}}))
                .await;
            asked["source"].take()
        };
        tokio::join!(server.ask(&web, "GET", path, None), respond)
    };
    let ((_, listed), source) = ask("/ctrl/key/outputs?name=k").await;
    assert_eq!(listed, json!({"outputs": [], "unsearched_drones": 1}));
    assert_eq!(source["ArchiveIndex"]["templates"], json!(["app"]));
    let (_, read) = ask("/ctrl/key/output?name=k&archive=1&fencing_token=9").await;
    assert_eq!(read["Archived"], json!({"scope": source["ArchiveIndex"], "token": 9}));
    server.stop().await;
}

#[tokio::test]
async fn the_output_on_a_lost_drone_is_refused_at_once_and_for_good() {
    let server = Server::start().await;
    let mut drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    server.wait_for_drone("dr-a").await;
    let (backend, token) = start(&server, &mut drone, "k").await;
    drone.report(1, &backend, json!({"status": "ready", "address": "127.0.0.1:4000"}), token).await;
    drop(drone);
    let lost = server.answer("POST", &format!("/ctrl/c/{CLUSTER}/d/dr-a/lost"), &[], Some(&json!({}))).await;
    assert!(lost.status().is_success(), "{lost:?}");
    let (status, refusal) = server.get(&format!("/ctrl/b/{backend}/logs")).await;
    assert_eq!(status, 404, "{refusal}");
    assert!(refusal["message"].as_str().unwrap().starts_with("the output is on dr-a"), "{refusal}");
    server.stop().await;
}
