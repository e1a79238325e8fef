//! A controller of one member on a real store, driven over HTTP and WebSockets.

use crate::common;
use crate::common::{Server, process, wait_until};
use holdfast_raft_store::ChecksumState;
use holdfast_state::log::{Command, Proposal};
use reqwest::StatusCode;
use serde_json::{Value, json};
use std::time::Duration;

fn body(key: &str) -> Value {
    json!({"key": {"name": key}, "spawn_config": process()})
}

fn kind(answer: &Value) -> &str {
    answer["code"].as_str().unwrap_or_default()
}

#[tokio::test]
async fn a_key_is_acquired_found_and_freed_by_its_backends_end() {
    let (server, mut drone) = Server::start_with_drone().await;

    let first = server.connect(&body("k")).await;
    assert_eq!(first["spawned"], true);
    assert_eq!(first["status"], "scheduled");
    assert_eq!(first["drone"], "dr-a");
    let backend = first["backend_id"].as_str().unwrap().to_owned();
    let fencing = first["fencing_token"].as_u64().unwrap();
    assert!(fencing > 0 && backend.starts_with("ba-"));
    assert_eq!(first["url"], format!("http://127.0.0.1:9090/{}/", first["token"].as_str().unwrap()));

    let action = drone.next("Action").await;
    assert_eq!(action["backend_id"], backend);
    assert_eq!(action["action"]["Spawn"]["key"]["token"], fencing);
    let executable = &action["action"]["Spawn"]["executable"];
    let secret = executable["run_options"]["proxy_secret"].as_str().unwrap();
    let provenance = json!({"cluster_id": server.store.local().view.cluster().unwrap().unwrap().cluster_id});
    let options = json!({"proxy_secret": secret, "no_idle_limit": true, "provenance": provenance});
    assert_eq!(*executable, json!({"command": ["true"], "run_options": options}));
    let deadlines = &action["action"]["Spawn"]["key"]["deadlines"];
    let local_time = deadlines["renew_at"].as_i64().unwrap() - 60_000;
    assert!(local_time >= common::LOCAL_TIME_MS, "{deadlines}");
    drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;

    let (_, again) = server.post("/ctrl/connect", &body("k")).await;
    assert_eq!(again["spawned"], false);
    assert_eq!(
        (&again["backend_id"], &again["fencing_token"]),
        (&first["backend_id"], &first["fencing_token"])
    );

    let (status, other_tag) = server
        .post("/ctrl/connect", &json!({"key": {"name": "k", "tag": "t"}, "spawn_config": process()}))
        .await;
    assert_eq!((status, kind(&other_tag)), (StatusCode::CONFLICT, "KeyHeld"));

    drone.report(1, &backend, json!({"status": "loading"}), fencing).await;
    drone.report(2, &backend, json!({"status": "ready", "address": "127.0.0.1:5"}), fencing).await;
    let (_, ready) = server.post("/ctrl/connect", &body("k")).await;
    assert_eq!((&ready["status"], &ready["address"]), (&json!("ready"), &json!("127.0.0.1:5")));

    drone
        .send(&json!({"RenewKeys": {"local_time": 7_000_000, "keys": [
            {"backend": backend, "token": fencing}, {"backend": "ba-none", "token": 1}]}}))
        .await;
    let renewed = drone.next("RenewKeysResponse").await;
    assert_eq!(
        renewed["keys"],
        json!([{"backend": backend, "deadlines": {"renew_at": 7_060_000, "soft_terminate_at": 7_070_000,
                "hard_terminate_at": 7_080_000}}, {"backend": "ba-none", "refused": "unknown"}])
    );
    let end = drone.next("Action").await;
    assert_eq!(
        (&end["backend_id"], &end["action"]["Terminate"]["kind"]),
        (&json!("ba-none"), &json!("hard"))
    );

    // Asked to end: a connect waits for the release, then gets a new backend with a larger token.
    let (status, null) =
        server.post("/ctrl/b/".to_owned() + &backend + "/soft-terminate", &Value::Null).await;
    assert_eq!((status, null), (StatusCode::OK, Value::Null));
    let end = drone.next("Action").await;
    assert_eq!(end["action"]["Terminate"], json!({"kind": "soft", "reason": "external"}));
    let mut short_wait = body("k");
    short_wait["wait_ms"] = json!(50);
    let (status, held) = server.post("/ctrl/connect", &short_wait).await;
    assert_eq!((status, kind(&held)), (StatusCode::CONFLICT, "KeyHeld"));
    assert!(held["message"].as_str().unwrap().contains("going away"), "{held}");
    let mut waiting = tokio::spawn({
        let server = server.clone();
        async move { server.post("/ctrl/connect", &body("k")).await }
    });
    // An answer within this time would be one that did not wait.
    let early = tokio::time::timeout(Duration::from_millis(100), &mut waiting).await;
    assert!(early.is_err(), "{early:?}");
    let terminated = json!({"status": "terminated", "last_status": "ready", "termination": "soft", "reason": "external", "exit_code": 0});
    drone.report(3, &backend, terminated, fencing).await;
    let (status, next) = waiting.await.unwrap();
    assert_eq!((status, &next["spawned"]), (StatusCode::OK, &json!(true)), "{next}");
    assert!(next["fencing_token"].as_u64().unwrap() > fencing);

    // The whole story as a stream that ends by itself, and its rest.
    let stream = server.text(&format!("/pub/b/{backend}/status-stream"), &[]).await;
    let ids: Vec<&str> =
        stream.lines().filter_map(|line| line.strip_prefix("id: ").or(line.strip_prefix("id:"))).collect();
    assert_eq!(ids, ["scheduled", "loading", "ready", "terminated"], "{stream}");
    assert!(stream.contains(r#""exit_error":false"#), "{stream}");
    let rest = server.text(&format!("/pub/b/{backend}/status-stream"), &[("last-event-id", "ready")]).await;
    assert_eq!(rest.matches("id:").count(), 1, "{rest}");
    let ended = [("last-event-id", "terminated")];
    let nothing = server.answer("GET", &format!("/pub/b/{backend}/status-stream"), &ended, None).await;
    assert_eq!(nothing.status(), StatusCode::NO_CONTENT, "which stops an EventSource");
    let (_, status) = server.get(&format!("/pub/b/{backend}/status")).await;
    assert_eq!((&status["status"], &status["termination_kind"]), (&json!("terminated"), &json!("soft")));
    server.stop().await;
}

#[tokio::test]
async fn sixty_four_connects_to_one_free_key_start_one_backend() {
    let (server, _drone) = Server::start_with_drone().await;
    let connects = (0..64).map(|_| {
        let server = server.clone();
        tokio::spawn(async move { server.post("/ctrl/connect", &body("same")).await })
    });
    let answers = futures::future::join_all(connects).await;
    let answers: Vec<Value> = answers.into_iter().map(|answer| answer.unwrap().1).collect();
    assert_eq!(answers.iter().filter(|answer| answer["spawned"] == true).count(), 1);
    assert_eq!(answers.iter().filter(|answer| answer["spawned"] == false).count(), 63);
    assert!(answers.iter().all(|answer| answer["fencing_token"] == answers[0]["fencing_token"]));
    server.stop().await;
}

#[tokio::test]
async fn bad_requests_get_their_named_error_and_change_nothing() {
    let (server, _drone) = Server::start_with_drone().await;
    let before = server.store.local().view.progress().unwrap();
    for (request, status, wanted, named) in [
        (json!({"key": {"name": ""}, "spawn_config": process()}), 400, "InvalidRequest", "key.name"),
        (
            json!({"key": {"name": "x".repeat(1025)}, "spawn_config": process()}),
            400,
            "InvalidRequest",
            "key.name",
        ),
        (json!({"key": {"name": "a\u{7}"}, "spawn_config": process()}), 400, "InvalidRequest", "key.name"),
        (json!({"key": {"name": 5}}), 400, "InvalidRequest", "key.name"),
        (json!({"key": {"name": "k"}}), 409, "KeyUnheldNoSpawnConfig", ""),
        (
            json!({"key": {"name": "k"}, "spawn_config": {"executable": 5}}),
            400,
            "InvalidRequest",
            "spawn_config",
        ),
    ] {
        let (got, answer) = server.post("/ctrl/connect", &request).await;
        assert_eq!((got.as_u16(), kind(&answer)), (status, wanted), "{request} {answer}");
        assert!(answer["message"].as_str().unwrap().starts_with(named), "{answer}");
        assert!(answer["id"].as_str().unwrap().starts_with("err-"), "{answer}");
    }
    let mut elsewhere = body("k");
    elsewhere["spawn_config"]["pool"] = json!("gpu");
    let (status, answer) = server.post("/ctrl/connect", &elsewhere).await;
    assert_eq!((status.as_u16(), kind(&answer)), (503, "NoDroneAvailable"));

    for (body, status) in [("{", 400), ("", 400), ("[]", 400), (&" ".repeat(10 << 20), 413)] {
        let (got, answer) = server.send_raw("/ctrl/connect", body.to_owned()).await;
        assert_eq!((got.as_u16(), kind(&answer)), (status, "InvalidRequest"), "{answer}");
    }
    for (method, path, status, wanted) in [
        ("GET", "/nowhere", 404, "NotFound"),
        ("PUT", "/ctrl/connect", 405, "InvalidRequest"),
        ("GET", "/pub/b/ba-none/status", 404, "NotFound"),
        ("GET", "/pub/b/NONE/status-stream", 404, "NotFound"),
        ("GET", "/pub/b/%FF/status", 400, "InvalidRequest"),
        ("POST", "/ctrl/b/ba-none/soft-terminate", 404, "NotFound"),
        ("POST", "/ctrl/b/ba-none/hard-terminate", 404, "NotFound"),
        ("POST", "/ctrl/c/127.0.0.1:9090/d/dr-none/drain", 404, "NotFound"),
        ("GET", "/ctrl/key?name=free", 404, "NotFound"),
        ("GET", "/ctrl/key", 400, "InvalidRequest"),
        ("DELETE", "/ctrl/key?name=free", 404, "NotFound"),
        ("GET", "/ctrl/keys?limit=0", 400, "InvalidRequest"),
        ("GET", "/ctrl/keys?cursor=abc", 400, "InvalidRequest"),
        ("GET", "/ctrl/drones?cursor=!", 400, "InvalidRequest"),
        ("GET", "/ctrl/backends?consistency=eventual", 400, "InvalidRequest"),
        ("GET", "/ctrl/c/127.0.0.1:9090/drone-socket", 426, "InvalidRequest"),
    ] {
        let (got, answer) = server.request(method, path, &[], None).await;
        assert_eq!((got.as_u16(), kind(&answer)), (status, wanted), "{method} {path}: {answer}");
    }
    let after = server.store.local().view.progress().unwrap();
    assert_eq!((before.keys_held, before.supplied_ids), (after.keys_held, after.supplied_ids));
    server.stop().await;
}

#[tokio::test]
async fn an_idempotency_key_replays_the_recorded_answer() {
    let (server, _drone) = Server::start_with_drone().await;
    // Without a key: the random name is part of what is replayed.
    let request = json!({"spawn_config": process()});
    let header = [("idempotency-key", "once")];
    let (status, first) = server.request("POST", "/ctrl/connect", &header, Some(&request)).await;
    assert_eq!(status, StatusCode::OK, "{first}");
    assert!(first["key"]["name"].as_str().unwrap().starts_with("lk-"));
    let answer = server.answer("POST", "/ctrl/connect", &header, Some(&request)).await;
    assert_eq!(answer.headers()["x-holdfast-replayed"], "true");
    assert_eq!(answer.headers()["x-holdfast-leader"], server.url.as_str());
    let second: Value = answer.json().await.unwrap();
    for field in ["backend_id", "spawned", "key", "fencing_token", "secret_token"] {
        assert_eq!(first[field], second[field], "{field}");
    }
    let (status, answer) = server.request("POST", "/ctrl/connect", &header, Some(&body("other"))).await;
    assert_eq!((status.as_u16(), kind(&answer)), (400, "InvalidRequest"), "{answer}");
    let (status, answer) =
        server.request("POST", "/ctrl/connect", &[("idempotency-key", "a b")], Some(&request)).await;
    assert!(
        status == StatusCode::BAD_REQUEST && answer["message"].as_str().unwrap().contains("Idempotency-Key")
    );

    let (_, supplied) = server
        .post("/ctrl/connect", &json!({"spawn_config": {"id": "ba-mine", "cluster": "127.0.0.1:9090", "executable": {"command": ["x"]}}}))
        .await;
    assert_eq!(supplied["backend_id"], "ba-mine");
    let (status, used) = server
        .post("/ctrl/connect", &json!({"spawn_config": {"id": "ba-mine", "executable": {"command": ["x"]}}}))
        .await;
    assert_eq!((status.as_u16(), kind(&used)), (409, "BackendIdUsed"));
    server.stop().await;
}

#[tokio::test]
async fn listings_are_paged_and_keys_can_be_steered() {
    let (server, _drone) = Server::start_with_drone().await;
    for key in ["a1", "a2", "a3", "b1"] {
        server.connect(&body(key)).await;
    }
    let (_, first) = server.get("/ctrl/keys?namespace=&prefix=a&limit=2").await;
    assert_eq!(first["keys"].as_array().unwrap().len(), 2);
    assert_eq!(first["keys"][0]["drone"], "dr-a");
    let cursor = first["next_cursor"].as_str().unwrap();
    let (_, rest) = server.get(&format!("/ctrl/keys?namespace=&prefix=a&limit=2&cursor={cursor}")).await;
    assert_eq!(rest["keys"][0]["name"], "a3");
    assert!(rest.get("next_cursor").is_none(), "{rest}");
    let (_, page) = server.get("/ctrl/backends?limit=3").await;
    let cursor = page["next_cursor"].as_str().unwrap();
    let (_, page) = server.get(&format!("/ctrl/backends?limit=3&cursor={cursor}")).await;
    assert_eq!(page["backends"].as_array().unwrap().len(), 1);

    let (_, updated) = server.post("/ctrl/key/prevent-renewal", &json!({"name": "a1"})).await;
    assert_eq!(updated, json!({"updated": true}));
    let (_, key) = server.get("/ctrl/key?name=a1").await;
    assert_eq!(key["allow_renew"], false);
    let (_, updated) = server.post("/ctrl/key/allow-renewal", &json!({"name": "a1"})).await;
    assert_eq!(updated, json!({"updated": true}));
    let (status, answer) = server.request("DELETE", "/ctrl/key?name=a1", &[], None).await;
    assert_eq!((status.as_u16(), kind(&answer)), (409, "KeyNotExpired"));
    let (status, answer) = server.post("/ctrl/key/prevent-renewal", &json!({"name": "none"})).await;
    assert_eq!((status.as_u16(), kind(&answer)), (404, "NotFound"));

    let backend = key["backend"].as_str().unwrap();
    let (status, answer) = server.post("/ctrl/revoke", &json!({"backend_id": backend, "user": "ann"})).await;
    assert_eq!((status, answer), (StatusCode::OK, Value::Null));
    let (_, answer) = server.post("/ctrl/b/revoke", &json!({"backend_id": backend, "user": "ann"})).await;
    assert!(answer.is_string(), "{answer}");

    let (_, drones) = server.get("/ctrl/drones?cluster=127.0.0.1:9090").await;
    assert_eq!(
        (&drones["drones"][0]["name"], &drones["drones"][0]["backend_count"]),
        (&json!("dr-a"), &json!(4))
    );
    let (_, updated) = server.post("/ctrl/c/127.0.0.1:9090/d/dr-a/drain", &Value::Null).await;
    assert_eq!(updated, json!({"updated": true, "remaining": 4}));
    let (_, state) = server.get("/ctrl/c/127.0.0.1:9090/state").await;
    assert_eq!(
        (&state["drones"][0]["draining"], &state["drones"][0]["node"]["name"]),
        (&json!(true), &json!({"Drone": "dr-a"}))
    );
    let (status, answer) = server.post("/ctrl/connect", &body("new")).await;
    assert_eq!((status.as_u16(), kind(&answer)), (503, "NoDroneAvailable"), "{answer}");

    let (status, cluster) = server.get("/ctrl/cluster").await;
    assert_eq!(
        (status, &cluster["leader"], &cluster["members"][0]["role"]),
        (StatusCode::OK, &json!(1), &json!("leader"))
    );
    assert_eq!(cluster["lease"]["expiry_ms"], 100_000);
    for path in ["/ctrl/ready", "/ctrl/status", "/pub/health"] {
        assert_eq!(server.get(path).await.0, StatusCode::OK, "{path}");
    }
    server.stop().await;
}

#[tokio::test]
async fn an_unacknowledged_spawn_is_sent_again_and_an_acknowledged_one_is_not() {
    let (server, mut drone) = Server::start_with_drone().await;
    let (_, first) =
        server.post("/ctrl/connect", &json!({"key": {"name": "k"}, "spawn_config": process()})).await;
    let action = drone.next("Action").await;
    let backend = first["backend_id"].as_str().unwrap();
    let (_, _) = server.post(format!("/ctrl/b/{backend}/soft-terminate"), &Value::Null).await;
    // The newer one does not wait for the older one's acknowledgement.
    let end = drone.next("Action").await;
    assert!(end["action"].get("Terminate").is_some(), "{end}");
    drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;
    let again = drone.next("Action").await;
    assert_eq!(again["action_id"], end["action_id"]);
    drone.send(&json!({"AckAction": {"action_id": end["action_id"]}})).await;
    server.wait_until_no_action("dr-a").await;
    server.stop().await;
}

#[tokio::test]
async fn an_operator_resumes_a_superseded_cluster() {
    use holdfast_state::cluster::SuccessorCommand::{Judge, NoteOutage};
    use holdfast_tables::{Outage, RestoreOrigin};
    let (server, _drone) = Server::start_with_drone().await;
    let ended_at_ms = server.store.local().now_ms;
    let outage = Outage { from_wall_ms: 100_000, to_wall_ms: 900_000, ended_at_ms };
    let successor = RestoreOrigin {
        cluster_id: "new".to_owned(),
        from_cluster_id: server.store.cluster_id().to_owned(),
        index: 200_000_000,
        ran_ms: 700_000,
    };
    for command in [NoteOutage(outage), Judge { successor, wall_ms: 900_000 }] {
        let proposal = Proposal { command: Command::Successor(command), idempotency: None };
        server.store.propose(proposal, Duration::from_secs(5)).await.unwrap();
    }
    let request = json!({"key": {"name": "k"}, "spawn_config": process()});
    let (status, answer) = server.post("/ctrl/connect", &request).await;
    assert!(
        status.as_u16() == 503 && answer.to_string().contains("cluster new goes on in its place"),
        "{answer}"
    );
    let (_, health) = server.get("/ctrl/health").await;
    assert_eq!(health["problems"][0]["kind"], "superseded", "{health}");
    for updated in [true, false] {
        let (status, answer) = server.post("/ctrl/cluster/resume", &json!({})).await;
        assert_eq!((status.as_u16(), answer), (200, json!({"updated": updated})));
    }
    let (status, answer) = server.post("/ctrl/connect", &request).await;
    assert_eq!((status.as_u16(), &answer["spawned"]), (200, &json!(true)), "{answer}");
    server.stop().await;
}

#[tokio::test]
async fn an_operator_decides_which_checksum_is_right() {
    let (server, _drone) = Server::start_with_drone().await;
    let request = json!({"key": {"name": "k"}, "spawn_config": process()});
    let decide = |index: u64, value: &str| json!({"index": index, "value": value});
    let (status, answer) = server.post("/ctrl/cluster/checksum", &decide(1, "07")).await;
    assert_eq!((status.as_u16(), &answer["code"]), (409, &json!("ChangeUnsafe")), "{answer}");
    // Checksums are never published at this index, so it is in no one's way.
    let split = Command::ChecksumSplit { index: 1, values: vec![(1, 7), (2, u64::MAX)] };
    let proposal = Proposal { command: split, idempotency: None };
    server.store.propose(proposal, Duration::from_secs(5)).await.unwrap();
    let answer = server.answer("POST", "/ctrl/connect", &[], Some(&request)).await;
    assert_eq!((answer.status().as_u16(), &answer.headers()["retry-after"]), (503, &"10".parse().unwrap()));
    assert!(answer.text().await.unwrap().contains("accept-checksum"));
    wait_until("the split is seen", || server.store.status().checksums.state == ChecksumState::Split).await;
    let (_, cluster) = server.get("/ctrl/cluster").await;
    let seen = json!({"state": "split", "index": 1, "values": [
        {"member": 1, "value": "0000000000000007"}, {"member": 2, "value": "ffffffffffffffff"}]});
    assert_eq!(cluster["checksum_agreement"], seen);
    assert_eq!(cluster["checksum"]["value"].as_str().map(str::len), Some(16), "{cluster}");
    let metrics = server.text("/metrics", &[]).await;
    assert!(metrics.contains("holdfast_checksum_agreement{state=\"split\"} 1"), "{metrics}");
    for (wrong, named) in [(decide(1, "x"), "value"), (decide(1, "08"), "value"), (decide(2, "07"), "index")]
    {
        let (status, answer) = server.post("/ctrl/cluster/checksum", &wrong).await;
        assert_eq!(status.as_u16(), 400, "{answer}");
        assert!(answer["message"].as_str().unwrap().starts_with(named), "{answer}");
    }
    for updated in [true, false] {
        let (status, answer) = server.post("/ctrl/cluster/checksum", &decide(1, "0000000000000007")).await;
        assert_eq!((status.as_u16(), answer), (200, json!({"updated": updated})));
    }
    let (status, answer) = server.post("/ctrl/connect", &request).await;
    assert_eq!((status.as_u16(), &answer["spawned"]), (200, &json!(true)), "{answer}");
    server.stop().await;
}
