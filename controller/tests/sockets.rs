//! The drone socket's rules: names, sessions, bad frames.

use crate::common::{CLUSTER, Client, Drone, Server, process};
use holdfast_state::backends::DroneReads;
use serde_json::json;
use std::time::Duration;
use tokio_tungstenite::tungstenite::Message;

#[tokio::test]
async fn a_live_drone_keeps_its_name_and_a_dead_one_loses_it_at_once() {
    let server = Server::start().await;
    let mut first = Drone::connect(&server, "dr-a", Some("one"), "").await;
    first.stop_heartbeats();
    server.wait_for_drone("dr-a").await;
    // The drone must answer the controller's ping.
    let first = first.in_background();
    assert_eq!(Drone::refused(&server, "dr-a", Some("two")).await, 4409);
    // No answer to a ping any more, but the connection stands: a machine that hangs.
    let mut hung = first.stop_reading().await;
    // A pong that is still on its way would count as a sign of life.
    hung.send(&json!({"RenewKey": {"backend": "ba-none", "local_time": 5}})).await;
    hung.next("RenewKeyResponse").await;
    let second = Drone::connect(&server, "dr-a", Some("two"), "").await;
    server.wait_for_drone("dr-a").await;
    // The older socket learns it once it reads again.
    assert_eq!(hung.closed().await, 4409);
    drop(second);
    // A connection that is gone leaves the name at once.
    let _third = Drone::connect(&server, "dr-a", Some("three"), "").await;
    server.stop().await;
}

#[tokio::test]
async fn a_drone_that_reconnects_replaces_its_own_older_socket() {
    let (server, first) = Server::start_with_drone().await;
    let (_, connected) =
        server.post("/ctrl/connect", &json!({"key": {"name": "k"}, "spawn_config": process()})).await;
    let mut second = Drone::connect(&server, "dr-a", Some("one"), "").await;
    assert_eq!(first.closed().await, 4409);
    // The same incarnation still gets its spawn.
    assert_eq!(second.next("Action").await["backend_id"], connected["backend_id"]);
    server.stop().await;
}

#[tokio::test]
async fn only_frames_that_are_not_messages_close_a_session() {
    let server = Server::start().await;
    for frame in [
        Message::text("not json"),
        Message::text(r#"{"Heartbeat":{}}"#),
        Message::text("x".repeat((1 << 20) + 1)),
        Message::binary(vec![1, 2, 3]),
    ] {
        let mut drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
        drone.send_raw(frame).await;
        assert_eq!(drone.closed().await, 4400);
    }
    for name in ["x", "dr-A", ""] {
        assert_eq!(Drone::refused(&server, name, None).await, 4400, "{name:?}");
    }
    let mut drone = Drone::connect(&server, "dr-a", None, "").await;
    drone.send(&json!({"FromTheFuture": {"x": 1}})).await;
    drone.send(&json!({"BackendMetrics": {"any": "thing"}})).await;
    drone.send(&json!({"RenewKey": {"backend": "ba-none", "local_time": 5}})).await;
    let response = drone.next("RenewKeyResponse").await;
    assert_eq!(response, json!({"backend": "ba-none", "deadlines": null}));
    assert_eq!(drone.next("Action").await["action"]["Terminate"]["kind"], "hard");
    server.stop().await;
}

/// More than is read before the registration waits in the socket.
#[tokio::test]
async fn a_drone_may_send_much_before_it_is_registered() {
    let server = Server::start().await;
    let mut drone = Drone::open(&server, "dr-a", Some("one"), "").await;
    drone.send(&json!({"BackendMetrics": "x".repeat(300_000)})).await;
    drone.list(json!([])).await;
    server.stop().await;
}

#[tokio::test]
async fn a_connection_that_answers_nothing_is_closed_in_seconds() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = Server::start().await;
    // A machine that was cut off answers no ping, and its end of the connection never says that it is gone.
    let mut raw = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let request = "GET /ctrl/c/127.0.0.1:9090/drone-socket HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    raw.write_all(request.as_bytes()).await.unwrap();
    let handshake = r#"{"version":{"version":"1","git_hash":"x"},"name":"dr-a"}"#;
    let length = u8::try_from(handshake.len()).unwrap();
    assert!(length < 126);
    // Masked with zeros.
    let frame = [&[0x81, 0x80 | length, 0, 0, 0, 0], handshake.as_bytes()].concat();
    raw.write_all(&frame).await.unwrap();
    let begun = std::time::Instant::now();
    let mut received = Vec::new();
    let end = Duration::from_secs(12);
    tokio::time::timeout(end, raw.read_to_end(&mut received)).await.unwrap().unwrap();
    assert!(begun.elapsed() > Duration::from_secs(4), "it was given time: {:?}", begun.elapsed());
    let told = received.windows(4).any(|bytes| bytes[0] == 0x88 && bytes[2..] == 4503_u16.to_be_bytes());
    assert!(told, "the reason is said, in case it still hears");
    // Its name is free for another.
    let _next = Drone::connect(&server, "dr-a", Some("two"), "").await;
    server.wait_for_drone("dr-a").await;
    server.stop().await;
}

#[tokio::test]
async fn half_a_frame_ends_the_session_and_nothing_else() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let server = Server::start().await;
    let mut raw = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    let request = "GET /ctrl/c/127.0.0.1:9090/drone-socket HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
                   sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    raw.write_all(request.as_bytes()).await.unwrap();
    let mut answer = [0; 1024];
    let read = raw.read(&mut answer).await.unwrap();
    assert!(answer[..read].starts_with(b"HTTP/1.1 101"));
    // A text frame that promises 100 bytes and brings 3.
    raw.write_all(&[0x81, 0x80 | 100, 1, 2, 3, 4, b'{', b'"', b'v']).await.unwrap();
    drop(raw);
    let _drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    server.wait_for_drone("dr-a").await;
    server.stop().await;
}

#[tokio::test]
async fn a_drone_cannot_renew_anothers_key() {
    let (server, _holder) = Server::start_with_drone().await;
    let (_, held) =
        server.post("/ctrl/connect", &json!({"key": {"name": "k"}, "spawn_config": process()})).await;
    let (_, before) = server.get("/ctrl/key?name=k").await;
    let mut other = Drone::connect(&server, "dr-b", Some("one"), "").await;
    let keys = json!([{"backend": held["backend_id"], "token": held["fencing_token"]}]);
    other.send(&json!({"RenewKeys": {"local_time": 5, "keys": keys}})).await;
    assert_eq!(other.next("RenewKeysResponse").await["keys"][0]["refused"], "not_holder");
    let (_, after) = server.get("/ctrl/key?name=k").await;
    assert_eq!(before["expires_at"], after["expires_at"]);
    server.stop().await;
}

#[tokio::test]
async fn a_stopping_controller_sends_its_drones_elsewhere() {
    let server = Server::start().await;
    let drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    let (closed, ()) = tokio::join!(drone.closed(), server.stop());
    assert_eq!(closed, 4503);
}

#[tokio::test]
async fn thousands_of_answers_at_once_reach_a_drone_that_reads_them() {
    const COUNT: usize = 6_000;
    let server = Server::start().await;
    let mut drone = Drone::connect(&server, "dr-a", Some("one"), "").await;
    for at in 0..COUNT {
        drone.send(&json!({"RenewKey": {"backend": format!("ba-{at}"), "local_time": 5}})).await;
    }
    // Each gets one answer. Several entries are in flight, so the order can differ.
    let mut answered = std::collections::BTreeSet::new();
    for _ in 0..COUNT {
        let answer = drone.next("RenewKeyResponse").await;
        assert!(answered.insert(answer["backend"].as_str().unwrap().to_owned()), "{answer}: twice");
    }
    assert!((0..COUNT).all(|at| answered.contains(&format!("ba-{at}"))));
    drone.send(&json!({"RenewKeys": {"local_time": 5, "keys": []}})).await;
    drone.next("RenewKeysResponse").await;
    server.stop().await;
}

#[tokio::test]
async fn a_large_renewal_is_answered_in_parts_only_for_a_drone_with_own_leases() {
    let server = Server::start().await;
    let ids = Vec::from_iter((0..300).map(|at| json!(format!("ba-{at}"))));
    let keys = Vec::from_iter(ids.iter().map(|id| json!({"backend": id, "token": 1})));
    for (own_leases, part) in [(false, 300), (true, 128)] {
        let handshake = json!({
            "version": {"version": "1", "git_hash": "x"}, "name": format!("dr-{part}"),
            "incarnation": "one", "data_id": format!("disk-{part}"), "own_leases": own_leases,
        });
        let mut drone =
            Client::open(&server, &format!("/ctrl/c/{CLUSTER}/drone-socket"), Some(handshake)).await;
        drone.read().await;
        drone.send(&json!({"RenewKeys": {"local_time": 5, "keys": keys}})).await;
        for expected in ids.chunks(part) {
            let response = drone.next("RenewKeysResponse").await;
            let answered = response["keys"].as_array().unwrap().iter().map(|key| key["backend"].clone());
            assert_eq!(Vec::from_iter(answered), expected);
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn hundreds_of_due_actions_reach_a_drone_that_reads_them() {
    const COUNT: usize = 500;
    let (server, mut first) = Server::start_with_drone().await;
    // The first session stays alive however long this takes, and acknowledges nothing.
    for batch in Vec::from_iter(0..COUNT).chunks(20) {
        let reading = first.in_background();
        let connects = batch.iter().map(async |at| {
            let request = json!({"key": {"name": format!("k{at}")}, "spawn_config": process()});
            assert_eq!(server.post("/ctrl/connect", &request).await.0.as_u16(), 200);
        });
        futures::future::join_all(connects).await;
        first = reading.stop_reading().await;
    }
    drop(first);
    let mut second = Drone::unlisted(&server, "dr-a", Some("one"), "").await;
    // The first actions can come before the answer to the list, so that is not waited for.
    second.send(&json!({"Backends": {"backends": [], "last": true}})).await;
    let mut seen = std::collections::BTreeSet::from([second.next("Action").await["action_id"].to_string()]);
    // Three more turns are needed, and three ticks take more than two seconds.
    let begun = std::time::Instant::now();
    while seen.len() < COUNT {
        seen.insert(second.next("Action").await["action_id"].to_string());
    }
    assert!(
        begun.elapsed() < Duration::from_secs(2),
        "one turn after the other, not one tick: {:?}",
        begun.elapsed()
    );
    server.stop().await;
}

#[tokio::test]
async fn the_record_of_a_drone_follows_its_condition_and_a_problem_is_bounded() {
    let server = Server::start().await;
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "dr-a",
        "condition": {"memory_bytes": 5, "ip": "10.0.0.5"}});
    let mut drone =
        Client::open(&server, &format!("/ctrl/c/{CLUSTER}/drone-socket?pool="), Some(handshake)).await;
    assert_eq!(drone.read().await["conditions"], true);
    let recorded = || {
        let (_, record) = server.store.local().view.drone_by_name(CLUSTER, "dr-a").unwrap().unwrap();
        json!(record.scheduling().condition)
    };
    assert_eq!(recorded(), json!({"memory_bytes": 5, "ip": "10.0.0.5"}));
    for change in 0..100 {
        drone.send(&json!({"Condition": {"problem": format!("problem {change}")}})).await;
    }
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while recorded() != json!({"problem": "problem 99"}) {
        assert!(std::time::Instant::now() < deadline, "{}", recorded());
        // A silent drone would lose its session.
        drone.send(&json!({"Heartbeat": {"local_time": 5}})).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    drone.send(&json!({"Condition": {"problem": "x".repeat(513)}})).await;
    assert_eq!(drone.closed().await, 4400);
    server.stop().await;
}
