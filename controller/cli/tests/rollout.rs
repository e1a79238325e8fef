//! The commands that restart keys, against a model of a controller with one template.

use crate::commands::{assert_fails, run, stdout};
use axum::response::Response;
use holdfast_api::ApiErrorKind::{KeyHeld, NoLeader, NotFound};
use holdfast_fake_controller::{Asked, CONNECTED, Fake, json, refusal};
use serde_json::{Value, json as value};
use std::process::Output;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// The cluster time at which a test begins.
const START_MS: u64 = 1_000_000;
/// How a backend ends that exits with 3.
const CRASH: &str = "exit";

type Hook = fn(&mut Model);

/// A controller with the template `t`. It keeps each key that has had a backend, and starts one when it is
/// connected to.
struct Model {
    /// The template's current version.
    version: u64,
    /// Whether the next version is on trial.
    has_trial: bool,
    /// The records of all backends, the oldest first.
    backends: Vec<Value>,
    /// Whether every seventh request finds no leader.
    has_elections: bool,
    /// Whether backends ignore a request to terminate.
    hangs: bool,
    /// Called after each start by a connect.
    after_start: Hook,
    /// Called before each request.
    before_request: Hook,
    suspended: &'static str,
    began: Instant,
}

impl Model {
    /// These keys have long been ready with version 1, and version 2 is current.
    fn new(keys: &[&str]) -> Self {
        let mut model = Self {
            version: 1,
            has_trial: false,
            backends: Vec::new(),
            has_elections: false,
            hangs: false,
            after_start: |_| {},
            before_request: |_| {},
            suspended: "paused",
            began: Instant::now(),
        };
        for key in keys {
            model.start(key)["status_at"] = value!(0);
        }
        Self { version: 2, ..model }
    }

    fn now_ms(&self) -> u64 {
        START_MS + self.began.elapsed().as_millis() as u64
    }

    fn newest(&mut self) -> &mut Value {
        self.backends.last_mut().unwrap()
    }

    /// Replaces a key's backend with one of the current version that has just become ready.
    fn replace(&mut self, key: &str) -> &mut Value {
        let old = self.holder(key).unwrap()["id"].as_str().unwrap().to_owned();
        self.terminate(&old);
        self.start(key)
    }

    fn start(&mut self, key: &str) -> &mut Value {
        let token = self.backends.len() + 1;
        self.backends.push(
            value!({"id": format!("ba-{token}"), "key": {"name": key}, "cluster": "c", "drone": "dr-a",
            "status": "ready", "fencing_token": token, "created_at": 0, "status_at": self.now_ms(), "template": "t",
            "template_version": self.version}),
        );
        self.newest()
    }

    fn of_key(&self, key: &str) -> Vec<&Value> {
        self.backends.iter().filter(|backend| backend["key"]["name"] == key).collect()
    }

    fn holder(&self, key: &str) -> Option<&Value> {
        self.of_key(key).pop().filter(|backend| backend["status"] != "terminated")
    }

    fn kept(&self, key: &str) -> Value {
        let backend = self.holder(key).map(|holder| {
            let mut backend = holder.clone();
            backend["ending"] = value!(holder["termination_kind"].is_string());
            backend["age_ms"] = value!(self.now_ms());
            backend
        });
        value!({"name": key, "template": "t", "suspended": key == self.suspended, "held": backend.is_some(), "quick_ends": 0,
            "backend": backend})
    }

    fn kept_keys(&self) -> Value {
        let mut names: Vec<_> =
            self.backends.iter().filter_map(|backend| backend["key"]["name"].as_str()).collect();
        names.sort_unstable();
        names.dedup();
        value!({"keys": Vec::from_iter(names.into_iter().map(|name| self.kept(name)))})
    }

    fn history(&self) -> Value {
        let version =
            |number| value!({"version": number, "state": "released", "spawn_config": {"pool": number}});
        let versions = Vec::from_iter((1..=self.version).rev().map(version));
        let trial = self.has_trial.then(|| value!({"version": self.version + 1, "watch_ms": 1}));
        value!({"current": self.version, "versions": versions, "trial": trial})
    }

    fn connect(&mut self, key: &str) -> Response {
        let id = match self.holder(key).cloned() {
            Some(holder) if holder["termination_kind"].is_string() => return refusal(KeyHeld),
            Some(holder) => holder["id"].clone(),
            None => {
                let id = self.start(key)["id"].clone();
                (self.after_start)(self);
                id
            }
        };
        let mut connected: Value = serde_json::from_str(CONNECTED).unwrap();
        connected["backend_id"] = id;
        connected["template"] = value!("t");
        connected["ttl_ms"] = value!(6_000);
        json(&connected.to_string())
    }

    fn terminate(&mut self, id: &str) {
        let backend = self.backends.iter_mut().find(|backend| backend["id"] == id).unwrap();
        backend["termination_kind"] = value!("soft");
        if !self.hangs {
            end(backend, "external");
        }
    }

    fn respond(&mut self, number: usize, asked: &Asked) -> Response {
        if self.has_elections && number % 7 == 2 {
            return refusal(NoLeader);
        }
        (self.before_request)(self);
        let mut parts = asked.line.split(['?', '&']);
        let path: Vec<_> = parts.next().unwrap().split('/').skip(2).collect();
        let parameter =
            |name: &str| parts.clone().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let body = match path[..] {
            ["cluster"] => {
                value!({"cluster_id": "c", "leader": 1, "term": 1, "cluster_time": self.now_ms(), "members": [],
                "checksum": {"index": 1, "value": "2"}, "lease": null})
            }
            ["templates", "t"] => value!({"name": "t", "version": self.version, "spawn_config": {}}),
            ["templates", "t", "versions"] => self.history(),
            ["templates", "t", "check"] => value!({"spawn_config": {"pool": self.version}}),
            ["templates", "t", "trial"] if asked.line.starts_with("DELETE") => {
                value!({"updated": std::mem::take(&mut self.has_trial)})
            }
            ["templates", "t", "rollback"] => {
                self.version += 1;
                value!({"name": "t", "version": self.version, "spawn_config": {}})
            }
            ["keys", "kept"] => self.kept_keys(),
            ["key"] if self.holder(parameter("name").unwrap()).is_none() => return refusal(NotFound),
            ["key"] => {
                value!({"name": parameter("name"), "namespace": "", "tag": "", "token": 1,
                "allow_renew": parameter("name") != Some(self.suspended),
                "acquired_at": 0, "expires_at": 1, "expires_in_ms": 1, "template": "t"})
            }
            ["key", "status"] => {
                value!({"name": "", "namespace": "", "held": false, "crashes": 0,
                "backends": self.of_key(parameter("name").unwrap())})
            }
            ["backends"] => {
                let matches = |backend: &&Value| {
                    parameter("prefix").is_none_or(|id| backend["id"] == id)
                        && parameter("key").is_none_or(|name| backend["key"]["name"] == name)
                        && parameter("template").is_none_or(|name| backend["template"] == name)
                };
                value!({"backends": Vec::from_iter(self.backends.iter().filter(matches))})
            }
            ["b", id, "soft-terminate"] => {
                self.terminate(id);
                Value::Null
            }
            ["connect"] => {
                let request: Value = serde_json::from_str(&asked.body).unwrap();
                return self.connect(request["key"]["name"].as_str().unwrap());
            }
            _ => return refusal(NotFound),
        };
        json(&body.to_string())
    }
}

fn end(backend: &mut Value, reason: &str) {
    backend["status"] = value!("terminated");
    match reason {
        CRASH => backend["exit_code"] = value!(3),
        _ => backend["termination_reason"] = value!(reason),
    }
}

fn crash_newest(model: &mut Model) {
    end(model.newest(), CRASH);
}

struct ScriptedRollout {
    model: Arc<Mutex<Model>>,
    controller: Fake,
}

impl ScriptedRollout {
    async fn start(model: Model) -> Self {
        let model = Arc::new(Mutex::new(model));
        let served = Arc::clone(&model);
        let controller =
            Fake::start(move |number, asked| served.lock().unwrap().respond(number, asked)).await;
        Self { model, controller }
    }

    async fn holdfast(&self, line: &str) -> Output {
        run(&self.controller.url, &line.split(' ').collect::<Vec<_>>()).await
    }

    async fn roll(&self) -> Output {
        self.holdfast("templates roll t --settle 0s").await
    }

    /// The key and the version of each backend, the oldest first.
    fn starts(&self) -> String {
        let start = |backend: &Value| {
            format!("{}{}", backend["key"]["name"].as_str().unwrap(), backend["template_version"])
        };
        Vec::from_iter(self.model.lock().unwrap().backends.iter().map(start)).join(" ")
    }
}

#[tokio::test]
async fn a_restart_lists_only_the_backends_of_its_key_or_template() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "{}").unwrap();
    let deploy = format!("templates deploy t {}", file.path().display());
    for (line, filter) in [
        ("keys restart a", "?key=a&namespace=&template=t&"),
        (deploy.as_str(), "?template=t&"),
        ("templates rollback t", "?template=t&"),
        ("templates roll t", "?template=t&"),
    ] {
        let mut model = Model::new(&["a", "b"]);
        // Nothing is outdated, so no command has to watch a new version.
        model.version = 1;
        let site = ScriptedRollout::start(model).await;
        let output = site.holdfast(line).await;
        let mut listings = site.controller.lines();
        listings.retain(|asked| asked.starts_with("GET /ctrl/backends") && !asked.contains("prefix="));
        assert!(output.status.success() && !listings.is_empty(), "{line}: {output:?}");
        assert!(listings.iter().all(|listing| listing.contains(filter)), "{line}: {listings:?}");
    }
}

#[tokio::test]
async fn a_restart_starts_a_key_that_a_request_has_stopped_but_no_other_free_key() {
    let mut model = Model::new(&["stopped", "crashed", "paused"]);
    for (backend, reason) in model.backends.iter_mut().zip(["external", CRASH, "external"]) {
        end(backend, reason);
    }
    let site = ScriptedRollout::start(model).await;
    for name in ["stopped", "crashed", "paused"] {
        let output = site.holdfast(&format!("keys restart {name}")).await;
        assert_eq!(output.status.success(), name == "stopped", "{output:?}");
    }
    assert_eq!(site.starts(), "stopped1 crashed1 paused1 stopped2");
}

#[tokio::test]
async fn a_rollback_during_a_trial_withdraws_it_and_keeps_the_current_version() {
    let site = ScriptedRollout::start(Model { has_trial: true, ..Model::new(&[]) }).await;
    for version in [2, 3] {
        let output = site.holdfast("templates rollback t").await;
        assert!(output.status.success(), "{output:?}");
        let model = site.model.lock().unwrap();
        assert_eq!((model.version, model.has_trial), (version, false));
    }
}

#[tokio::test]
async fn a_restart_replaces_only_the_backend_of_its_key() {
    let site = ScriptedRollout::start(Model::new(&["a", "b"])).await;
    let output = site.holdfast("keys restart a").await;
    assert_eq!(stdout(&output), "a is restarted from t@2: ba-3 is ready\n", "{output:?}");
    assert_eq!(site.starts(), "a1 b1 a2");
}

#[tokio::test]
async fn a_roll_follows_a_newer_version_through_elections_and_names_what_it_skips() {
    let mut model = Model { has_elections: true, ..Model::new(&["a", "b", "other", "paused"]) };
    model.backends[2]["template"] = value!("u");
    model.after_start = |model| model.version = 3;
    let site = ScriptedRollout::start(model).await;
    assert_eq!(
        stdout(&site.roll().await),
        "version 3 of t runs on 2 kept keys; 3 restarted\nskipped other: it is held by another backend\n\
         skipped paused: it is suspended\n1 running backend left on older versions, which `holdfast templates deploy` would \
         restart:\n  paused (ba-4)\n"
    );
    assert_eq!(site.starts(), "a1 b1 other1 paused1 a2 b3 a3");
    let result: Value =
        serde_json::from_str(stdout(&site.holdfast("templates roll t --settle 0s --json").await)).unwrap();
    assert_eq!((&result["name"], &result["version"]), (&value!("t"), &value!(3)));
    assert_eq!(
        (&result["ready"], &result["restarted"], &result["failing"]),
        (&value!(2), &value!(0), &value!([]))
    );
    assert_eq!(
        (&result["skipped"][1]["name"], &result["outdated"][0]["id"]),
        (&value!("paused"), &value!("ba-4"))
    );
}

#[tokio::test]
async fn a_key_that_is_suspended_during_a_rollout_is_not_restarted() {
    let mut model = Model::new(&["a", "b"]);
    model.after_start = |model| model.suspended = "b";
    let site = ScriptedRollout::start(model).await;
    assert!(stdout(&site.roll().await).contains("skipped b: it is suspended"));
    assert_eq!(site.starts(), "a1 b1 a2");
}

#[tokio::test]
async fn a_roll_stops_after_one_key_that_hangs_also_when_it_is_run_again() {
    let site = ScriptedRollout::start(Model { hangs: true, ..Model::new(&["a", "b"]) }).await;
    for line in ["templates roll t --timeout 1s", "--timeout 1s templates roll t"] {
        assert_fails(&site.holdfast(&format!("{line} --settle 0s")).await, 1, "a is not ready after 1s");
    }
    assert_eq!(site.starts(), "a1 b1");
    assert!(
        !site.controller.lines().iter().any(|line| line.contains("/b/ba-2/") || line.contains("rollback"))
    );
}

#[tokio::test]
async fn a_roll_notices_the_crash_of_a_backend_that_it_saw_ready() {
    let mut model = Model::new(&["a", "b"]);
    model.replace("a");
    model.before_request = |model| {
        if model.began.elapsed() > Duration::from_secs(2) {
            end(&mut model.backends[2], CRASH);
        }
    };
    model.after_start = crash_newest;
    let site = ScriptedRollout::start(model).await;
    let output = site.holdfast("templates roll t").await;
    assert_fails(&output, 1, "version 2 of t fails on a: ba-");
    assert_fails(&output, 1, " terminated, exit code 3");
    assert!(!site.starts().contains("b2"), "{}", site.starts());
}

#[tokio::test]
async fn a_roll_takes_a_key_that_is_down_before_those_that_are_ready() {
    let mut starting = Model::new(&["a", "b"]);
    starting.newest()["status"] = value!("waiting");
    let mut free = Model::new(&["a", "b"]);
    end(free.newest(), "lost");
    for model in [starting, free] {
        let site = ScriptedRollout::start(model).await;
        assert!(site.roll().await.status.success());
        assert_eq!(site.starts(), "a1 b1 b2 a2");
    }

    let mut model = Model::new(&["a", "b"]);
    model.replace("b")["status"] = value!("waiting");
    let site = ScriptedRollout::start(model).await;
    assert_fails(
        &site.holdfast("templates roll t --settle 0s --timeout 1s").await,
        1,
        "b is not ready after 1s",
    );
    assert_eq!(site.starts(), "a1 b1 b2");
}

#[tokio::test]
async fn only_the_first_backend_of_a_roll_must_settle_before_the_next_restart() {
    let site = ScriptedRollout::start(Model::new(&["a", "b", "c"])).await;
    assert!(site.holdfast("templates roll t --settle 3s").await.status.success());
    let ready_ms = |at: usize| site.model.lock().unwrap().backends[at]["status_at"].as_u64().unwrap();
    assert!(ready_ms(4) - ready_ms(3) >= 3_000 && ready_ms(5) - ready_ms(4) < 3_000);

    let mut model = Model::new(&["a", "b"]);
    model.replace("a")["status_at"] = value!(0);
    model.replace("b");
    let site = ScriptedRollout::start(model).await;
    let output = site.holdfast("templates roll t --settle 10m").await;
    assert_eq!(stdout(&output), "version 2 of t runs on 2 kept keys; 0 restarted\n", "{output:?}");
}

#[tokio::test]
async fn a_roll_goes_back_only_if_a_backend_fails_by_itself_twice() {
    let ends: [(Hook, bool); 5] = [
        (crash_newest, true),
        (|model| end(model.newest(), "startuptimeout"), true),
        (|model| end(model.newest(), "internalerror"), true),
        (|model| end(&mut model.backends[2], CRASH), false),
        (|model| model.backends.iter_mut().skip(2).take(2).for_each(|backend| end(backend, "lost")), false),
    ];
    for (after_start, goes_back) in ends {
        let site = ScriptedRollout::start(Model { after_start, ..Model::new(&["a", "b"]) }).await;
        let output = site.roll().await;
        if goes_back {
            assert_fails(&output, 1, "It is rolled back");
            assert_eq!(site.starts(), "a1 b1 a2 a2");
        } else {
            assert!(output.status.success() && site.starts().ends_with("a2 b2"), "{output:?}");
        }
    }
}

#[tokio::test]
async fn a_roll_that_is_run_again_goes_on_past_the_key_that_stopped_it() {
    let mut model = Model::new(&["a", "b", "c", "d", "e"]);
    model.after_start = |model| {
        if model.newest()["key"]["name"] == "d" {
            crash_newest(model);
        }
    };
    let site = ScriptedRollout::start(model).await;
    assert_fails(&site.roll().await, 1, "it stays current");
    assert!(site.starts().ends_with("e1 a2 b2 c2 d2 d2"), "{}", site.starts());
    let output = site.roll().await;
    assert!(stdout(&output).contains("runs on 4 kept keys; 1 restarted\nskipped d: ba-"), "{output:?}");
}
