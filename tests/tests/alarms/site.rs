//! A cluster that runs `backend.py`, and what that has recorded.

use crate::cli::{holdfast, said};
use crate::support::wall_ms;
use holdfast_api::alarms::{AlarmInfo, AlarmTime};
use holdfast_api::http::{BackendInfo, ConnectResponse, KeyStatus};
use holdfast_api::{BackendStatus, TerminationKind, TerminationReason};
use holdfast_tests::harness::{
    Answer, Cluster, ClusterBuilder, LONG, kill_writers_below, wait_slowly, wait_until,
};
use reqwest::Method;
use serde::Deserialize;
use serde_json::{Value, json};
use std::fs;

pub const KEY: &str = "ann";
pub const TEMPLATE: &str = "agent";
const BACKEND: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/alarms/backend.py");

/// Something that a backend has done.
#[derive(Debug, Clone, Deserialize)]
pub struct BackendEvent {
    pub what: String,
    pub backend: String,
    pub unix_ms: u64,
}

/// An alarm's time, in milliseconds since 1970.
pub fn time_of(alarm: &AlarmInfo) -> u64 {
    AlarmTime::at(&alarm.at).resolve(0).unwrap()
}

pub struct AlarmSite {
    pub cluster: Cluster,
}

impl AlarmSite {
    pub async fn start(plan: ClusterBuilder) -> Self {
        Self { cluster: plan.start().await }
    }

    /// A `spawn_config` with these fields, whose backend gets these variables.
    pub fn config(&self, mut fields: Value, mut env: Value) -> Value {
        env["TEST_DIR"] = json!(self.cluster.dir());
        fields["executable"] = json!({"command": ["python3", BACKEND], "env": env});
        fields
    }

    /// Tries the controllers in turn until one carries the request out.
    async fn control(&self, method: Method, path: &str, body: Option<&Value>) -> Answer {
        let mut urls = self.cluster.urls().into_iter().cycle();
        wait_until(&format!("{method} {path}"), LONG, async || {
            let url = format!("{}/ctrl/{path}", urls.next().unwrap());
            let body = body.map(|body| body.to_string().into_bytes());
            match self.cluster.http.send(method.clone(), &url, &[], body).await {
                Ok(response) if response.status.is_success() => Ok(response),
                Ok(response) if response.status == 400 => panic!("{method} {path}: {response:?}"),
                other => Err(format!("{other:?}")),
            }
        })
        .await
    }

    /// Stores [`Self::config`] as the next version of the template.
    pub async fn put_template(&self, fields: Value, env: Value) {
        self.control(Method::PUT, &format!("templates/{TEMPLATE}"), Some(&self.config(fields, env))).await;
    }

    /// Runs `holdfast keys`, which must succeed or fail as given, and returns what it said.
    pub async fn keys_command(&self, args: &[&str], succeeds: bool) -> String {
        let urls = self.cluster.urls().join(",");
        let output = holdfast(&[&["--controller", urls.as_str(), "keys"], args].concat()).await;
        assert_eq!(output.status.success(), succeeds, "{args:?}: {}", said(&output));
        said(&output)
    }

    /// Connects, and returns the id of the backend.
    pub async fn connect(&self, request: &Value) -> String {
        self.control(Method::POST, "connect", Some(request)).await.read::<ConnectResponse>().backend_id
    }

    /// Starts the key from the template, and waits until it is ready.
    pub async fn start_key(&self) -> BackendInfo {
        self.ready(&self.connect(&json!({"key": {"name": KEY}, "template": TEMPLATE})).await).await
    }

    pub async fn ready(&self, backend: &str) -> BackendInfo {
        let info = self.cluster.wait_status(backend, BackendStatus::Ready).await;
        assert_eq!(info.status, BackendStatus::Ready, "{info:?}: {}", self.cluster.output(backend));
        info
    }

    pub async fn terminate(&self, backend: &BackendInfo) {
        self.cluster.client().terminate(&backend.id, TerminationKind::Soft).await.unwrap();
        self.cluster.wait_status(&backend.id, BackendStatus::Terminated).await;
    }

    pub async fn assert_idles_out(&self, backend: &str) {
        let ended = self.cluster.wait_status(backend, BackendStatus::Terminated).await;
        let output = self.cluster.output(backend);
        assert_eq!(ended.termination_reason, Some(TerminationReason::Swept), "{ended:?}: {output}");
    }

    /// Kills a backend's drone with its guards and backends.
    pub fn power_off(&mut self, backend: &BackendInfo) {
        self.cluster.drones.iter_mut().find(|drone| drone.label == backend.drone).unwrap().kill9();
        kill_writers_below(&self.cluster.dir().join(&backend.drone));
    }

    /// Sends a request to a backend, again if it gets 503. A `body` of `null` is left out.
    pub async fn ask(&self, backend: &BackendInfo, method: Method, path: &str, body: Value) -> Answer {
        let url = format!("http://{}{path}", backend.address.unwrap());
        let body = (!body.is_null()).then(|| body.to_string().into_bytes());
        wait_slowly(&format!("{method} {url}"), LONG, async || {
            let response = self.cluster.http.ask(method.clone(), &url, &[], body.clone()).await;
            if response.status == 503 { Err(response) } else { Ok(response) }
        })
        .await
    }

    /// Has a backend set its alarm.
    pub async fn set_alarm(&self, backend: &BackendInfo, in_seconds: u64) -> AlarmInfo {
        let asked_ms = wall_ms();
        let set = self.ask(backend, Method::PUT, "/socket/alarm", json!({"in_seconds": in_seconds})).await;
        let alarm: AlarmInfo = serde_json::from_value(set.ok::<Value>()["alarm"].clone()).unwrap();
        let set_ms = time_of(&alarm) - in_seconds * 1000;
        assert!((asked_ms..=wall_ms() + 1).contains(&set_ms), "{alarm:?} was asked for at {asked_ms}");
        assert_eq!(alarm.template, TEMPLATE);
        alarm
    }

    pub async fn status(&self) -> KeyStatus {
        self.control(Method::GET, &format!("key/status?name={KEY}"), None).await.read()
    }

    pub async fn wait_key(&self, what: &str, is_it: impl Fn(&KeyStatus) -> bool) -> KeyStatus {
        wait_slowly(what, LONG, async || {
            // Boxed, since nested waits come close to the compiler's recursion limit.
            let status = Box::pin(self.status()).await;
            if is_it(&status) { Ok(status) } else { Err(format!("{status:?}")) }
        })
        .await
    }

    fn log(&self) -> String {
        fs::read_to_string(self.cluster.dir().join("events")).unwrap_or_default()
    }

    /// The events that begin with this text, oldest first. Panics if two backends of a key have run at once.
    pub fn events(&self, prefix: &str) -> Vec<BackendEvent> {
        let log = self.log();
        assert!(!log.contains("overlaps"), "{log}");
        let lines = log.split_inclusive('\n').filter(|line| line.ends_with('\n'));
        let events = lines.map(|line| serde_json::from_str::<BackendEvent>(line).unwrap());
        events.filter(|event| event.what.starts_with(prefix)).collect()
    }

    /// Waits for the event of that number, counted from 0, among those that begin with this text.
    pub async fn wait_event(&self, prefix: &str, number: usize) -> BackendEvent {
        wait_until(&format!("event {number} of {prefix:?}"), 2 * LONG, async || {
            self.events(prefix).get(number).cloned().ok_or("not yet")
        })
        .await
    }

    /// Checks that the alarm has started a backend, and that neither this nor any work came before its time.
    pub fn assert_woken_by(&self, alarm: &AlarmInfo) {
        let starts = self.events("started by alarm");
        assert!(!starts.is_empty(), "{alarm:?} has started no backend");
        for event in starts.iter().chain(&self.events("begins")) {
            assert!(event.unix_ms >= time_of(alarm), "{event:?} is before {alarm:?}");
        }
    }
}

impl Drop for AlarmSite {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("── what the backends did:\n{}", self.log());
        }
    }
}
