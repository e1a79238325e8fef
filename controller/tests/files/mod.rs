//! Keys with files, with scripted drones that have no store but say what one would.

mod code;
mod defaults;
mod formats;
mod placement;
mod routes;
mod running;
mod socket;

use crate::common::{ADMIN, CLUSTER, Client, LOCAL_TIME_MS, Server, wait_until};
use holdfast_keys::{KeyHolder, KeyReads};
use holdfast_state::backends::DroneReads;
use holdfast_types::KeyName;
use serde_json::{Value, json};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

const STORE: &str = "s3://bucket/one";
const OTHER_STORE: &str = "s3://bucket/two";
const WAIT_MAX: Duration = Duration::from_secs(20);

fn key(name: &str) -> Value {
    json!({"name": name, "namespace": "", "tag": ""})
}

fn save(token: u64, kind: &str) -> Value {
    json!({"id": format!("1-{token}-1"), "kind": kind, "as_of_ms": 1, "bytes": 10, "files": 1})
}

fn spawn_config(files: Value) -> Value {
    json!({"cluster": CLUSTER, "executable": {"command": ["true"]}, "files": files})
}

/// A template with these files.
fn with_files(files: Value) -> Value {
    let mut template = spawn_config(files);
    template["key_domain"] = json!("keys.example");
    template
}

async fn ok(server: &Server, line: &str, body: Value) -> Value {
    server.ok(ADMIN, line, body).await
}

async fn get(server: &Server, path: &str) -> Value {
    ok(server, &format!("GET {path}"), Value::Null).await
}

async fn connect(server: &Server, name: &str, files: Value, wait_ms: u64) -> (u16, Value) {
    let request = json!({"key": key(name), "spawn_config": spawn_config(files), "wait_ms": wait_ms});
    server.call(ADMIN, "POST /ctrl/connect", request).await
}

/// Returns the name of the drone that has got the key.
async fn start(server: &Server, name: &str, files: Value) -> Value {
    let (status, mut connected) = connect(server, name, files, 20_000).await;
    assert_eq!(status, 200, "{connected}");
    connected["drone"].take()
}

/// Id and token of the backend that holds a key.
fn holder(server: &Server, name: &str) -> Option<(String, u64)> {
    let held = server.store.local().view.key(KeyName { namespace: "", name }).unwrap()?;
    let KeyHolder::Backend { id, .. } = held.holder else { return None };
    Some((id, held.token.0))
}

/// A drone whose socket is served by a task, so that it stays connected while the test does something else.
struct FilesDrone {
    server: Server,
    name: &'static str,
    to: UnboundedSender<Value>,
    from: UnboundedReceiver<Value>,
    /// Messages that have come while the test waited for another kind.
    passed: Vec<Value>,
    last_id: u64,
}

impl FilesDrone {
    async fn connect(server: &Server, name: &'static str, store: Option<&str>) -> Self {
        Self::connect_as(server, ADMIN, name, store).await
    }

    async fn connect_as(server: &Server, token: &str, name: &'static str, store: Option<&str>) -> Self {
        let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": name, "incarnation": "one",
            "exec": true, "exec_options": true,
            "data_id": format!("disk-{name}"), "condition": {"files": store.map(|store| json!({"store": store, "format": "V2"}))}});
        let path = format!("/ctrl/c/{CLUSTER}/drone-socket");
        let mut client = Client::open_with_token(server, &path, token, Some(handshake)).await.unwrap();
        assert_eq!(client.read().await["files"], true);
        let (to, mut outgoing) = unbounded_channel();
        let (incoming, from) = unbounded_channel();
        tokio::spawn(async move {
            let began = Instant::now();
            let mut heartbeats = tokio::time::interval(Duration::from_secs(1));
            loop {
                let message = tokio::select! {
                    message = outgoing.recv() => message,
                    _ = heartbeats.tick() => {
                        Some(json!({"Heartbeat": {"local_time": LOCAL_TIME_MS + began.elapsed().as_millis() as i64}}))
                    }
                    message = client.read_while_open() => match message.map(|message| incoming.send(message)) {
                        Some(Ok(())) => continue,
                        _ => None,
                    },
                };
                let Some(message) = message else { return };
                client.send(&message).await;
            }
        });
        let mut drone = Self { server: server.clone(), name, to, from, passed: Vec::new(), last_id: 0 };
        drone.send(json!({"Backends": {"backends": [], "last": true}}));
        drone.next("AckBackends").await;
        server.wait_for_drone(name).await;
        drone
    }

    /// The first drone of a store, which has claimed it.
    async fn owner(server: &Server, name: &'static str, store: &str) -> Self {
        let mut drone = Self::connect(server, name, Some(store)).await;
        assert_eq!(drone.query(json!({"Own": {"epoch": 1}})).await["Ok"]["is_owner"], true);
        drone
    }

    /// Has an administrator take [`STORE`] over, with this drone doing the job. Returns the reply to its
    /// claim.
    async fn take_over(&mut self, epoch: u64) -> Value {
        let server = self.server.clone();
        let job = async {
            let job = self.next("FilesJob").await;
            let mut reply = self.query(json!({"Own": {"epoch": epoch}})).await;
            self.finish(&job, json!({"Ok": []}));
            reply["Ok"].take()
        };
        tokio::join!(job, ok(&server, "POST /ctrl/files/take-over", json!({"store": STORE}))).0
    }

    fn send(&self, message: Value) {
        self.to.send(message).unwrap();
    }

    async fn next(&mut self, kind: &str) -> Value {
        loop {
            if let Some(at) = self.passed.iter().position(|message| message.get(kind).is_some()) {
                return self.passed.remove(at)[kind].take();
            }
            self.passed.push(tokio::time::timeout(WAIT_MAX, self.from.recv()).await.expect(kind).unwrap());
        }
    }

    async fn query(&mut self, query: Value) -> Value {
        self.last_id += 1;
        self.send(json!({"FilesQuery": {"id": self.last_id, "body": query}}));
        let mut reply = self.next("FilesReply").await;
        assert_eq!(reply["id"], self.last_id);
        reply["body"].take()
    }

    /// Returns the verdict.
    async fn change(&mut self, name: &str, change: Value) -> Value {
        let mut reply = self.query(json!({"Change": {"key": key(name), "epoch": 1, "change": change}})).await;
        reply["Ok"]["verdict"].take()
    }

    /// Opens the record for the backend that holds the key, and returns its token.
    async fn open(&mut self, name: &str, head: Value, continues: bool) -> u64 {
        let (_, token) = holder(&self.server, name).unwrap();
        let open = json!({"Open": {"token": token, "head": head, "continues": continues}});
        assert_eq!(self.change(name, open).await, "Done");
        token
    }

    /// Reports a state of the backend that holds the key.
    async fn report_state(&mut self, name: &str, state: Value) {
        let (id, token) = holder(&self.server, name).unwrap();
        self.last_id += 1;
        self.send(json!({"BackendEvent": {"event_id": self.last_id, "backend_id": id, "state": state,
            "timestamp": LOCAL_TIME_MS, "token": token}}));
        self.next("AckEvent").await;
    }

    async fn ready(&mut self, name: &str) {
        self.report_state(name, json!({"status": "ready", "address": "127.0.0.1:4000"})).await;
    }

    /// Ends the backend that holds the key, as an operator's request does, so that its drone is not blamed.
    async fn end(&mut self, name: &str) {
        self.ready(name).await;
        let terminated = json!({"status": "terminated", "last_status": "ready", "termination": "soft", "reason": "external"});
        self.report_state(name, terminated).await;
    }

    /// Starts a new key, which only this drone can take, and ends it without a save. Returns its token.
    async fn leave_unsaved(&mut self, name: &str, files: Value) -> u64 {
        assert_eq!(start(&self.server, name, files).await, self.name);
        let token = self.open(name, Value::Null, false).await;
        self.end(name).await;
        token
    }

    /// Commits the first save of a key.
    async fn close(&mut self, name: &str, token: u64) {
        assert_eq!(
            self.change(name, json!({"Commit": {"parent": null, "save": save(token, "end")}})).await,
            "Done"
        );
    }

    async fn fail_to_save(&mut self, name: &str, token: u64) {
        let save_problem = json!({"generation": {"epoch": 1, "token": token}, "kind": "TooLarge", "message": "too many files"});
        assert_eq!(self.change(name, json!({"Trouble": save_problem})).await, "Done");
    }

    /// Returns `remaining`.
    async fn drain(&self) -> Value {
        ok(&self.server, &format!("POST /ctrl/c/{CLUSTER}/d/{}/drain", self.name), json!({})).await["remaining"].take()
    }

    /// Reports the condition of a drone that reads format 2 of saves.
    async fn report(&self, mut files: Value) {
        files["format"] = json!("V2");
        self.report_exactly(files).await;
    }

    async fn report_exactly(&self, files: Value) {
        self.send(json!({"Condition": {"files": files}}));
        wait_until("the condition", || {
            let (_, drone) =
                self.server.store.local().view.drone_by_name(CLUSTER, self.name).unwrap().unwrap();
            json!(drone.scheduling().condition.files) == files
        })
        .await;
    }

    fn finish(&self, job: &Value, result: Value) {
        self.send(json!({"FilesJobDone": {"id": job["id"], "body": result}}));
    }
}

fn assert_refused((status, body): (u16, Value), expected: u16, code: &str, says: &str) {
    assert_eq!((status, body["code"].as_str()), (expected, Some(code)), "{body}");
    assert!(body["message"].as_str().unwrap().contains(says), "{body}");
}
