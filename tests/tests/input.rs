//! Input as people write it gives the same result. Bad input has its named error, and nothing is changed by it.

use holdfast_api::drone::{
    CLOSE_BAD_MESSAGE, CLOSE_NAME_TAKEN, ControllerHandshake, MessageToDrone, RenewRefusal, RenewedKey,
};
use holdfast_api::http::{ConnectResponse, KeyInfo};
use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::{AccessRole, ApiErrorKind, BackendStatus, LeaseConfig};
use holdfast_tests::harness::{Certificates, Cluster, EventKind, LONG, SHORT, binary, command, wait_until};
use holdfast_tests::sim_drone::{Frames, SimError};
use reqwest::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::connect_async;
use tokio_tungstenite::tungstenite::{self, Message};

/// No key is renewed while a test runs, however busy the machine is.
const NO_RENEWAL: &str = "renew=300s,soft=400s,hard=500s,expiry=600s";

/// What must not change: keys and backends, in full, and drones by name. No renewal comes in between, so that an unchanged
/// key has the same expiry.
#[derive(Debug, PartialEq)]
struct State {
    keys: Vec<KeyInfoExceptAge>,
    backends: Value,
    drones: Vec<(i32, String, bool)>,
}

#[derive(Debug, PartialEq)]
struct KeyInfoExceptAge(KeyInfo);

async fn state(cluster: &Cluster) -> State {
    let client = cluster.client();
    let keys = cluster.keys().await.into_iter();
    let drones = client.list_drones_page(&Default::default(), None).await.unwrap().drones;
    let url = format!("{}/ctrl/backends?limit=1000", cluster.url(0));
    let mut backends: Value = cluster.http.get(&url).await.ok();
    // Drones report the usage by themselves.
    for backend in backends["backends"].as_array_mut().unwrap() {
        backend.as_object_mut().unwrap().remove("metrics");
    }
    State {
        keys: keys.map(|key| KeyInfoExceptAge(KeyInfo { expires_in_ms: 0, ..key })).collect(),
        backends,
        drones: drones.into_iter().map(|drone| (drone.id, drone.name, drone.draining)).collect(),
    }
}

fn spawn(cluster: &Cluster) -> Value {
    serde_json::to_value(cluster.backend().spawn_config("x")).unwrap()
}

/// The steps compare the whole state, so they run one at a time, and each waits until its backends are ready.
#[tokio::test]
async fn bad_requests_and_frames_are_refused_and_change_nothing() {
    let cluster = Cluster::builder().no_elections().lease(NO_RENEWAL).start().await;
    let held = cluster.connect_ready("held").await;
    a_second_drone_under_a_live_drones_name_is_refused(&cluster, &held).await;
    each_bad_request_gets_its_named_error_and_changes_nothing(&cluster, &held).await;
    bodies_that_are_no_json_or_too_large_are_refused(&cluster).await;
    unknown_backends_keys_and_drones_are_not_found(&cluster).await;
    names_at_their_bounds_are_fine(&cluster).await;
    half_frames_on_the_drone_socket_are_a_lost_connection_and_nothing_more(&cluster, &held).await;
    a_drone_can_neither_renew_nor_end_what_is_anothers(&cluster, &held).await;
    frames_that_are_no_messages_close_the_drone_socket_with_a_reason(&cluster, &held).await;
}

async fn each_bad_request_gets_its_named_error_and_changes_nothing(
    cluster: &Cluster,
    held: &ConnectResponse,
) {
    let before = state(cluster).await;
    let events = cluster.journal.events();
    let spawn = spawn(cluster);
    let with = |field: &str, value: Value| {
        let mut spawn = spawn.clone();
        spawn[field] = value;
        json!({"key": {"name": "k"}, "spawn_config": spawn})
    };
    let key = |value: Value| json!({"key": value, "spawn_config": spawn.clone()});
    let connects = [
        ("key.name", key(json!({"name": ""}))),
        ("key.name", key(json!({"name": "x".repeat(1025)}))),
        ("key.name", key(json!({"name": "ä".repeat(513)}))),
        ("key.name", key(json!({"name": "a\u{0}b"}))),
        ("key.name", key(json!({"name": "a\nb"}))),
        ("key.name", key(json!({"name": "a\u{7f}"}))),
        ("key.name", key(json!({"name": "a\u{85}"}))),
        ("key.name", key(json!({"name": 5}))),
        ("key", key(json!({}))),
        ("key", key(json!("held"))),
        ("key.namespace", key(json!({"name": "k", "namespace": "x".repeat(257)}))),
        ("key.namespace", key(json!({"name": "k", "namespace": "\t"}))),
        ("key.tag", key(json!({"name": "k", "tag": "x".repeat(257)}))),
        ("key.tag", key(json!({"name": "k", "tag": ["a"]}))),
        ("user", json!({"key": {"name": "held"}, "user": "x".repeat(257)})),
        ("user", json!({"key": {"name": "held"}, "user": {"name": "ann"}})),
        ("auth", json!({"key": {"name": "held"}, "auth": "no object"})),
        ("wait_ms", json!({"key": {"name": "held"}, "wait_ms": -1})),
        ("wait_ms", json!({"key": {"name": "held"}, "wait_ms": "soon"})),
        ("spawn_config", json!({"key": {"name": "k"}, "spawn_config": []})),
        ("spawn_config.id", with("id", json!(""))),
        ("spawn_config.id", with("id", json!("Upper"))),
        ("spawn_config.id", with("id", json!("x".repeat(46)))),
        ("spawn_config.cluster", with("cluster", json!("a b"))),
        ("spawn_config.cluster", with("cluster", json!("::1"))),
        ("spawn_config.cluster", with("cluster", json!("x".repeat(256)))),
        ("spawn_config.pool", with("pool", json!("a\nb"))),
        ("spawn_config.subdomain", with("subdomain", json!("a.b"))),
        ("spawn_config.subdomain", with("subdomain", json!("-a-"))),
        ("spawn_config.executable", with("executable", json!("sh"))),
        ("spawn_config.executable", with("executable", json!({}))),
        ("spawn_config.executable", with("executable", json!({"command": "sh"}))),
        ("spawn_config.executable.command", with("executable", json!({"command": []}))),
        ("spawn_config.executable.env", with("executable", json!({"command": ["sh"], "env": {"A=B": "c"}}))),
        ("spawn_config.executable", with("executable", json!({"command": ["s\u{0}h"]}))),
        ("spawn_config.executable.image", with("executable", json!({"image": ""}))),
        ("spawn_config.lifetime_limit_seconds", with("lifetime_limit_seconds", json!(-1))),
        ("spawn_config.lifetime_limit_seconds", with("lifetime_limit_seconds", json!(1u64 << 40))),
        ("spawn_config.max_idle_seconds", with("max_idle_seconds", json!(300.5))),
        ("spawn_config.max_idle_seconds", with("max_idle_seconds", json!(-5))),
        ("spawn_config.use_static_token", with("use_static_token", json!("yes"))),
    ];
    for (i, (field, body)) in connects.iter().enumerate() {
        let url = format!("{}/ctrl/connect", cluster.url(i % 3));
        let error = cluster.http.post(&url, body).await.refused(ApiErrorKind::InvalidRequest);
        let named = error.message.strip_prefix(field);
        assert!(named.is_some_and(|rest| rest.starts_with([' ', ':'])), "{field}: {error:?} for {body}");
    }

    let base = cluster.url(1);
    for (path, body, field) in [
        ("/ctrl/key/prevent-renewal", json!({"name": ""}), "name"),
        ("/ctrl/key/prevent-renewal", json!({"namespace": "a"}), "body"),
        ("/ctrl/key/allow-renewal", json!({"name": "k", "namespace": "x".repeat(257)}), "namespace"),
        ("/ctrl/b/revoke", json!({"backend_id": "A", "user": "ann"}), "backend_id"),
        ("/ctrl/b/revoke", json!({"backend_id": held.backend_id, "user": "x".repeat(257)}), "user"),
    ] {
        let error =
            cluster.http.post(&format!("{base}{path}"), &body).await.refused(ApiErrorKind::InvalidRequest);
        assert!(error.message.starts_with(field), "{path} {body}: {error:?}");
    }
    for (method, path, field) in [
        (Method::GET, "/ctrl/key".to_owned(), "name"),
        (Method::GET, "/ctrl/key?name=".to_owned(), "name"),
        (Method::GET, "/ctrl/key?name=%00".to_owned(), "name"),
        (Method::DELETE, "/ctrl/key".to_owned(), "name"),
        (Method::GET, format!("/ctrl/keys?namespace={}", "x".repeat(257)), "namespace"),
        (Method::GET, "/ctrl/keys?prefix=%0a".to_owned(), "prefix"),
        (Method::GET, "/ctrl/c/a%20b/state".to_owned(), "cluster"),
    ] {
        let answer = cluster.http.ask(method, &format!("{base}{path}"), &[], None).await;
        let error = answer.refused(ApiErrorKind::InvalidRequest);
        assert!(error.message.starts_with(field), "{path}: {error:?}");
    }
    for key in ["", "a b", "ä", &"x".repeat(129)] {
        let url = format!("{base}/ctrl/b/{}/hard-terminate", held.backend_id);
        let answer = cluster.http.ask(Method::POST, &url, &[("idempotency-key", key)], None).await;
        let error = answer.refused(ApiErrorKind::InvalidRequest);
        assert!(error.message.starts_with("Idempotency-Key"), "{key:?}: {error:?}");
    }
    assert_eq!(state(cluster).await, before);
    assert_eq!(cluster.journal.events(), events);
}

async fn names_at_their_bounds_are_fine(cluster: &Cluster) {
    let mut body = json!({
        "key": {"name": "ä".repeat(512), "namespace": "x".repeat(256), "tag": "y".repeat(256)},
        "spawn_config": spawn(cluster),
        "user": "u".repeat(256),
        // Capped, not refused.
        "wait_ms": u64::MAX,
    });
    body["spawn_config"]["id"] = json!("b".repeat(45));
    let answer: ConnectResponse =
        cluster.http.post(&format!("{}/ctrl/connect", cluster.url(2)), &body).await.ok();
    assert!(answer.spawned);
    assert_eq!(cluster.wait_status(&answer.backend_id, BackendStatus::Ready).await.key, answer.key);
}

#[tokio::test]
async fn a_whole_number_may_be_written_as_a_float() {
    let cluster = Cluster::builder().controllers(1).start().await;
    let mut body = json!({"key": {"name": "k"}, "spawn_config": spawn(&cluster), "wait_ms": 3e4});
    body["spawn_config"]["max_idle_seconds"] = json!(300.0);
    body["spawn_config"]["ttl_ms"] = json!(3e4);
    let answer: Value = cluster.http.post(&format!("{}/ctrl/connect", cluster.url(0)), &body).await.ok();
    assert_eq!(answer["ttl_ms"], 30_000);

    let url = |verb: &str| format!("{}/ctrl/key/{verb}", cluster.url(0));
    let lock: Value = cluster.http.post(&url("acquire"), &json!({"name": "l", "holder": "h"})).await.ok();
    let release = json!({"name": "l", "token": lock["token"].as_f64().unwrap()});
    let _: Value = cluster.http.post(&url("release"), &release).await.ok();
    assert!(cluster.key("l").await.is_none());
}

#[tokio::test]
async fn a_token_is_trimmed_and_its_file_may_have_a_byte_order_mark() {
    let cluster = Cluster::builder().controllers(1).drones(0).tokens().start().await;
    let (token, file) = (cluster.token.as_ref().unwrap(), cluster.dir().join("saved.token"));
    let list = |variable: &str, value: &std::ffi::OsStr| {
        let mut holdfast = command(&binary("holdfast"), None);
        holdfast.args(["keys", "list", "--timeout", "1m 30s"]).env("HOLDFAST_CONTROLLER", cluster.url(0));
        holdfast.env(variable, value).output().unwrap()
    };
    let list_with_file = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        list("HOLDFAST_TOKEN_FILE", file.as_ref())
    };
    let utf16 = |text: &str| Vec::from_iter(text.encode_utf16().flat_map(u16::to_le_bytes));
    let marked = format!("\u{feff}{token}\r\n");
    for output in [
        list("HOLDFAST_TOKEN", format!(" {token}\r\n").as_ref()),
        list_with_file(marked.as_bytes()),
        list_with_file(&utf16(&marked)),
    ] {
        assert!(output.status.success(), "{output:?}");
    }
    for (output, problem) in [
        (list("HOLDFAST_TOKEN", format!("Bearer {token}").as_ref()), "several words"),
        (list_with_file(format!("\"{token}\"\n").as_bytes()), "without quotes"),
        (list_with_file(&utf16(token)), "save the file as UTF-8"),
    ] {
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && said.contains(problem) && !said.contains(token), "{said}");
    }
}

#[tokio::test]
async fn a_drone_or_proxy_whose_token_is_refused_logs_one_error_with_the_remedy() {
    let mut cluster = Cluster::builder().controllers(1).tokens().start().await;
    let of_reader = cluster.create_token("reader", AccessRole::Read, None).await;
    let (proxy, _) = cluster.start_proxy();
    let mut processes = [cluster.drones.remove(0), proxy];
    for (index, token, said) in [
        (0, "hf-wrong", ["401", "with the access token from --token-file", "--role drone"]),
        (0, &of_reader, ["403", "the role read", "--role drone"]),
        (1, "", ["401", "has no access token", "--role proxy"]),
    ] {
        let process = &mut processes[index];
        process.kill9();
        let from = process.log().len();
        process.set_env("HOLDFAST_TOKEN", token);
        process.set_env("HOLDFAST_LOG", "debug");
        process.start();
        let log = wait_until("it has tried three times", LONG, async || {
            let log = process.log().split_off(from);
            if log.matches("cannot connect: HTTP 40").count() >= 3 { Ok(log) } else { Err(log) }
        })
        .await;
        let shown: Vec<_> =
            log.lines().filter(|line| line.contains("HTTP 40") && !line.contains("DEBUG")).collect();
        assert!(shown.len() == 1 && shown[0].contains("ERROR"), "{log}");
        assert!(said.iter().all(|part| shown[0].contains(part)), "{said:?}: {log}");
        assert!(token.is_empty() || !log.contains(token), "the secret was logged");
    }
}

#[tokio::test]
async fn a_drone_that_does_not_trust_the_controller_says_so() {
    let mut cluster = Cluster::builder().controllers(1).tls().start().await;
    let other = Certificates::make(cluster.dir().join("other"));
    let drone = &mut cluster.drones[0];
    drone.kill9();
    drone.set_flag("--ca", other.ca().to_str().unwrap());
    drone.start();
    drone.wait_log(0, "no TLS connection to the controller: its certificate was not issued by", LONG).await;
}

async fn bodies_that_are_no_json_or_too_large_are_refused(cluster: &Cluster) {
    let before = state(cluster).await;
    let url = format!("{}/ctrl/connect", cluster.url(0));
    for (body, says) in [
        (&b""[..], "body is empty"),
        (b"{", "body is not JSON"),
        (b"{} {}", "body is not JSON"),
        (b"\xff\xfe", "body is not JSON"),
        (b"[]", "body"),
        (b"null", "body"),
        (b"5", "body"),
    ] {
        let answer = cluster.http.ask(Method::POST, &url, &[], Some(body.to_vec())).await;
        let error = answer.refused(ApiErrorKind::InvalidRequest);
        assert!(error.message.starts_with(says), "{body:?}: {error:?}");
    }
    // Deep nesting must not overflow a stack.
    let deep = [b"[".repeat(200_000), b"]".repeat(200_000)].concat();
    let answer = cluster.http.ask(Method::POST, &url, &[], Some(deep)).await;
    answer.refused(ApiErrorKind::InvalidRequest);
    for bytes in [BODY_BYTES_MAX + 1, 10 * 1024 * 1024] {
        let mut body = br#"{"key":{"name":""#.to_vec();
        body.resize(bytes - 3, b'k');
        body.extend(br#""}}"#);
        let answer = cluster.http.ask(Method::POST, &url, &[], Some(body)).await;
        assert_eq!(answer.status.as_u16(), 413);
        assert_eq!(answer.json()["code"], "InvalidRequest");
        assert!(
            answer.json()["message"].as_str().unwrap().contains("larger than the limit of 1048576 bytes")
        );
    }
    // Half a request.
    let mut half = TcpStream::connect(cluster.url(0).trim_start_matches("http://")).await.unwrap();
    half.write_all(b"POST /ctrl/connect HTTP/1.1\r\nhost: 127.0.0.1\r\ncontent-length: 100\r\n\r\n{\"key\":")
        .await
        .unwrap();
    drop(half);
    assert_eq!(state(cluster).await, before);
}

async fn unknown_backends_keys_and_drones_are_not_found(cluster: &Cluster) {
    let before = state(cluster).await;
    let base = cluster.url(1);
    let name = &cluster.name;
    for (method, path) in [
        (Method::GET, "/pub/b/ba-none/status".to_owned()),
        (Method::GET, "/pub/b/NOT%20A%20NAME/status".to_owned()),
        (Method::GET, "/pub/b/ba-none/status-stream".to_owned()),
        (Method::POST, "/ctrl/b/ba-none/soft-terminate".to_owned()),
        (Method::POST, "/ctrl/b/ba-none/hard-terminate".to_owned()),
        (Method::GET, "/ctrl/key?name=none".to_owned()),
        (Method::DELETE, "/ctrl/key?name=none".to_owned()),
        (Method::POST, format!("/ctrl/c/{name}/d/dr-none/drain")),
        (Method::POST, "/ctrl/c/elsewhere:1/d/dr-0/drain".to_owned()),
    ] {
        let answer = cluster.http.ask(method, &format!("{base}{path}"), &[], None).await;
        answer.refused(ApiErrorKind::NotFound);
    }
    let body = json!({"name": "none"});
    for verb in ["prevent-renewal", "allow-renewal"] {
        let answer = cluster.http.post(&format!("{base}/ctrl/key/{verb}"), &body).await;
        answer.refused(ApiErrorKind::NotFound);
    }
    let body = json!({"backend_id": "ba-none", "user": "ann"});
    cluster.http.post(&format!("{base}/ctrl/b/revoke"), &body).await.refused(ApiErrorKind::NotFound);
    assert_eq!(state(cluster).await, before);
}

/// A drone's end of the socket, which sends what a test gives it.
struct Socket(Frames);

impl Socket {
    async fn open(cluster: &Cluster, index: usize) -> Self {
        Self(Frames::open(&cluster.url(index), &cluster.name, "other").await.unwrap())
    }

    /// A session that has ended is noticed by what is heard.
    async fn say(&mut self, message: impl Into<Message>) {
        let _ = self.0.send(message).await;
    }

    async fn handshake(&mut self, name: &str) {
        let version = json!({"version": "0", "git_hash": "0"});
        let handshake = json!({"version": version, "name": name, "incarnation": format!("test-{name}"), "data_id": "m", "new": 1});
        self.say(handshake.to_string()).await;
    }

    /// The next text, or the end of the session.
    async fn hear(&mut self) -> Result<String, SimError> {
        tokio::time::timeout(SHORT, self.0.text()).await.expect("the controller says something")
    }

    async fn hear_json<T: serde::de::DeserializeOwned>(&mut self) -> T {
        let text = self.hear().await.unwrap();
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e} in {text}"))
    }

    /// The close code and reason; other messages before it don't matter.
    async fn closed(&mut self) -> (u16, String) {
        loop {
            match self.hear().await {
                Ok(_) => {}
                Err(SimError::Closed { code: Some(code), reason }) => return (code, reason),
                Err(other) => panic!("no close code: {other}"),
            }
        }
    }
}

async fn frames_that_are_no_messages_close_the_drone_socket_with_a_reason(
    cluster: &Cluster,
    held: &ConnectResponse,
) {
    let before = state(cluster).await;
    // Instead of the handshake.
    let version = json!({"version": "0", "git_hash": "0"});
    for (i, (frame, says)) in [
        (Message::text("not JSON"), "not a handshake"),
        (Message::text("{"), "not a handshake"),
        (Message::text(json!({"name": "dr-x"}).to_string()), "not a handshake"),
        (Message::text(json!({"version": version, "name": "x"}).to_string()), "name must begin with 'dr'"),
        (Message::text(json!({"version": version, "name": ""}).to_string()), "name must not be empty"),
        (Message::text(json!({"version": version, "name": "dr-X"}).to_string()), "name may contain only"),
        (Message::text(json!({"version": version, "name": "d".repeat(46)}).to_string()), "name is 46 bytes"),
        (
            Message::text(json!({"version": version, "name": "dr-x", "incarnation": ""}).to_string()),
            "incarnation",
        ),
        (
            Message::text(json!({"version": version, "name": "dr-x", "incarnation": "i"}).to_string()),
            "data_id",
        ),
        (Message::text(" ".repeat(64 * 1024 + 1)), "the handshake is 65537 bytes"),
        (Message::binary(vec![0; 8]), "binary"),
    ]
    .into_iter()
    .enumerate()
    {
        let mut socket = Socket::open(cluster, i % 3).await;
        socket.say(frame).await;
        let (code, reason) = socket.closed().await;
        assert!(code == CLOSE_BAD_MESSAGE && reason.starts_with(says), "{says}: {code} {reason}");
    }
    // An HTTP request, and names in the path.
    let url = format!("{}/ctrl/c/{}/drone-socket", cluster.url(0), cluster.name);
    let answer = cluster.http.get(&url).await;
    assert_eq!((answer.status.as_u16(), &answer.json()["code"]), (426, &json!("InvalidRequest")));
    let url = format!("{}/ctrl/c/a%20b/drone-socket", cluster.url(0).replace("http://", "ws://"));
    let error = connect_async(url).await.unwrap_err();
    assert!(matches!(&error, tungstenite::Error::Http(answer) if answer.status() == 400), "{error}");
    assert_eq!(state(cluster).await, before);

    // After the handshake: a drone that exists from then on, and nothing more.
    let mut all = Vec::new();
    for (i, frame) in [
        Message::text("not JSON"),
        Message::text(r#"{"Heartbeat":"#),
        Message::text(r#"{"Heartbeat":{"local_time":"now"}}"#),
        Message::text(r#"{"RenewKeys":{"local_time":1,"keys":[{"backend":"NOT A NAME","token":1}]}}"#),
        Message::text(r#"{"RenewKey":{"local_time":1}}"#),
        Message::text(
            r#"{"BackendEvent":{"event_id":1,"backend_id":"ba-x","state":{"status":"gone"},"timestamp":1}}"#,
        ),
        Message::text("[]"),
        Message::text("x".repeat(BODY_BYTES_MAX + 1)),
        Message::binary(vec![1, 2, 3]),
    ]
    .into_iter()
    .enumerate()
    {
        let mut socket = Socket::open(cluster, i % 3).await;
        socket.handshake(&format!("dr-bad-{i}")).await;
        let _: ControllerHandshake = socket.hear_json().await;
        // Of a kind that this version does not know: not an error.
        socket.say(r#"{"FromTheFuture":{"a":1}}"#).await;
        socket.say(frame.clone()).await;
        let (code, reason) = socket.closed().await;
        assert!(code == CLOSE_BAD_MESSAGE && !reason.is_empty(), "{frame:.80}: {code} {reason}");
        all.push(format!("dr-bad-{i}"));
    }
    let after = state(cluster).await;
    assert_eq!((&after.keys, &after.backends), (&before.keys, &before.backends));
    assert_eq!(after.drones.len(), before.drones.len() + all.len());
    assert_eq!(cluster.ask(&held.backend_id).await["SESSION_BACKEND_KEY"], "held");
}

async fn half_frames_on_the_drone_socket_are_a_lost_connection_and_nothing_more(
    cluster: &Cluster,
    held: &ConnectResponse,
) {
    let before = state(cluster).await;
    for (i, rest) in [
        // A text frame of 100 bytes, masked, of which 3 come.
        &b"\x81\xe4\x00\x00\x00\x00{\"H"[..],
        // Half a header.
        b"\x81",
        // A length of 2^63 - 1 bytes.
        b"\x81\xff\x7f\xff\xff\xff\xff\xff\xff\xff\x00\x00\x00\x00",
        // Not masked, as a client's frames must be.
        b"\x81\x02{}",
        // A reserved opcode.
        b"\x8f\x80\x00\x00\x00\x00",
        // A continuation of nothing.
        b"\x80\x80\x00\x00\x00\x00",
        // Not UTF-8.
        b"\x81\x82\x00\x00\x00\x00\xff\xfe",
    ]
    .into_iter()
    .enumerate()
    {
        let mut stream = TcpStream::connect(cluster.url(i % 3).trim_start_matches("http://")).await.unwrap();
        let request = format!(
            "GET /ctrl/c/{}/drone-socket HTTP/1.1\r\nhost: 127.0.0.1\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
             sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n",
            cluster.name
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut head = [0; 12];
        stream.read_exact(&mut head).await.unwrap();
        assert_eq!(&head, b"HTTP/1.1 101");
        stream.write_all(rest).await.unwrap();
        // Our half is closed; the controller closes the other.
        stream.shutdown().await.unwrap();
        let mut rest = Vec::new();
        let read = tokio::time::timeout(SHORT, stream.read_to_end(&mut rest)).await;
        // A reset is an end too.
        drop(read.expect("the controller ends the connection"));
    }
    assert_eq!(state(cluster).await, before);
    for index in 0..3 {
        cluster.wait_controller(index).await;
    }
    assert_eq!(cluster.ask(&held.backend_id).await["SESSION_BACKEND_KEY"], "held");
}

async fn a_drone_can_neither_renew_nor_end_what_is_anothers(cluster: &Cluster, held: &ConnectResponse) {
    let said = cluster.ask(&held.backend_id).await;
    let before = state(cluster).await;
    let mut socket = Socket::open(cluster, 1).await;
    socket.handshake("dr-thief").await;
    let handshake: ControllerHandshake = socket.hear_json().await;
    assert_eq!(handshake.lease.unwrap(), NO_RENEWAL.parse::<LeaseConfig>().unwrap());
    assert!(handshake.cluster_id.is_some());
    socket.say(json!({"Heartbeat": {"local_time": 5}}).to_string()).await;
    // It gets no action before its list of backends.
    socket.say(json!({"Backends": {"backends": [], "last": true}}).to_string()).await;

    // In our form, with the right token.
    let keys = json!([
        {"backend": held.backend_id, "token": held.fencing_token},
        {"backend": "ba-none", "token": 1},
    ]);
    socket.say(json!({"RenewKeys": {"local_time": 5, "keys": keys}}).to_string()).await;
    let mut refused = Vec::<RenewedKey>::new();
    let mut told_to_end = Vec::new();
    while refused.is_empty() || told_to_end.len() < 2 {
        match socket.hear_json::<MessageToDrone>().await {
            MessageToDrone::RenewKeysResponse(response) => refused = response.keys,
            MessageToDrone::Action(action) => told_to_end.push(action.backend_id),
            MessageToDrone::AckBackends {} => {}
            other => panic!("{other:?}"),
        }
    }
    let key = |backend: &str, refused| RenewedKey {
        backend: backend.to_owned(),
        deadlines: None,
        refused: Some(refused),
    };
    assert_eq!(
        refused,
        [key(&held.backend_id, RenewRefusal::NotHolder), key("ba-none", RenewRefusal::Unknown)]
    );
    // In Plane's form, which knows no token and no reason.
    socket.say(json!({"RenewKey": {"backend": held.backend_id, "local_time": 5}}).to_string()).await;
    loop {
        match socket.hear_json::<MessageToDrone>().await {
            MessageToDrone::RenewKeyResponse(response) => {
                assert_eq!((response.backend.as_str(), response.deadlines), (held.backend_id.as_str(), None));
                break;
            }
            MessageToDrone::Action(_) => {}
            other => panic!("{other:?}"),
        }
    }
    // And a report of its end.
    let event = json!({
        "event_id": 7, "backend_id": held.backend_id, "timestamp": 5, "token": held.fencing_token,
        "state": {"status": "terminated", "last_status": "ready"},
    });
    socket.say(json!({"BackendEvent": event}).to_string()).await;
    loop {
        match socket.hear_json::<MessageToDrone>().await {
            MessageToDrone::AckEvent { event_id: 7 } => break,
            MessageToDrone::Action(_) => {}
            other => panic!("{other:?}"),
        }
    }
    let after = state(cluster).await;
    assert_eq!((&after.keys, &after.backends), (&before.keys, &before.backends));
    assert_eq!(cluster.ask(&held.backend_id).await["instance"], said["instance"]);
    assert_eq!(cluster.journal.kinds("held"), [EventKind::Start]);
}

async fn a_second_drone_under_a_live_drones_name_is_refused(cluster: &Cluster, held: &ConnectResponse) {
    let before = state(cluster).await;
    for index in 0..3 {
        let mut socket = Socket::open(cluster, index).await;
        socket.handshake("dr-0").await;
        let (code, reason) = socket.closed().await;
        assert_eq!(code, CLOSE_NAME_TAKEN, "{reason}");
        assert!(!reason.is_empty());
    }
    assert_eq!(state(cluster).await, before);
    // The first one still works.
    cluster.wait_drone(0).await;
    assert_eq!(cluster.connect_ready("another").await.drone, held.drone);
    assert_eq!(cluster.journal.kinds("held"), [EventKind::Start]);
    let log = cluster.drones[0].log();
    assert!(!log.contains("session lost"), "the live drone lost its session: {log}");
}
