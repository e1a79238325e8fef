//! The commands that restart keys, against a model of a controller with one template.

use crate::commands::{run, stdout};
use axum::response::Response;
use holdfast_api::ApiErrorKind::{ChangeUnsafe, InvalidRequest, KeyHeld, NotFound};
use holdfast_program::fake_controller::{Asked, CONNECTED, Fake, json, refusal};
use serde_json::{Value, json as value};
use std::process::Output;
use std::sync::{Arc, Mutex};

/// The cluster time, which stands still.
const NOW_MS: u64 = 1_000_000;

/// A controller with the template `t`. It keeps each key that has had a backend, and starts one when it is connected to.
struct Model {
    /// The template's current version.
    version: u64,
    /// The records of all backends, the oldest first.
    backends: Vec<Value>,
    /// Whether it is a controller of version 0.3, which has no versions of templates, status of keys or filters of backends.
    is_old: bool,
}

impl Model {
    /// These keys have long been ready with version 1, and version 2 is current.
    fn new(keys: &[&str]) -> Self {
        let mut model = Self { version: 1, backends: Vec::new(), is_old: false };
        for key in keys {
            model.start(key);
        }
        Self { version: 2, ..model }
    }

    fn start(&mut self, key: &str) -> &mut Value {
        let token = self.backends.len() + 1;
        self.backends.push(
            value!({"id": format!("ba-{token}"), "key": {"name": key}, "cluster": "c", "drone": "dr-a",
            "status": "ready", "fencing_token": token, "created_at": 0, "status_at": 0, "template": "t",
            "template_version": self.version}),
        );
        self.backends.last_mut().unwrap()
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
            backend["age_ms"] = value!(NOW_MS);
            backend
        });
        value!({"name": key, "template": "t", "suspended": key == "paused", "held": backend.is_some(), "quick_ends": 0,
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
        value!({"current": self.version, "versions": Vec::from_iter((1..=self.version).rev().map(version))})
    }

    fn connect(&mut self, key: &str) -> Response {
        let id = match self.holder(key).cloned() {
            Some(holder) if holder["termination_kind"].is_string() => return refusal(KeyHeld),
            Some(holder) => holder["id"].clone(),
            None => self.start(key)["id"].clone(),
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
        backend["termination_reason"] = value!("external");
        backend["status"] = value!("terminated");
    }

    fn respond(&mut self, asked: &Asked) -> Response {
        let mut parts = asked.line.split(['?', '&']);
        let path: Vec<_> = parts.next().unwrap().split('/').skip(2).collect();
        let parameter =
            |name: &str| parts.clone().find_map(|part| part.strip_prefix(name)?.strip_prefix('='));
        let body = match path[..] {
            ["cluster"] => {
                value!({"cluster_id": "c", "leader": 1, "term": 1, "cluster_time": NOW_MS, "members": [],
                "checksum": {"index": 1, "value": "2"}, "lease": null})
            }
            ["templates", "t"] => value!({"name": "t", "version": self.version, "spawn_config": {}}),
            ["templates", "t", "versions"] if self.is_old => return refusal(ChangeUnsafe),
            ["templates", "t", "versions"] => self.history(),
            ["templates", "t", "check"] => value!({"spawn_config": {"pool": self.version}}),
            ["templates", "t", "rollback"] => {
                self.version += 1;
                value!({"name": "t", "version": self.version, "spawn_config": {}})
            }
            ["keys", "kept"] => self.kept_keys(),
            ["key"] => {
                value!({"name": parameter("name"), "namespace": "", "tag": "", "token": 1, "allow_renew": true,
                "acquired_at": 0, "expires_at": 1, "expires_in_ms": 1, "template": "t"})
            }
            ["key", "status"] if !self.is_old => {
                value!({"name": "", "namespace": "", "held": false, "crashes": 0,
                "backends": self.of_key(parameter("name").unwrap())})
            }
            ["backends"] if self.is_old && parameter("template").is_some() => return refusal(InvalidRequest),
            ["backends"] => {
                let is_named = |backend: &&Value| parameter("prefix").is_none_or(|id| backend["id"] == id);
                value!({"backends": Vec::from_iter(self.backends.iter().filter(is_named))})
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

struct Site {
    model: Arc<Mutex<Model>>,
    controller: Fake,
}

impl Site {
    async fn start(model: Model) -> Self {
        let model = Arc::new(Mutex::new(model));
        let served = Arc::clone(&model);
        let controller = Fake::start(move |_, asked| served.lock().unwrap().respond(asked)).await;
        Self { model, controller }
    }

    async fn holdfast(&self, line: &str) -> Output {
        run(&self.controller.url, &line.split(' ').collect::<Vec<_>>()).await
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
        let site = Site::start(model).await;
        let output = site.holdfast(line).await;
        let mut listings = site.controller.lines();
        listings.retain(|asked| asked.starts_with("GET /ctrl/backends") && !asked.contains("prefix="));
        assert!(output.status.success() && !listings.is_empty(), "{line}: {output:?}");
        assert!(listings.iter().all(|listing| listing.contains(filter)), "{line}: {listings:?}");
    }
}

#[tokio::test]
async fn a_restart_picks_its_key_from_all_backends_if_the_controller_has_no_filters() {
    let site = Site::start(Model { is_old: true, ..Model::new(&["a", "b"]) }).await;
    let output = site.holdfast("keys restart a").await;
    assert_eq!(stdout(&output), "a is restarted from t@2: ba-3 is ready\n", "{output:?}");
    assert_eq!(site.starts(), "a1 b1 a2");
}
