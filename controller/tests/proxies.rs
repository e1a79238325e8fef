//! The sockets of proxies and DNS servers, with one controller or three.

use crate::common::{ADMIN, CLUSTER, Client, Drone, Server, process, ready, wait_until};
use serde_json::{Value, json};
use tokio_tungstenite::tungstenite::Message;

fn handshake(name: &str) -> Option<Value> {
    Some(json!({"version": {"version": "0.5.6", "git_hash": "x"}, "name": name}))
}

async fn proxy(server: &Server, name: &str) -> Client {
    let mut proxy = Client::open(server, &format!("/ctrl/c/{CLUSTER}/proxy-socket"), handshake(name)).await;
    assert!(proxy.read().await["name"].as_str().unwrap().starts_with("co"));
    proxy
}

fn ask(token: &Value) -> Value {
    json!({"RouteInfoRequest": {"token": token}})
}

/// The answer to a request, which must be the next message.
async fn route(proxy: &mut Client, token: &Value) -> Value {
    proxy.send(&ask(token)).await;
    answered(proxy, token).await
}

/// Why the token has no route.
async fn reason(proxy: &mut Client, token: &Value) -> Value {
    proxy.send(&ask(token)).await;
    let answer = proxy.read().await["RouteInfoResponse"].take();
    assert_eq!((&answer["token"], &answer["route_info"]), (token, &Value::Null));
    answer["reason"].clone()
}

async fn answered(proxy: &mut Client, token: &Value) -> Value {
    let answer = proxy.read().await;
    assert_eq!(answer["RouteInfoResponse"]["token"], *token, "{answer}");
    answer["RouteInfoResponse"]["route_info"].clone()
}

pub async fn report(drone: &mut Drone, event_id: i64, connected: &Value, state: Value) {
    let backend = connected["backend_id"].as_str().unwrap();
    drone.report(event_id, backend, state, connected["fencing_token"].as_u64().unwrap()).await;
}

#[tokio::test]
async fn a_route_is_held_until_the_backend_is_ready_and_ends_with_it() {
    let (server, mut drone) = Server::start_with_drone().await;
    let body = json!({"key": {"name": "k"}, "spawn_config": process(), "user": "ann", "auth": {"role": "x"}});
    let first = server.connect(&body).await;
    let secret =
        drone.next("Action").await["action"]["Spawn"]["executable"]["run_options"]["proxy_secret"].take();
    assert!(!first.to_string().contains(secret.as_str().unwrap()));
    let mut proxy = proxy(&server, "px-a").await;
    // Each request is answered, also if the same token was asked for before.
    proxy.send(&ask(&first["token"])).await;
    proxy.send(&ask(&first["token"])).await;
    // What leads nowhere is answered meanwhile.
    assert_eq!(reason(&mut proxy, &json!("none")).await, "unknown");
    report(&mut drone, 1, &first, json!({"status": "waiting", "address": "127.0.0.1:4000"})).await;
    assert_eq!(route(&mut proxy, &json!("s.none.x")).await, Value::Null);
    report(&mut drone, 2, &first, ready()).await;
    let key_id = holdfast_api::key_url::label(&serde_json::from_value(body["key"].clone()).unwrap());
    let expected = json!({"backend_id": first["backend_id"], "address": "127.0.0.1:4000", "key_id": key_id,
        "secret_token": first["secret_token"], "cluster": CLUSTER, "user": "ann", "user_data": {"role": "x"},
        "subdomain": null, "proxy_secret": secret,
        "holder": {"backend": first["backend_id"], "user": "ann", "issued_index": first["fencing_token"]}});
    for _ in 0..2 {
        assert_eq!(answered(&mut proxy, &first["token"]).await, expected);
    }
    let second = server.connect(&body).await;
    assert_ne!(second["secret_token"], first["secret_token"]);
    assert_eq!(route(&mut proxy, &second["token"]).await["secret_token"], second["secret_token"]);

    let ended = json!({"status": "terminated", "last_status": "ready", "exit_code": 0});
    report(&mut drone, 3, &first, ended).await;
    let removed = json!({"BackendRemoved": {"backend": first["backend_id"]}});
    assert_eq!(proxy.read().await, removed);
    assert_eq!(reason(&mut proxy, &first["token"]).await, "ended");
    proxy.send(&json!({"KeepAlive": first["backend_id"]})).await;
    assert_eq!(proxy.read().await, removed);
    proxy.send(&json!({"KeepAlive": "ba-none"})).await;
    assert_eq!(proxy.read().await, json!({"BackendRemoved": {"backend": "ba-none"}}));
    server.stop().await;
}

#[tokio::test]
async fn a_proxy_does_not_hear_of_the_end_of_another_clusters_backend() {
    let server = Server::start_with_tokens().await;
    let mut drone = server.drone_with_token(ADMIN, "dr-a").await;
    server.wait_for_drone("dr-a").await;
    let start = async |name: &str| {
        let body = json!({"key": {"name": name}, "spawn_config": process()});
        let (status, connected) = server.ask(ADMIN, "POST", "/ctrl/connect", Some(&body)).await;
        assert_eq!(status.as_u16(), 200, "{connected}");
        connected
    };
    let open = async |cluster: &str, name: &str| {
        let path = format!("/ctrl/c/{cluster}/proxy-socket");
        let mut proxy = Client::open_with_token(&server, &path, ADMIN, handshake(name)).await.unwrap();
        // A session that has responded follows the changes of backends.
        proxy.send(&ask(&json!("none"))).await;
        proxy.next("RouteInfoResponse").await;
        proxy
    };
    let (mut own, mut other) = (open(CLUSTER, "px-a").await, open("other.example", "px-b").await);
    let ended = json!({"status": "terminated", "last_status": "ready", "exit_code": 0});

    let connected = start("k").await;
    report(&mut drone, 1, &connected, ready()).await;
    report(&mut drone, 2, &connected, ended).await;
    assert_eq!(own.next("BackendRemoved").await["backend"], connected["backend_id"]);
    // The lookup waits for a linearizable read, so an announcement of the end would come before its response.
    assert_eq!(reason(&mut other, &connected["token"]).await, "wrong_host");
    server.stop().await;
}

#[tokio::test]
async fn a_static_token_leads_to_its_backend_without_a_user() {
    let (server, mut drone) = Server::start_with_drone().await;
    let mut spawn = process();
    spawn["use_static_token"] = json!(true);
    let body = json!({"key": {"name": "k"}, "spawn_config": spawn});
    let connected = server.connect(&body).await;
    let token = connected["token"].as_str().unwrap();
    assert!(token.starts_with("s.") && connected["secret_token"].is_null(), "{connected}");
    report(&mut drone, 1, &connected, ready()).await;
    let mut proxy = proxy(&server, "px-a").await;
    let found = route(&mut proxy, &connected["token"]).await;
    assert_eq!(
        (&found["secret_token"], &found["user"], &found["user_data"]),
        (&json!(""), &Value::Null, &Value::Null)
    );
    assert_eq!(route(&mut proxy, &json!(format!("{token}x"))).await, Value::Null);
    server.stop().await;
}

#[tokio::test]
async fn a_revocation_ends_the_tokens_that_were_issued_before_it() {
    let (server, mut drone) = Server::start_with_drone().await;
    let body = |user: &str| json!({"key": {"name": "k"}, "spawn_config": process(), "user": user});
    let (ann, bob) = (server.connect(&body("ann")).await, server.connect(&body("bob")).await);
    report(&mut drone, 1, &ann, ready()).await;
    let mut proxy = proxy(&server, "px-a").await;
    for round in 0..2 {
        let again = server.connect(&body("ann")).await;
        assert_eq!(route(&mut proxy, &again["token"]).await["user"], "ann", "round {round}");
        let of_ann = json!({"backend_id": ann["backend_id"], "user": "ann"});
        let (status, _) = server.post("/ctrl/b/revoke", &of_ann).await;
        assert_eq!(status.as_u16(), 200);
        for token in [&ann["token"], &again["token"]] {
            assert_eq!(reason(&mut proxy, token).await, "revoked", "round {round}");
        }
    }
    assert_eq!(route(&mut proxy, &bob["token"]).await["user"], "bob");
    server.stop().await;
}

#[tokio::test]
async fn the_certificate_is_leased_once_a_minute_and_its_record_is_served() {
    let server = Server::start().await;
    let (mut one, mut two) = (proxy(&server, "px-a").await, proxy(&server, "px-b").await);
    let mut dns = Client::open(&server, "/ctrl/dns-socket", handshake("ns-a")).await;
    dns.read().await;
    let request = |request: Value| json!({"CertManagerRequest": request});
    let answer = |kind: &str, accepted: bool| json!({"CertManagerResponse": {kind: {"accepted": accepted}}});
    let lease = request(json!("CertLeaseRequest"));
    let txt = |value: &str| request(json!({"SetTxtRecord": {"txt_value": value}}));
    // Out of order: it has no lease.
    one.send(&txt("early")).await;
    assert_eq!(one.read().await, answer("SetTxtRecordResponse", false));
    for accepted in [true, false] {
        one.send(&lease).await;
        assert_eq!(one.read().await, answer("CertLeaseResponse", accepted));
    }
    two.send(&lease).await;
    assert_eq!(two.read().await, answer("CertLeaseResponse", false));
    for (value, accepted) in [("foobaz", true), (&*"x".repeat(256), false), ("a\nb", false)] {
        one.send(&txt(value)).await;
        assert_eq!(one.read().await, answer("SetTxtRecordResponse", accepted), "{value}");
    }
    for (cluster, value) in
        [(CLUSTER, json!("foobaz")), ("other:1", Value::Null), ("no cluster", Value::Null)]
    {
        dns.send(&json!({"TxtRecordRequest": {"cluster": cluster}})).await;
        assert_eq!(dns.read().await, json!({"TxtRecordResponse": {"cluster": cluster, "txt_value": value}}));
    }
    one.send(&request(json!("ReleaseCertLease"))).await;
    // A release has no answer. Its own next request comes after it.
    one.send(&lease).await;
    assert_eq!(one.read().await, answer("CertLeaseResponse", true));
    server.stop().await;
}

#[tokio::test]
async fn a_bad_message_costs_its_proxy_nothing_else() {
    let server = Server::start().await;
    let mut proxy = proxy(&server, "px-a").await;
    for garbage in [
        "",
        "{",
        "[]",
        "null",
        "\"KeepAlive\"",
        r#"{"Teleport":{}}"#,
        r#"{"KeepAlive":{}}"#,
        r#"{"RouteInfoRequest":{}}"#,
        r#"{"RouteInfoRequest":{"token":5}}"#,
        r#"{"CertManagerRequest":"Steal"}"#,
        r#"{"CertManagerRequest":{"SetTxtRecord":{"txt_value":null}}}"#,
    ] {
        proxy.send_raw(Message::text(garbage)).await;
    }
    proxy.send_raw(Message::Binary(vec![0; 100].into())).await;
    // Users choose what stands in a URL.
    let long = "x".repeat(1_500_000);
    for token in ["", "\0\n", "../..", "s.", "s..", &long, &"s.a.".repeat(100_000)] {
        assert_eq!(route(&mut proxy, &json!(token)).await, Value::Null);
    }
    proxy.send(&json!({"KeepAlive": long})).await;
    assert_eq!(proxy.read().await, json!({"BackendRemoved": {"backend": long}}));
    // Out of order, and without an answer.
    proxy.send(&json!({"CertManagerRequest": "ReleaseCertLease"})).await;
    proxy.send(&json!({"CertManagerRequest": {"SetTxtRecord": {"txt_value": long}}})).await;
    let refused = json!({"CertManagerResponse": {"SetTxtRecordResponse": {"accepted": false}}});
    assert_eq!(proxy.read().await, refused);
    server.stop().await;
}

#[tokio::test]
async fn a_bad_message_costs_its_dns_server_nothing_else() {
    let server = Server::start().await;
    let mut dns = Client::open(&server, "/ctrl/dns-socket", handshake("ns-a")).await;
    dns.read().await;
    for garbage in [
        "",
        "{",
        "null",
        "\"TxtRecordRequest\"",
        r#"{"TxtRecordRequest":{}}"#,
        r#"{"TxtRecordRequest":{"cluster":7}}"#,
        r#"{"KeepAlive":"ba-1"}"#,
    ] {
        dns.send_raw(Message::text(garbage)).await;
    }
    dns.send_raw(Message::Binary(vec![0; 100].into())).await;
    for cluster in ["", "\0", &"x".repeat(1_500_000)] {
        dns.send(&json!({"TxtRecordRequest": {"cluster": cluster}})).await;
        assert_eq!(dns.read().await, json!({"TxtRecordResponse": {"cluster": cluster, "txt_value": null}}));
    }
    server.stop().await;
}

#[tokio::test]
async fn a_wrong_handshake_is_refused_with_its_reason() {
    let server = Server::start().await;
    let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
    let proxies = path.as_str();
    for (path, first) in [
        (proxies, handshake("dr-a")),
        (proxies, handshake("px-A")),
        (proxies, handshake(&format!("px-{}", "a".repeat(43)))),
        (proxies, Some(ask(&json!("t")))),
        (proxies, Some(json!({"name": "px-a"}))),
        ("/ctrl/dns-socket", handshake("px-a")),
    ] {
        let message = format!("{first:?}");
        assert_eq!(Client::open(&server, path, first).await.closed().await, 4400, "{message}");
    }
    let mut binary = Client::open(&server, proxies, None).await;
    binary.send_raw(Message::Binary(vec![1].into())).await;
    assert_eq!(binary.closed().await, 4400);
    server.stop().await;
}

#[tokio::test]
async fn connected_proxies_are_shown_by_every_controller() {
    let servers = Server::start_cluster(3).await;
    let end = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
    let shown = async |server: &Server| {
        assert!(tokio::time::Instant::now() < end, "the list is not shown");
        let (_, state) = server.get(&format!("/ctrl/c/{CLUSTER}/state")).await;
        state["proxies"].as_array().unwrap().iter().map(|proxy| proxy["name"].clone()).collect::<Vec<_>>()
    };
    let one = proxy(&servers[0], "px-a").await;
    let _two = proxy(&servers[1], "px-b").await;
    let (a, b) = (json!({"Proxy": "px-a"}), json!({"Proxy": "px-b"}));
    for server in &servers {
        while shown(server).await != [a.clone(), b.clone()] {}
    }
    drop(one);
    while shown(&servers[2]).await != [b.clone()] {}
    futures::future::join_all(servers.iter().map(Server::stop)).await;
}

#[tokio::test]
async fn proxies_are_answered_through_a_change_of_leader() {
    let servers = Server::start_cluster(3).await;
    let leader = servers.iter().position(|server| server.store.status().is_leader).unwrap();
    let (one, two) = (&servers[(leader + 1) % 3], &servers[(leader + 2) % 3]);
    let mut drone = Drone::connect(two, "dr-a", Some("one"), "").await;
    for server in &servers {
        server.wait_for_drone("dr-a").await;
    }
    let connected = two.connect(&json!({"key": {"name": "k"}, "spawn_config": process()})).await;
    let mut proxy = proxy(one, "px-a").await;
    let mut dns = Client::open(one, "/ctrl/dns-socket", handshake("ns-a")).await;
    dns.read().await;
    proxy.send(&ask(&connected["token"])).await;
    servers[leader].stop().await;
    // There may be no leader now.
    proxy.send(&json!({"CertManagerRequest": "CertLeaseRequest"})).await;
    dns.send(&json!({"TxtRecordRequest": {"cluster": CLUSTER}})).await;
    let accepted = json!({"CertManagerResponse": {"CertLeaseResponse": {"accepted": true}}});
    assert_eq!(proxy.read().await, accepted);
    assert!(dns.read().await["TxtRecordResponse"]["txt_value"].is_null());
    report(&mut drone, 1, &connected, ready()).await;
    assert_eq!(answered(&mut proxy, &connected["token"]).await["backend_id"], connected["backend_id"]);
    wait_until("the other one leads", || {
        servers.iter().enumerate().any(|(at, server)| at != leader && server.store.status().is_leader)
    })
    .await;
    for at in (0..3).filter(|at| *at != leader) {
        servers[at].stop().await;
    }
}

#[tokio::test]
async fn a_revocation_for_a_backend_without_a_template_closes_its_users_connections() {
    let (server, mut drone) = Server::start_with_drone().await;
    let connected =
        server.connect(&json!({"key": {"name": "k"}, "spawn_config": process(), "user": "ann"})).await;
    report(&mut drone, 1, &connected, ready()).await;
    let mut proxy = proxy(&server, "px-a").await;
    let holder = route(&mut proxy, &connected["token"]).await["holder"].take();
    server.post("/ctrl/b/revoke", &json!({"backend_id": connected["backend_id"], "user": "ann"})).await;
    proxy.send(&json!({"InUse": [holder]})).await;
    assert_eq!(proxy.next("Close").await, json!([holder]));
    server.stop().await;
}
