//! `/ctrl/keys/watch`.

use crate::common::{ADMIN, Drone, KEY_EVENTS_KEPT, Server, process};
use futures::future::join_all;
use reqwest::{Response, StatusCode};
use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

/// Longest that an event is waited for.
const WAIT_MAX: Duration = Duration::from_secs(10);

pub struct Watch {
    answer: Response,
    text: String,
}

impl Watch {
    pub async fn open(server: &Server, token: &str, query: &str) -> Self {
        let bearer = format!("Bearer {token}");
        let path = format!("/ctrl/keys/watch?{query}");
        let answer = server.answer("GET", &path, &[("authorization", &bearer)], None).await;
        assert_eq!(answer.status(), StatusCode::OK, "{query}");
        assert_eq!(answer.headers()["x-accel-buffering"], "no");
        Self { answer, text: String::new() }
    }

    /// The next event; `None` once the watch has ended.
    pub async fn next(&mut self) -> Option<Value> {
        loop {
            if let Some((block, rest)) = self.text.split_once("\n\n") {
                let data = block.lines().find_map(|line| line.strip_prefix("data: "));
                let event = data.map(|data| serde_json::from_str(data).unwrap());
                self.text = rest.to_owned();
                match event {
                    Some(event) => return Some(event),
                    None => continue,
                }
            }
            let more = tokio::time::timeout(WAIT_MAX, self.answer.chunk()).await.expect("no event");
            self.text.push_str(std::str::from_utf8(&more.unwrap()?).unwrap());
        }
    }

    /// The next id without data.
    async fn position(&mut self) -> String {
        while !self.text.contains("\n\n") {
            let more = tokio::time::timeout(WAIT_MAX, self.answer.chunk()).await.expect("no position");
            self.text.push_str(std::str::from_utf8(&more.unwrap().unwrap()).unwrap());
        }
        let block: String = self.text.drain(..self.text.find("\n\n").unwrap() + 2).collect();
        block.trim_end().strip_prefix("id: ").expect(&block).to_owned()
    }

    /// Kind, key and token of the next events.
    async fn take(&mut self, count: usize) -> Vec<(String, String, u64)> {
        let mut taken = Vec::new();
        for _ in 0..count {
            let event = self.next().await.expect("the watch has ended");
            let text = |name: &str| event[name].as_str().unwrap().to_owned();
            taken.push((text("kind"), text("name"), event["token"].as_u64().unwrap()));
        }
        taken
    }
}

async fn acquire(server: &Server, token: &str, namespace: &str, name: &str) -> u64 {
    let body = json!({"name": name, "namespace": namespace, "holder": "cron"});
    let (status, held) = server.ask(token, "POST", "/ctrl/key/acquire", Some(&body)).await;
    assert_eq!(status, StatusCode::OK, "{held}");
    held["token"].as_u64().unwrap()
}

async fn release(server: &Server, name: &str, token: u64) {
    let held = json!({"name": name, "token": token});
    assert_eq!(server.post("/ctrl/key/release", &held).await, (StatusCode::OK, json!({"updated": true})));
}

fn event(kind: &str, name: &str, token: u64) -> (String, String, u64) {
    (kind.to_owned(), name.to_owned(), token)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_continues_from_a_listing_and_from_any_event_at_any_controller() {
    let servers = Server::start_cluster(3).await;
    let [one, two, three] = &servers[..] else { panic!("three controllers") };
    let a = acquire(one, "", "", "a").await;
    let (_, page) = two.get("/ctrl/keys").await;
    assert_eq!(page["keys"].as_array().unwrap().len(), 1);
    release(three, "a", a).await;
    let b = acquire(one, "", "", "b").await;
    let _drone = Drone::connect(one, "dr-a", Some("one"), "").await;
    one.wait_for_drone("dr-a").await;
    let connect = json!({"key": {"name": "room", "tag": "t"}, "spawn_config": process()});
    let backend = one.connect(&connect).await;

    let from = page["index"].as_u64().unwrap();
    for server in &servers {
        let mut watch = Watch::open(server, "", &format!("from={from}")).await;
        assert_eq!(watch.take(1).await, [event("released", "a", a)]);
        let locked = watch.next().await.unwrap();
        assert_eq!(
            (&locked["kind"], &locked["holder"], &locked["tag"], &locked["token"]),
            (&json!("acquired"), &json!("cron"), &json!(""), &json!(b))
        );
        assert_eq!(locked["id"], format!("{b}.0"));
        let connected = watch.next().await.unwrap();
        assert_eq!(
            (&connected["backend"], &connected["tag"], &connected["token"]),
            (&backend["backend_id"], &json!("t"), &backend["fencing_token"])
        );
        // After the id of the first event comes the second.
        let mut rest = Watch::open(server, "", &format!("from={b}.0&prefix=r")).await;
        assert_eq!(rest.next().await.unwrap(), connected);
    }
    join_all(servers.iter().map(Server::stop)).await;
}

#[tokio::test]
async fn events_that_are_gone_or_of_another_cluster_are_410() {
    let server = Server::start().await;
    let (_, page) = server.get("/ctrl/keys").await;
    let from = page["index"].as_u64().unwrap();
    let far = format!("/ctrl/keys/watch?from={}", from + 1_000);
    let mut fast = Watch::open(&server, "", &format!("from={from}")).await;
    for _ in 0..=KEY_EVENTS_KEPT / 2 {
        let token = acquire(&server, "", "", "a").await;
        release(&server, "a", token).await;
        assert_eq!(fast.take(2).await, [event("acquired", "a", token), event("released", "a", token)]);
    }
    for path in [far, format!("/ctrl/keys/watch?from={from}")] {
        let (status, refused) = server.get(&path).await;
        assert_eq!(
            (status, &refused["code"], &refused["kind"]),
            (StatusCode::GONE, &json!("Gone"), &json!("Other"))
        );
        let (_, named) = refused["message"].as_str().unwrap().split_once("works is ").unwrap();
        let mut oldest =
            Watch::open(&server, "", &format!("from={}", named.split_once(". ").unwrap().0)).await;
        assert_eq!(oldest.take(KEY_EVENTS_KEPT as usize - 1).await.last().unwrap().0, "released");
        // The id of a repeated request comes before what its URL says.
        let (_, page) = server.get("/ctrl/keys").await;
        let index = page["index"].to_string();
        let answer = server.answer("GET", &path, &[("last-event-id", &index)], None).await;
        assert_eq!(answer.status(), StatusCode::OK);
    }
    for wrong in ["from=x", "from=1.2.3", "renewals=maybe", "to=3"] {
        let (status, refused) = server.get(&format!("/ctrl/keys/watch?{wrong}")).await;
        assert_eq!(status, StatusCode::BAD_REQUEST, "{wrong}: {refused}");
    }
    server.stop().await;
}

/// The client reads the status line, and nothing more until newer events have replaced those that it would get next.
#[tokio::test(flavor = "multi_thread")]
async fn a_reader_that_is_too_slow_is_notified_and_dropped() {
    const ROUNDS: usize = 50;
    const KEYS_PER_ROUND: usize = 10;
    let server = Server::start().await;
    // Small buffers and segments: otherwise the kernel takes a megabyte before the controller notices.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.set_recv_buffer_size(4096).unwrap();
    socket.set_tcp_mss(536).unwrap();
    socket.connect(&server.addr.into()).unwrap();
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(WAIT_MAX)).unwrap();
    stream
        .write_all(b"GET /ctrl/keys/watch HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n")
        .unwrap();
    let mut status = [0; 15];
    stream.read_exact(&mut status).unwrap();
    assert_eq!(&status, b"HTTP/1.1 200 OK");

    for _ in 0..ROUNDS {
        let server = &server;
        let keys = (0..KEYS_PER_ROUND).map(|key| async move {
            let name = format!("{key}{}", "k".repeat(1000));
            let token = acquire(server, "", "", &name).await;
            release(server, &name, token).await;
        });
        join_all(keys).await;
    }
    let rest = tokio::task::spawn_blocking(move || {
        let mut text = String::new();
        stream.read_to_string(&mut text).unwrap();
        text
    });
    let text = rest.await.unwrap();
    let events = text.matches("event: ").count();
    assert!((1..2 * ROUNDS * KEYS_PER_ROUND).contains(&events), "{events}");
    assert!(text.contains(": this watch is too slow"), "{}", &text[text.len().saturating_sub(500)..]);
    server.stop().await;
}

#[tokio::test]
async fn renewals_are_shown_only_if_asked_for_and_have_no_id() {
    let server = Server::start().await;
    let mut plain = Watch::open(&server, "", "").await;
    let mut all = Watch::open(&server, "", "renewals=true").await;
    let token = acquire(&server, "", "", "a").await;
    assert_eq!(all.take(1).await, [event("acquired", "a", token)]);
    let held = json!({"name": "a", "token": token});
    assert_eq!(server.post("/ctrl/key/renew", &held).await.0, StatusCode::OK);
    let renewed = all.next().await.unwrap();
    assert_eq!(
        (&renewed["kind"], &renewed["token"], renewed.get("id")),
        (&json!("renewed"), &json!(token), None)
    );
    let (_, key) = server.get("/ctrl/key?name=a").await;
    assert_eq!(renewed["expires_at"], key["expires_at"]);
    release(&server, "a", token).await;
    assert_eq!(plain.take(2).await, [event("acquired", "a", token), event("released", "a", token)]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn all_renewals_of_the_watched_keys_arrive_among_many_others() {
    const KEYS: usize = 50;
    const ROUNDS: usize = 40;
    let server = Server::start().await;
    let mut held = Vec::new();
    for name in (0..KEYS).map(|number| format!("k{number:02}")) {
        held.push(json!({"token": acquire(&server, "", "", &name).await, "name": name}));
    }
    let mut watch = Watch::open(&server, "", "prefix=k07&renewals=true").await;
    for _ in 0..ROUNDS {
        let renewed = join_all(held.iter().map(|held| server.post("/ctrl/key/renew", held))).await;
        assert!(renewed.iter().all(|(status, _)| *status == StatusCode::OK));
    }
    let token = held[7]["token"].as_u64().unwrap();
    let arrived = tokio::time::timeout(WAIT_MAX, watch.take(ROUNDS)).await.expect("the watch lags");
    assert_eq!(arrived, vec![event("renewed", "k07", token); ROUNDS]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_watch_gets_positions_while_other_keys_change() {
    let server = Server::start().await;
    let mut quiet = Watch::open(&server, "", "namespace=quiet").await;
    let first = quiet.position().await;
    let busy = async {
        loop {
            let token = acquire(&server, "", "", "a").await;
            release(&server, "a", token).await;
        }
    };
    let second = tokio::select! {
        position = quiet.position() => position,
        () = busy => unreachable!(),
    };
    assert_ne!(first, second);
    let token = acquire(&server, "", "quiet", "b").await;
    assert_eq!(quiet.take(1).await, [event("acquired", "b", token)]);
    let mut resumed = Watch::open(&server, "", &format!("namespace=quiet&from={second}")).await;
    assert_eq!(resumed.take(1).await, [event("acquired", "b", token)]);
    server.stop().await;
}

/// The feed begins with the newer half of the kept events, so the older ones come from the state.
#[tokio::test]
async fn a_watch_catches_up_from_the_state_and_continues_in_the_feed() {
    let server = Server::start().await;
    let mut changes = Vec::new();
    for _ in 0..KEY_EVENTS_KEPT {
        let token = acquire(&server, "", "", "a").await;
        release(&server, "a", token).await;
        changes.extend([event("acquired", "a", token), event("released", "a", token)]);
    }
    let rest = &changes[changes.len() - KEY_EVENTS_KEPT as usize * 4 / 5..];
    let mut watch = Watch::open(&server, "", &format!("from={}", rest[0].2 - 1)).await;
    assert_eq!(watch.take(rest.len()).await, rest);
    let token = acquire(&server, "", "", "b").await;
    assert_eq!(watch.take(1).await, [event("acquired", "b", token)]);
    server.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_ends_when_its_controller_loses_the_majority() {
    let servers = Server::start_cluster(3).await;
    let watch = Watch::open(&servers[0], "", "").await;
    join_all(servers[1..].iter().map(Server::stop)).await;
    let ended = tokio::time::timeout(2 * WAIT_MAX, watch.answer.text()).await.expect("it stays silent");
    assert!(ended.unwrap().contains("this controller has no leader"));
    servers[0].stop().await;
}

#[tokio::test]
async fn the_renewal_of_a_backend_names_its_key() {
    let (server, mut drone) = Server::start_with_drone().await;
    let (_, answer) =
        server.post("/ctrl/connect", &json!({"key": {"name": "a"}, "spawn_config": process()})).await;
    let mut watch = Watch::open(&server, "", "renewals=true").await;
    drone.send(&json!({"RenewKey": {"backend": answer["backend_id"], "local_time": 1}})).await;
    let renewed = watch.next().await.unwrap();
    let (_, key) = server.get("/ctrl/key?name=a").await;
    assert_eq!((&renewed["name"], &renewed["expires_at"]), (&json!("a"), &key["expires_at"]));
    server.stop().await;
}

#[tokio::test]
async fn a_token_of_one_namespace_watches_that_alone_and_until_it_is_revoked() {
    let server = Server::start_with_tokens().await;
    let own = json!({"name": "own", "role": "connect", "namespace": "own"});
    let (_, created) = server.ask(ADMIN, "POST", "/ctrl/tokens", Some(&own)).await;
    let secret = created["secret"].as_str().unwrap();
    let (status, _) = server.ask(secret, "GET", "/ctrl/keys/watch?namespace=other", None).await;
    assert_eq!(status, StatusCode::FORBIDDEN);
    let mut watch = Watch::open(&server, secret, "").await;
    acquire(&server, ADMIN, "other", "a").await;
    acquire(&server, ADMIN, "", "a").await;
    let token = acquire(&server, ADMIN, "own", "a").await;
    assert_eq!(watch.take(1).await, [event("acquired", "a", token)]);
    assert_eq!(server.ask(ADMIN, "DELETE", "/ctrl/tokens?name=own", None).await.0, StatusCode::OK);
    assert_eq!(watch.next().await, None);
    server.stop().await;
}

#[tokio::test]
async fn keys_that_expire_together_are_one_event_each() {
    const KEYS: usize = 20;
    let server = Server::start_with_lease("renew=1s,soft=2s,hard=3s,expiry=4s").await;
    let mut watch = Watch::open(&server, "", "").await;
    join_all((0..KEYS).map(async |number| acquire(&server, "", "", &format!("k{number}")).await)).await;
    let acquired = watch.take(KEYS).await;
    let mut expired = Vec::new();
    let mut ids = Vec::new();
    while expired.len() < KEYS {
        let event = watch.next().await.unwrap();
        assert_eq!(event["kind"], "expired", "{event}");
        expired.push((event["name"].as_str().unwrap().to_owned(), event["token"].as_u64().unwrap()));
        ids.push(event["id"].as_str().unwrap().to_owned());
    }
    assert!(ids.iter().any(|id| id.ends_with(".1")), "no entry has freed two keys: {ids:?}");
    let held: BTreeSet<_> = acquired.into_iter().map(|(_, name, token)| (name, token)).collect();
    assert_eq!(BTreeSet::from_iter(expired), held);
    // In the middle of an entry too, a watch continues with the next event.
    let middle = ids.iter().position(|id| id.ends_with(".1")).unwrap();
    let mut rest = Watch::open(&server, "", &format!("from={}", ids[middle - 1])).await;
    assert_eq!(rest.next().await.unwrap()["id"], ids[middle]);
    server.stop().await;
}
