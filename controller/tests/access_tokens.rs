//! `--auth tokens`: who may use what.

use crate::common::openapi::{filled, operations, own_fields};
use crate::common::{ADMIN, CLUSTER, Client, Server, TOKENS, process, wait_until};
use holdfast_api::AccessRole;
use holdfast_controller::config::Access;
use holdfast_state::access::AccessReads;
use holdfast_state::backends::DroneReads;
use holdfast_types::DroneId;
use reqwest::{Method, StatusCode};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// Creates an access token, and returns its secret.
pub async fn create(server: &Server, token: Value) -> String {
    let (status, created) = server.ask(ADMIN, "POST", "/ctrl/tokens", Some(&token)).await;
    assert_eq!(status, StatusCode::OK, "{created}");
    created["secret"].as_str().unwrap().to_owned()
}

async fn revoke(server: &Server, name: &str) {
    let (status, _) = server.ask(ADMIN, "DELETE", &format!("/ctrl/tokens?name={name}"), None).await;
    assert_eq!(status, StatusCode::OK);
}

/// The roles that `endpoint_roles.md` gives to each endpoint.
fn documented() -> BTreeMap<(Method, String), BTreeSet<String>> {
    let text = include_str!("endpoint_roles.md");
    let rows = text.lines().filter_map(|line| line.strip_prefix("| ")?.strip_suffix('|')?.split_once(" | "));
    let endpoints = rows.filter_map(|(endpoint, roles)| {
        let (method, path) = endpoint.split_once(' ')?;
        let path = path.strip_prefix('`')?.strip_suffix('`')?;
        let roles = roles.split(',').map(str::trim).filter(|role| !role.is_empty()).chain(["admin"]);
        Some(((method.parse().ok()?, path.to_owned()), roles.map(str::to_owned).collect()))
    });
    endpoints.filter(|((_, path), _)| path.starts_with("/ctrl")).collect()
}

#[test]
fn the_documentation_names_every_endpoint_with_its_roles() {
    let endpoints = holdfast_controller::endpoint_roles().into_iter().map(|(method, path, roles)| {
        ((method, path.to_owned()), roles.iter().map(|role| role.as_str().to_owned()).collect())
    });
    assert_eq!(documented(), endpoints.collect::<BTreeMap<_, BTreeSet<_>>>());
}

#[tokio::test]
async fn each_endpoint_is_for_its_documented_roles_alone() {
    let server = Server::start_with_tokens().await;
    let mut secrets = BTreeMap::from([("admin".to_owned(), ADMIN.to_owned())]);
    for role in ["connect", "lock", "read", "proxy"] {
        secrets.insert(role.to_owned(), create(&server, json!({"name": role, "role": role})).await);
    }
    let drone = json!({"name": "drone", "role": "drone", "drone": "dr-a"});
    secrets.insert("drone".to_owned(), create(&server, drone).await);
    let revoked = create(&server, json!({"name": "revoked", "role": "admin"})).await;
    revoke(&server, "revoked").await;
    let expired = create(&server, json!({"name": "expired", "role": "admin", "expires_in_ms": 1})).await;
    wait_until("the end of a token", || server.store.local().view.access_tokens().unwrap().len() == 6).await;

    let documented = documented();
    assert!(documented.len() > 20);
    for ((method, path), roles) in &documented {
        let path = filled(path, "ba-none");
        let opens =
            async |secret: &str| Client::open_with_token(&server, &path, secret, None).await.is_some();
        let is_socket = path.ends_with("-socket");
        // No handler changes anything for it.
        let body = json!({"to": 99});
        let body = (*method != Method::GET).then_some(&body);
        for (role, secret) in &secrets {
            let (status, answer) = server.ask(secret, method.as_str(), &path, body).await;
            let is_allowed = status != StatusCode::FORBIDDEN && status != StatusCode::UNAUTHORIZED;
            assert_eq!(is_allowed, roles.contains(role), "{role}: {method} {path}: {status} {answer}");
            assert!(is_allowed || answer["code"] == "Forbidden", "{answer}");
            assert!(!is_socket || opens(secret).await == is_allowed, "{role}: {path}");
        }
        for wrong in ["", "hf-wrong", &revoked, &expired, CLUSTER] {
            let (status, answer) = server.ask(wrong, method.as_str(), &path, body).await;
            assert_eq!(status, StatusCode::UNAUTHORIZED, "{method} {path}: {answer}");
            assert_eq!(answer["code"], "Unauthorized");
            assert!(!is_socket || !opens(wrong).await, "{path}");
        }
    }
    // There is nothing that a token is needed for, but only its holders learn that.
    assert_eq!(server.ask("", "GET", "/ctrl/none", None).await.0, StatusCode::UNAUTHORIZED);
    assert_eq!(server.ask(&secrets["drone"], "GET", "/ctrl/none", None).await.0, StatusCode::NOT_FOUND);
    assert_eq!(server.ask(ADMIN, "PUT", "/ctrl/keys", None).await.0, StatusCode::METHOD_NOT_ALLOWED);
    for open in ["/pub/health", "/ctrl/ready", "/metrics"] {
        assert_eq!(server.answer("GET", open, &[], None).await.status(), StatusCode::OK, "{open}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_token_of_one_namespace_sees_and_touches_nothing_else() {
    let server = Server::start_with_tokens().await;
    let _drone = server.drone_with_token(ADMIN, "dr-a").await;
    server.wait_for_drone("dr-a").await;
    let own = create(&server, json!({"name": "own", "role": "connect", "namespace": "own"})).await;
    let ask = async |secret: &str, method: &str, path: &str, body: Option<&Value>| {
        server.ask(secret, method, path, body).await
    };
    let connect =
        |namespace: &str| json!({"key": {"name": "k", "namespace": namespace}, "spawn_config": process()});
    let (status, foreign) = ask(ADMIN, "POST", "/ctrl/connect", Some(&connect("other"))).await;
    assert_eq!(status, StatusCode::OK, "{foreign}");
    let (status, held) = ask(&own, "POST", "/ctrl/connect", Some(&connect("own"))).await;
    assert_eq!(status, StatusCode::OK, "{held}");
    // Without a key of its own, a connect makes one in the token's namespace, also under another's idempotency key.
    let nameless = json!({"spawn_config": process()});
    let mut made = Vec::new();
    for secret in [ADMIN, &own] {
        let bearer = format!("Bearer {secret}");
        let headers = [("authorization", bearer.as_str()), ("idempotency-key", "same")];
        let answer = server.answer("POST", "/ctrl/connect", &headers, Some(&nameless)).await;
        made.push(answer.json::<Value>().await.unwrap());
    }
    let generated = made.pop().unwrap();
    assert_eq!([&made[0]["key"]["namespace"], &generated["key"]["namespace"]], ["", "own"]);

    let backend = |answer: &Value| answer["backend_id"].as_str().unwrap().to_owned();
    let terminate = |answer: &Value| format!("/ctrl/b/{}/hard-terminate", backend(answer));
    let lock = json!({"name": "k", "namespace": "other", "holder": "h", "token": foreign["fencing_token"]});
    let operations = operations(&server.ok(ADMIN, "GET /ctrl/openapi.json", Value::Null).await);
    // A new endpoint fails here until it refuses another namespace, or is known to show nothing of one.
    for ((method, path), roles) in documented() {
        let (query, body) = match path.as_str() {
            _ if roles.len() == AccessRole::ALL.len() => continue,
            "/ctrl/backends" => continue,
            // It refuses each call by itself, which `batch.rs` checks.
            "/ctrl/batch" => continue,
            "/ctrl/templates/{name}/versions" => continue,
            "/ctrl/templates" | "/ctrl/templates/{name}" if method == Method::GET => continue,
            "/ctrl/connect" => ("", connect("other")),
            "/ctrl/keys" | "/ctrl/keys/watch" | "/ctrl/files" => ("?namespace=other", Value::Null),
            "/ctrl/key" | "/ctrl/key/status" | "/ctrl/key/files" | "/ctrl/key/files/history" => {
                ("?name=k&namespace=other", Value::Null)
            }
            "/ctrl/key/outputs" | "/ctrl/key/output" | "/ctrl/key/holders" => {
                ("?name=k&namespace=other", Value::Null)
            }
            "/ctrl/keys/all" | "/ctrl/hosts" if method == Method::GET => ("?namespace=other", Value::Null),
            "/ctrl/hosts" => {
                ("", json!({"host": "a.test", "name": "k", "namespace": "other", "template": "t"}))
            }
            // It treats another's host name as absent, which `key_settings.rs` checks.
            "/ctrl/hosts/{host}" => continue,
            "/ctrl/key/env" if method == Method::GET => ("?name=k&namespace=other", Value::Null),
            "/ctrl/key/env" => ("", json!({"name": "k", "namespace": "other", "env": {"A": "1"}})),
            "/ctrl/key/exec" => ("", json!({"name": "k", "namespace": "other", "command": ["true"]})),
            "/ctrl/b/{backend}/exec/{id}/input" => ("", json!({})),
            "/ctrl/key/renew-round" => ("", json!({"round": "r", "namespace": "other", "keys": []})),
            "/ctrl/key/withdraw" => ("", json!({"name": "k", "namespace": "other", "claim": "c"})),
            "/ctrl/key/wake" => {
                ("", json!({"name": "k", "namespace": "other", "template": "t", "in_seconds": 1}))
            }
            "/ctrl/key/url" => {
                ("", json!({"name": "k", "namespace": "other", "template": "t", "ttl_ms": 1000}))
            }
            "/ctrl/key/cancel-alarm" | "/ctrl/key/revoke" => ("", json!({"name": "k", "namespace": "other"})),
            _ => ("", own_fields(&operations, method.as_str(), &path, &lock)),
        };
        let path = filled(&path, &backend(&foreign)) + query;
        let (status, answer) =
            ask(&own, method.as_str(), &path, (method == Method::POST).then_some(&body)).await;
        assert_eq!(
            (status, &answer["code"]),
            (StatusCode::FORBIDDEN, &json!("Forbidden")),
            "{method} {path}"
        );
        let message = answer["message"].as_str().unwrap();
        assert!(!message.contains("\"other\""), "a backend's id must not reveal its namespace: {message}");
    }
    // The empty namespace is another one too.
    assert_eq!(ask(&own, "POST", "/ctrl/connect", Some(&connect(""))).await.0, StatusCode::FORBIDDEN);
    assert_eq!(ask(&own, "GET", "/ctrl/keys?namespace=", None).await.0, StatusCode::FORBIDDEN);
    let (_, keys) = ask(&own, "GET", "/ctrl/keys", None).await;
    let namespaces: Vec<_> = keys["keys"].as_array().unwrap().iter().map(|key| &key["namespace"]).collect();
    assert_eq!(namespaces, ["own", "own"]);
    let (_, backends) = ask(&own, "GET", "/ctrl/backends", None).await;
    let seen: BTreeSet<_> =
        backends["backends"].as_array().unwrap().iter().map(|one| one["id"].to_string()).collect();
    assert_eq!(seen, BTreeSet::from([&held, &generated].map(|answer| answer["backend_id"].to_string())));
    // Pages say nothing of others: there are four backends, two of which are its own.
    let (_, all) = ask(&own, "GET", "/ctrl/backends?limit=2", None).await;
    assert_eq!((all["backends"].as_array().unwrap().len(), &all["next_cursor"]), (2, &Value::Null));
    let (_, first) = ask(&own, "GET", "/ctrl/backends?limit=1", None).await;
    let next = format!("/ctrl/backends?limit=1&cursor={}", first["next_cursor"].as_str().unwrap());
    let (_, second) = ask(&own, "GET", &next, None).await;
    assert_eq!([&first["backends"][0], &second["backends"][0]], [&all["backends"][0], &all["backends"][1]]);
    let (status, _) = ask(ADMIN, "GET", &next, None).await;
    assert_eq!(status, StatusCode::BAD_REQUEST, "a hidden position is of use to no one else");

    // A backend that is unknown now could be another's when the order to end it takes effect. So there is no such order.
    let before = server.store.status().last_log;
    for _ in 0..100 {
        let (status, _) = ask(&own, "POST", "/ctrl/b/ba-none/hard-terminate", None).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
    }
    let written = server.store.status().last_log - before;
    assert!(written < 50, "{written} entries");
    assert_eq!(ask(&own, "POST", &terminate(&held), None).await.0, StatusCode::OK);
    server.stop().await;
}

#[tokio::test]
async fn a_drone_token_opens_a_socket_under_one_name() {
    let server = Server::start_with_tokens().await;
    let secret = create(&server, json!({"name": "a", "role": "drone", "drone": "dr-a"})).await;
    let other = server.open_drone_with_token(&secret, "dr-b").await;
    assert_eq!(other.closed().await, 4400);
    let _drone = server.drone_with_token(&secret, "dr-a").await;
    server.wait_for_drone("dr-a").await;
    assert_eq!(server.store.local().view.drones(DroneId(0), 10).unwrap().len(), 1);
    server.stop().await;
}

#[tokio::test]
async fn sockets_are_closed_when_their_token_is_revoked_or_expires() {
    let server = Server::start_with_tokens().await;
    let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
    let handshake = |name: &str| json!({"version": {"version": "1", "git_hash": "x"}, "name": name});
    let proxy = |name, expires_in_ms: Option<u64>| json!({"name": name, "role": "proxy", "expires_in_ms": expires_in_ms});
    let lasting = create(&server, proxy("lasting", None)).await;
    let (brief, gone) =
        (create(&server, proxy("brief", Some(4_000))).await, create(&server, proxy("gone", None)).await);
    let mut sockets = Vec::new();
    for (secret, name) in [(&lasting, "px-a"), (&brief, "px-b"), (&gone, "px-c")] {
        let mut socket =
            Client::open_with_token(&server, &path, secret, Some(handshake(name))).await.unwrap();
        socket.read().await;
        sockets.push(socket);
    }
    revoke(&server, "gone").await;
    let mut lasting = sockets.remove(0);
    for socket in sockets {
        socket.ended().await;
    }
    assert!(Client::open_with_token(&server, &path, &gone, None).await.is_none());
    lasting.send(&json!({"RouteInfoRequest": {"token": "none"}})).await;
    lasting.next("RouteInfoResponse").await;
    server.stop().await;
}

#[tokio::test]
async fn a_new_token_counts_on_every_controller_at_once() {
    let servers = Server::start_cluster_with_tokens(3).await;
    for round in 0..10 {
        let name = format!("t{round}");
        let secret = create(&servers[round % 3], json!({"name": name, "role": "read"})).await;
        for server in &servers {
            assert_eq!(server.ask(&secret, "GET", "/ctrl/keys", None).await.0, StatusCode::OK);
        }
        revoke(&servers[round % 3], &name).await;
        assert_eq!(
            servers[round % 3].ask(&secret, "GET", "/ctrl/keys", None).await.0,
            StatusCode::UNAUTHORIZED,
            "refused at once where it was revoked"
        );
    }
    for server in &servers {
        server.stop().await;
    }
}

#[tokio::test]
async fn tokens_are_listed_without_secrets_and_one_administrator_stays() {
    let server = Server::start_with_tokens().await;
    let secret = create(&server, json!({"name": "ci", "role": "read", "expires_in_ms": 60_000})).await;
    assert!(secret.len() >= 50);
    assert_eq!(server.ask(&secret, "GET", "/ctrl/keys", None).await.0, StatusCode::OK);
    let (_, page) = server.ask(ADMIN, "GET", "/ctrl/tokens?limit=1", None).await;
    assert_eq!(page["tokens"][0]["name"], "bootstrap");
    let next = format!("/ctrl/tokens?cursor={}", page["next_cursor"].as_str().unwrap());
    let (_, page) = server.ask(ADMIN, "GET", &next, None).await;
    assert_eq!((&page["tokens"][0]["role"], page["tokens"].as_array().unwrap().len()), (&json!("read"), 1));
    assert!(page["tokens"][0]["expires_in_ms"].as_u64().unwrap() <= 60_000);
    assert!(!page.to_string().contains(&secret));
    let revoke = "/ctrl/tokens?name=bootstrap";
    assert_eq!(server.ask(ADMIN, "DELETE", revoke, None).await.0, StatusCode::CONFLICT);
    for (wrong, names) in [
        (json!({"name": "ci", "role": "read"}), "name"),
        (json!({"name": "", "role": "read"}), "name"),
        (json!({"name": "x", "role": "root"}), "role"),
        (json!({"name": "x", "role": "drone"}), "drone"),
        (json!({"name": "x", "role": "read", "namespace": "n"}), "namespace"),
        (json!({"name": "x", "role": "read", "expires_in_ms": 0}), "expires_in_ms"),
        (json!({"name": "x", "role": "connect", "namepsace": "n"}), "namepsace"),
        (json!({"name": "x", "role": "read", "expires_in": 1000}), "expires_in: unknown field"),
    ] {
        let (status, answer) = server.ask(ADMIN, "POST", "/ctrl/tokens", Some(&wrong)).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert!(answer["message"].as_str().unwrap().starts_with(names), "{answer}");
    }
    server.stop().await;
}

/// A controller that hears of a leader again has not applied yet what was revoked meanwhile.
#[tokio::test]
async fn a_controller_trusts_no_token_before_it_has_asked_the_leader() {
    let servers = Server::start_cluster_with_tokens(2).await;
    servers[1].stop().await;
    let (status, answer) = servers[0].ask(ADMIN, "GET", "/ctrl/keys?consistency=local", None).await;
    assert_eq!((status, &answer["code"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("NoLeader")), "{answer}");
    servers[0].stop().await;
}

/// In the cluster, which this controller does not know yet, it may have been revoked.
#[tokio::test]
async fn the_token_of_a_file_opens_nothing_where_the_cluster_is_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let (file, secret) = (dir.path().join("bootstrap-token"), "0123456789abcdef".repeat(4));
    std::fs::write(&file, &secret).unwrap();
    let server = Server::start_without_leader(Access::Tokens { bootstrap_file: Some(file) }).await;
    let (status, answer) = server.ask(&secret, "GET", "/ctrl/tokens?consistency=local", None).await;
    assert_eq!((status, &answer["code"]), (StatusCode::SERVICE_UNAVAILABLE, &json!("NoLeader")), "{answer}");
    server.stop().await;
}

/// As `docs/operating/backup.md` tells it: without a leader no access token is worth anything.
#[tokio::test]
async fn a_backup_is_made_without_a_majority() {
    let mut servers = Server::start_cluster_with_tokens(2).await;
    servers[1].stop().await;
    let server = servers.remove(0).restart(|settings| settings.access = Access::Open).await;
    let answer = server.answer("GET", "/ctrl/snapshot?consistency=local", &[], None).await;
    assert_eq!(answer.status(), StatusCode::OK);
    let backup = answer.bytes().await.unwrap();
    let summary = holdfast_raft_store::backup_file::inspect(&backup[..]).unwrap();
    assert_eq!(summary.members.len(), 2);
    server.stop().await;
}

#[tokio::test]
async fn protected_metrics_are_for_those_who_may_read_everything() {
    let server = Server::start_with(TOKENS, |settings| settings.protects_metrics = true).await;
    let read = create(&server, json!({"name": "r", "role": "read"})).await;
    let own = create(&server, json!({"name": "c", "role": "connect", "namespace": "own"})).await;
    for (secret, status) in [
        ("", StatusCode::UNAUTHORIZED),
        (own.as_str(), StatusCode::FORBIDDEN),
        (&read, StatusCode::OK),
        (ADMIN, StatusCode::OK),
    ] {
        assert_eq!(server.ask(secret, "GET", "/metrics", None).await.0, status);
    }
    server.stop().await;
}

#[tokio::test]
async fn an_administrative_request_is_recorded_also_if_it_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit");
    let server = Server::start_with(TOKENS, |settings| settings.audit_log = Some(file.clone())).await;
    let read = create(&server, json!({"name": "curious", "role": "read"})).await;
    let bearer = format!("Bearer {read}");
    let refused = server.answer("GET", "/ctrl/tokens", &[("authorization", &bearer)], None).await;
    assert_eq!(refused.status(), StatusCode::FORBIDDEN);
    let id = refused.headers()["x-request-id"].to_str().unwrap();
    let line = || {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        let mut lines = text.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["request_id"] == id)
    };
    wait_until("a line about it", || line().is_some()).await;
    let line = line().unwrap();
    assert_eq!(
        (&line["who"], &line["what"], &line["outcome"]),
        (&json!("curious"), &json!("GET /ctrl/tokens"), &json!("Forbidden"))
    );
    server.stop().await;
}

/// It can't know whether a token was revoked meanwhile.
#[tokio::test]
async fn a_controller_without_a_leader_shows_only_the_members() {
    let servers = Server::start_cluster_with_tokens(2).await;
    let refused = async || servers[0].ask(ADMIN, "GET", "/ctrl/keys?consistency=local", None).await.0;
    assert_eq!(refused().await, StatusCode::OK);
    servers[1].stop().await;
    assert_eq!(refused().await, StatusCode::OK, "it is trusted for a while");
    let (status, _) = servers[0].ask(ADMIN, "GET", "/ctrl/tokens?consistency=local", None).await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "an administrator is not");
    let end = tokio::time::Instant::now() + Duration::from_secs(30);
    while refused().await != StatusCode::SERVICE_UNAVAILABLE {
        assert!(tokio::time::Instant::now() < end);
        tokio::time::sleep(Duration::from_millis(500)).await;
    }
    let (status, _) = servers[0].ask(ADMIN, "GET", "/ctrl/cluster?consistency=local", None).await;
    assert_eq!(status, StatusCode::OK);
    servers[0].stop().await;
}

/// A thief could keep a request open, and make a new token with it once the stolen one is revoked.
#[tokio::test]
async fn a_request_whose_body_comes_after_the_revocation_is_refused() {
    let server = Server::start_with_tokens().await;
    let stolen = create(&server, json!({"name": "stolen", "role": "admin"})).await;
    let answer = create_slowly(&server, &stolen, revoke(&server, "stolen")).await;
    assert!(answer.starts_with("HTTP/1.1 401"), "{answer}");
    assert_eq!(server.store.local().view.access_tokens().unwrap().len(), 1);
    server.stop().await;
}

/// It may not have heard of a revocation.
#[tokio::test]
async fn a_controller_asks_the_leader_again_after_an_administrators_body() {
    let servers = Server::start_cluster_with_tokens(2).await;
    let answer = create_slowly(&servers[0], ADMIN, servers[1].stop()).await;
    assert!(answer.contains("can check access tokens with a leader"), "{answer}");
    servers[0].stop().await;
}

/// Asks for a new administrator, and lets something happen between the check of the head and the body.
async fn create_slowly(server: &Server, secret: &str, meanwhile: impl Future<Output = ()>) -> String {
    let body = json!({"name": "again", "role": "admin"}).to_string();
    let head = format!(
        "POST /ctrl/tokens HTTP/1.1\r\nhost: h\r\nauthorization: Bearer {secret}\r\nexpect: 100-continue\r\n\
         connection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let mut stream = tokio::net::TcpStream::connect(server.addr).await.unwrap();
    stream.write_all(head.as_bytes()).await.unwrap();
    let mut allowed = [0; 25];
    stream.read_exact(&mut allowed).await.unwrap();
    assert_eq!(&allowed, b"HTTP/1.1 100 Continue\r\n\r\n");
    meanwhile.await;
    stream.write_all(body.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}
