//! Alarms: their routes, the leader's loop, and a drone's queries.

use crate::access_tokens::create;
use crate::common::{ADMIN, CLUSTER, Drone, Server, process, wait_until};
use holdfast_keys::KeyReads;
use holdfast_state::backends::BackendReads;
use holdfast_types::KeyName;
use serde_json::{Value, json};

const PAST: &str = "2020-01-01T00:00:00Z";
const FUTURE: &str = "2200-01-01T00:00:00Z";

fn allowing(allow: Value) -> Value {
    json!({"cluster": CLUSTER, "executable": {"command": ["true"]}, "allow": allow})
}

fn alarm(at: &str, due: bool) -> Value {
    json!({"at": at, "due": due, "template": "app"})
}

fn change(sequence: u64, at: Option<&str>) -> Value {
    json!({"Change": {"sequence": sequence, "time": at.map(|at| json!({"at": at}))}})
}

/// A backend, as its spawn describes it.
#[derive(Clone)]
struct Spawned {
    id: String,
    token: u64,
    options: Value,
}

/// A controller with one drone.
struct AlarmController {
    server: Server,
    drone: Drone,
    events: i64,
}

impl AlarmController {
    /// With the templates `app` and `other`, which allow alarms, and `plain`.
    async fn start() -> Self {
        let server = Server::start_with_tokens().await;
        let drone = server.drone_with_token(ADMIN, "dr-a").await;
        server.wait_for_drone("dr-a").await;
        let site = Self { server, drone, events: 0 };
        for (name, allow) in [("app", json!(["alarm"])), ("other", json!(["alarm"])), ("plain", json!([]))] {
            site.ok(&format!("PUT /ctrl/templates/{name}"), allowing(allow)).await;
        }
        site
    }

    async fn ok(&self, line: &str, body: Value) -> Value {
        self.server.ok(ADMIN, line, body).await
    }

    async fn refused(&self, line: &str, body: Value, expected: u16, says: &str) {
        let (status, body) = self.server.call(ADMIN, line, body).await;
        assert!(status == expected && body["message"].as_str().unwrap().contains(says), "{status} {body}");
    }

    async fn wake(&self, name: &str, at: &str) -> Value {
        self.ok("POST /ctrl/key/wake", json!({"name": name, "template": "app", "at": at})).await
    }

    async fn status(&self, name: &str) -> Value {
        self.ok(&format!("GET /ctrl/key/status?name={name}"), Value::Null).await
    }

    /// Waits for the spawn of a key's next backend, and acknowledges it.
    async fn spawned(&mut self, name: &str) -> Spawned {
        loop {
            let action = self.drone.next("Action").await;
            self.drone.send(&json!({"AckAction": {"action_id": action["action_id"]}})).await;
            let (id, spawn) = (action["backend_id"].as_str().unwrap(), &action["action"]["Spawn"]);
            let held = self.server.store.local().view.key(KeyName { namespace: "", name }).unwrap();
            if let Some(held) = held.filter(|held| held.backend_id() == Some(id)) {
                let mut options = spawn["executable"]["run_options"].clone();
                options.as_object_mut().unwrap().remove("proxy_secret");
                options.as_object_mut().unwrap().remove("no_idle_limit");
                options.as_object_mut().unwrap().remove("provenance");
                return Spawned { id: id.to_owned(), token: held.token.0, options };
            }
        }
    }

    async fn connect(&mut self, name: &str) -> Spawned {
        self.ok("POST /ctrl/connect", json!({"key": {"name": name}, "template": "app"})).await;
        self.spawned(name).await
    }

    async fn exit(&mut self, backend: &Spawned, code: i32) {
        self.events += 1;
        let state = json!({"status": "terminated", "last_status": "ready", "exit_code": code});
        let event = json!({"event_id": self.events, "backend_id": backend.id, "state": state, "timestamp": 1,
            "token": backend.token});
        self.drone.send(&json!({"BackendEvent": event})).await;
        let view = self.server.store.local().view;
        wait_until("the end", || view.backend(&backend.id).unwrap().unwrap().is_ending()).await;
    }

    async fn send(&mut self, id: u64, backend: &Spawned, action: Value) {
        let body = json!({"backend": backend.id, "token": backend.token, "action": action});
        self.drone.send(&json!({"AlarmQuery": {"id": id, "body": body}})).await;
    }

    /// Fails if any other query gets its reply first.
    async fn query(&mut self, backend: &Spawned, action: Value) -> Value {
        self.send(0, backend, action).await;
        let mut reply = self.drone.next("AlarmReply").await;
        assert_eq!(reply["id"], 0, "{reply}");
        reply["body"].take()
    }
}

#[tokio::test]
async fn an_alarm_starts_its_key_until_the_work_is_done() {
    let mut site = AlarmController::start().await;
    assert_eq!(site.wake("k", FUTURE).await, alarm(FUTURE, false));
    let waiting = site.status("k").await;
    assert_eq!((&waiting["alarm"], &waiting["held"]), (&alarm(FUTURE, false), &json!(false)));
    assert!(waiting["reason"].as_str().unwrap().contains(FUTURE), "{waiting}");

    site.wake("k", PAST).await;
    let first = site.spawned("k").await;
    let options = json!({"allow": ["alarm"], "started_by": "alarm", "probe_as_visitor": true,
        "visitor_origins": ["http://127.0.0.1:9090"]});
    assert_eq!(first.options, options);
    assert_eq!(site.wake("k", PAST).await, alarm(PAST, true));
    assert_eq!(site.ok("GET /ctrl/key?name=k", Value::Null).await["alarm"], alarm(PAST, true));
    assert_eq!(site.ok("GET /ctrl/keys/kept", Value::Null).await["keys"][0]["by_alarm"], true);
    let metrics = site.server.text("/metrics", &[]).await;
    assert!(metrics.contains("holdfast_alarms 1\n") && metrics.contains("holdfast_alarms_due 1\n"));
    let health = site.ok("GET /ctrl/health", Value::Null).await;
    let notes = health["notes"].as_array().unwrap();
    let overdue = notes.iter().find(|note| note["kind"] == "alarms_overdue");
    assert!(overdue.is_some_and(|note| note["message"].as_str().unwrap().contains(": k (")), "{health}");

    site.exit(&first, 1).await;
    let second = site.spawned("k").await;
    site.exit(&second, 0).await;
    let done = site.status("k").await;
    assert!(done["alarm"].is_null() && done["kept"].is_null(), "{done}");
    site.server.stop().await;
}

#[tokio::test]
async fn a_retry_does_not_move_an_alarm() {
    let site = AlarmController::start().await;
    let bearer = format!("Bearer {ADMIN}");
    let headers = [("authorization", bearer.as_str()), ("idempotency-key", "once")];
    let body = json!({"name": "k", "template": "app", "in_seconds": 3600});
    let first = site.server.request("POST", "/ctrl/key/wake", &headers, Some(&body)).await;
    assert_eq!(site.server.request("POST", "/ctrl/key/wake", &headers, Some(&body)).await, first);
    assert_eq!(site.status("k").await["alarm"], first.1);
    for updated in [true, false] {
        assert_eq!(site.ok("POST /ctrl/key/cancel-alarm", json!({"name": "k"})).await["updated"], updated);
    }
    site.server.stop().await;
}

#[tokio::test]
async fn a_wrong_alarm_or_permission_is_refused_by_name() {
    let mut site = AlarmController::start().await;
    site.ok("POST /ctrl/key/keep", json!({"name": "kept", "template": "plain"})).await;
    for (body, status, says) in [
        (json!({"name": "k", "template": "app"}), 400, "in_seconds"),
        (json!({"name": "k", "template": "app", "at": "noon"}), 400, "RFC 3339"),
        (json!({"name": "k", "template": "plain", "at": PAST}), 400, r#"allow: ["alarm"]"#),
        (json!({"name": "k", "template": "none", "at": PAST}), 404, "no template"),
        (json!({"name": "kept", "template": "app", "at": PAST}), 409, "another tag, template"),
    ] {
        site.refused("POST /ctrl/key/wake", body, status, says).await;
    }
    site.refused("PUT /ctrl/templates/t", allowing(json!(["alarms"])), 400, "`awake` or `alarm`").await;
    let connect = |config| json!({"key": {"name": "k"}, "spawn_config": config});
    site.refused("POST /ctrl/connect", connect(allowing(json!(["alarm"]))), 400, "only in a template").await;

    let mut config = allowing(json!(["awake"]));
    config["executable"]["run_options"] = json!({"allow": ["alarm"], "started_by": "alarm"});
    site.refused("POST /ctrl/connect", connect(config), 400, "run_options").await;
    site.ok("POST /ctrl/connect", connect(allowing(json!(["awake"])))).await;
    let backend = site.spawned("k").await;
    assert_eq!(backend.options, json!({"allow": ["awake"]}));
    let reply = site.query(&backend, change(1, Some(PAST))).await;
    assert!(reply["Err"]["Refused"].as_str().unwrap().contains("template"), "{reply}");
    site.server.stop().await;
}

#[tokio::test]
async fn a_restricted_token_touches_only_the_alarms_of_its_templates() {
    let site = AlarmController::start().await;
    let web = create(&site.server, json!({"name": "web", "role": "connect", "templates": ["app"]})).await;
    site.ok("POST /ctrl/key/wake", json!({"name": "woken", "template": "other", "at": FUTURE})).await;
    site.ok("POST /ctrl/connect", json!({"key": {"name": "held"}, "spawn_config": process()})).await;
    for (name, expected) in [("woken", 409), ("held", 409), ("own", 200)] {
        let wake = json!({"name": name, "template": "app", "at": FUTURE});
        let (status, body) = site.server.call(&web, "POST /ctrl/key/wake", wake).await;
        assert_eq!(status, expected, "{name}: {body}");
        assert!(!body.to_string().contains("\"other"), "{body}");
        let (_, cancelled) =
            site.server.call(&web, "POST /ctrl/key/cancel-alarm", json!({"name": name})).await;
        assert_eq!(cancelled["updated"], expected == 200, "{name}");
    }
    let (_, mut hidden) = site.server.call(&web, "GET /ctrl/key/status?name=woken", Value::Null).await;
    hidden["name"] = json!("unused");
    assert_eq!(hidden, site.status("unused").await);
    assert_eq!(site.status("woken").await["alarm"]["template"], "other");
    site.server.stop().await;
}

#[tokio::test]
async fn only_the_holder_changes_an_alarm_and_a_late_change_is_ignored() {
    let mut site = AlarmController::start().await;
    let backend = site.connect("k").await;
    assert_eq!(backend.options["started_by"], "connect");
    let (read, set) = (json!({"Read": {}}), json!({"Ok": alarm(FUTURE, false)}));
    assert_eq!(site.query(&backend, read.clone()).await, json!({"Ok": null}));
    assert_eq!(site.query(&backend, change(2, Some(FUTURE))).await, set);
    assert_eq!(site.query(&backend, change(1, None)).await, set);
    assert!(site.query(&backend, change(3, Some("noon"))).await["Err"]["Refused"].is_string());

    let mut neighbour = site.server.drone_with_token(ADMIN, "dr-b").await;
    let stale = Spawned { token: backend.token - 1, ..backend.clone() };
    for action in [read.clone(), json!({"Wait": {}}), change(4, None)] {
        assert_eq!(site.query(&stale, action.clone()).await, json!({"Err": "NotHolder"}));
        let body = json!({"backend": backend.id, "token": backend.token, "action": action});
        neighbour.send(&json!({"AlarmQuery": {"id": 1, "body": body}})).await;
        assert_eq!(neighbour.next("AlarmReply").await["body"], json!({"Err": "NotHolder"}));
    }
    assert_eq!(site.query(&backend, read).await, set);
    assert_eq!(site.query(&backend, change(3, None)).await, json!({"Ok": null}));
    site.server.stop().await;
}

#[tokio::test]
async fn the_last_wait_ends_when_the_alarm_is_due_or_the_key_is_lost() {
    let mut site = AlarmController::start().await;
    let backend = site.connect("k").await;
    // These are more than the limit of other queries.
    for id in 1..=200 {
        site.send(id, &backend, json!({"Wait": {}})).await;
    }
    site.query(&backend, change(1, Some(FUTURE))).await;
    site.wake("k", PAST).await;
    assert_eq!(site.drone.next("AlarmReply").await, json!({"id": 200, "body": {"Ok": alarm(PAST, true)}}));
    assert_eq!(site.query(&backend, json!({"Wait": {}})).await, json!({"Ok": alarm(PAST, true)}));

    site.query(&backend, change(2, None)).await;
    site.send(201, &backend, json!({"Wait": {}})).await;
    site.query(&backend, json!({"Read": {}})).await;
    site.exit(&backend, 0).await;
    assert_eq!(site.drone.next("AlarmReply").await, json!({"id": 201, "body": {"Err": "NotHolder"}}));
    site.server.stop().await;
}
