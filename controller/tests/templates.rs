//! Templates, restricted tokens, key URLs and kept keys, with one controller and scripted drones and proxies.

use crate::access_tokens::create;
use crate::common::openapi::{filled, operations, own_fields};
use crate::common::{ADMIN, CLUSTER, Client, Drone, Server, TOKENS, process, wait_until};
use holdfast_api::AccessRole;
use holdfast_keys::KeyReads;
use holdfast_types::KeyName;
use reqwest::Method;
use serde_json::{Value, json};

pub fn template() -> Value {
    json!({"cluster": CLUSTER, "key_domain": "keys.example",
        "executable": {"command": ["true"], "env": {"PASSWORD": "hunter2"}}})
}

/// What a proxy asks about the key URL of a connect.
pub fn question(connected: &Value) -> String {
    connected["key_url"].as_str().unwrap().replace("https://", "start/").replace("?holdfast-token=", "")
}

/// A controller with the templates `app` and `other`, a drone and a proxy.
pub struct TemplateController {
    pub server: Server,
    pub drone: Drone,
    pub proxy: Client,
    events: i64,
}

impl TemplateController {
    pub async fn start() -> Self {
        let server = Server::start_with_tokens().await;
        let drone = server.drone_with_token(ADMIN, "dr-a").await;
        server.wait_for_drone("dr-a").await;
        let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-a"});
        let path = format!("/ctrl/c/{CLUSTER}/proxy-socket");
        let proxy = Client::open_with_token(&server, &path, ADMIN, Some(handshake)).await.unwrap();
        let site = Self { server, drone, proxy, events: 0 };
        for name in ["app", "other"] {
            site.ok(ADMIN, &format!("PUT /ctrl/templates/{name}"), template()).await;
        }
        site
    }

    pub async fn ask(&self, token: &str, line: &str, body: Value) -> (u16, Value) {
        self.server.call(token, line, body).await
    }

    pub async fn ok(&self, token: &str, line: &str, body: Value) -> Value {
        self.server.ok(token, line, body).await
    }

    /// Connects to the key `k`. Returns the question for its key URL, and the response.
    pub async fn connect(&self, token: &str, user: Option<&str>) -> (String, Value) {
        let body = json!({"key": {"name": "k"}, "template": "app", "user": user, "key_url_ttl_ms": 600_000});
        let connected = self.ok(token, "POST /ctrl/connect", body).await;
        (question(&connected), connected)
    }

    /// Id and fencing token of the backend that holds `k`.
    pub fn holder(&self) -> Option<(String, u64)> {
        let key = self.server.store.local().view.key(KeyName { namespace: "", name: "k" }).unwrap()?;
        Some((key.backend_id()?.to_owned(), key.token.0))
    }

    async fn report(&mut self, state: Value) -> String {
        wait_until("a start", || self.holder().is_some()).await;
        let (id, token) = self.holder().unwrap();
        self.events += 1;
        self.drone.report(self.events, &id, state, token).await;
        id
    }

    pub async fn ready(&mut self) -> String {
        self.report(json!({"status": "ready", "address": "127.0.0.1:4000"})).await
    }

    pub async fn exit(&mut self) -> String {
        self.report(json!({"status": "terminated", "last_status": "ready", "exit_code": 0})).await
    }

    pub async fn question(&mut self, token: &str) {
        self.proxy.send(&json!({"RouteInfoRequest": {"token": token}})).await;
    }

    /// Why there is no route; `null` if there is one.
    pub async fn reason(&mut self, token: &str) -> Value {
        self.question(token).await;
        self.proxy.next("RouteInfoResponse").await["reason"].take()
    }
}

#[tokio::test]
async fn a_wrong_template_or_connect_is_refused_by_name_and_starts_nothing() {
    let site = TemplateController::start().await;
    for (change, named) in [
        (json!({"max_idle_secs": 5}), "max_idle_secs"),
        (json!({"id": "ba-1"}), "\"id\""),
        (json!({"subdomain": "a"}), "subdomain"),
        (json!({"use_static_token": true}), "use_static_token"),
        (json!({"ttl_ms": 10}), "ttl_ms"),
        (json!({"key_domain": "https://keys.example"}), "DNS name"),
        (json!({"key_domain": "10.0.0.1"}), "DNS name"),
        (json!({"cluster": "example.com:8443", "key_domain": "Keys.Example.com"}), "under the name"),
        (json!({"allowed_origins": ["*"]}), "exact origin"),
        (json!({"allowed_origins": "https://a.example"}), "allowed_origins"),
        (json!({"allowed_origins": vec!["https://a.example"; 33]}), "at most 32"),
        (json!({"allowed_origins": ["https://a.example"], "key_domain": null}), "needs a key_domain"),
        (
            json!({"allowed_origins": ["https://a.keys.example"], "key_domain": "b.example"}),
            "domain keys.example",
        ),
        (json!({"allowed_origins": [format!("http://{CLUSTER}")]}), "under the cluster"),
        (json!({"namespaces": []}), "omit it"),
        (json!({"namespaces": ["a\n"]}), "namespaces"),
        (json!({"executable": {"command": ["x".repeat(70_000)]}}), "at most 65536"),
    ] {
        let mut body = template();
        body.as_object_mut().unwrap().extend(change.as_object().unwrap().clone());
        let (status, refused) = site.ask(ADMIN, "PUT /ctrl/templates/app", body).await;
        assert!(status == 400 && refused["message"].as_str().unwrap().contains(named), "{refused}");
    }
    site.ok(ADMIN, "PUT /ctrl/templates/plain", process()).await;
    let url = |auth: usize, name: usize| json!({"template": "app", "key_url_ttl_ms": 1000, "auth": {"a": "x".repeat(auth)}, "key": {"name": "k".repeat(name)}});
    for (body, expected, named) in [
        (json!({"template": "none"}), 404, "no template"),
        (json!({"template": "app", "spawn_config": process()}), 400, "spawn_config"),
        (json!({"spawn_config": process(), "key_url_ttl_ms": 1000}), 400, "needs a template"),
        (json!({"template": "plain", "key_url_ttl_ms": 1000}), 400, "--default-key-domain"),
        (json!({"template": "app", "key_url_ttl_ms": 2_592_000_001_u64}), 400, "30 days"),
        (url(2041, 1), 400, "2048"),
        (url(2040, 1024), 400, "cookie"),
    ] {
        let (status, refused) = site.ask(ADMIN, "POST /ctrl/connect", body).await;
        assert!(status == expected && refused["message"].as_str().unwrap().contains(named), "{refused}");
    }
    assert_eq!(site.server.store.local().view.progress().unwrap().keys_held, 0);
    site.ok(ADMIN, "POST /ctrl/connect", url(2040, 256)).await;
    site.server.stop().await;
}

#[tokio::test]
async fn only_administrators_see_a_templates_secrets() {
    let dir = tempfile::tempdir().unwrap();
    let audit = dir.path().join("audit");
    let server = Server::start_with(TOKENS, |settings| settings.audit_log = Some(audit.clone())).await;
    let body = json!({"cluster": CLUSTER, "executable": {"image": "i", "env": {"PASSWORD": "hunter2"},
        "credentials": {"username": "u", "password": "hunter2"}}});
    server.ask(ADMIN, "PUT", "/ctrl/templates/app", Some(&body)).await;
    let reader = create(&server, json!({"name": "reader", "role": "read"})).await;
    for path in ["/ctrl/templates", "/ctrl/templates/app"] {
        for (token, secrets) in [(ADMIN, 2), (&reader, 0)] {
            let shown = server.ask(token, "GET", path, None).await.1.to_string();
            assert!(shown.contains("PASSWORD") && shown.matches("hunter2").count() == secrets, "{shown}");
        }
    }
    let audited = || std::fs::read_to_string(&audit).unwrap();
    wait_until("the audit line", || audited().contains("PUT /ctrl/templates/app")).await;
    assert!(!audited().contains("hunter2"));
    server.stop().await;
}

#[tokio::test]
async fn a_ttl_above_the_ceiling_is_warned_of_and_a_template_without_drones_is_never_tried() {
    let site = TemplateController::start().await;
    assert_eq!(site.ok(ADMIN, "PUT /ctrl/templates/other", template()).await.get("warnings"), None);
    let mut patient = template();
    patient["ttl_ms"] = 3_600_000.into();
    let stored = site.ok(ADMIN, "PUT /ctrl/templates/other", patient).await;
    assert!(stored["warnings"][0].as_str().unwrap().contains("cluster max-ttl"), "{stored}");
    let mut nowhere = template();
    nowhere["pool"] = json!("none");
    let trial = json!({"spawn_config": nowhere});
    let (status, refused) = site.ask(ADMIN, "POST /ctrl/templates/app/trial", trial).await;
    assert!(
        status == 400 && refused["message"].as_str().unwrap().contains("no connected drone"),
        "{refused}"
    );
    site.server.stop().await;
}

#[tokio::test]
async fn a_backend_of_an_earlier_version_is_noted_unless_a_deploy_would_leave_it() {
    let mut site = TemplateController::start().await;
    site.connect(ADMIN, None).await;
    site.ready().await;
    let wait_for_note = async |site: &TemplateController, is_expected: bool| {
        let poll = async {
            loop {
                let notes = site.ok(ADMIN, "GET /ctrl/health", Value::Null).await["notes"].to_string();
                if notes.contains("| holdfast templates deploy app -`") == is_expected {
                    return;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(std::time::Duration::from_secs(30), poll).await.unwrap();
    };
    let mut changed = template();
    changed["grace_seconds"] = json!(1);
    // The second is a copy of the version that the backend runs.
    for (body, is_noted) in [(changed.clone(), true), (template(), false), (changed, true)] {
        site.ok(ADMIN, "PUT /ctrl/templates/app", body).await;
        wait_for_note(&site, is_noted).await;
    }
    site.exit().await;
    wait_for_note(&site, false).await;
    site.server.stop().await;
}

#[tokio::test]
async fn a_rollback_skips_failed_and_withdrawn_versions_and_a_tenant_sees_no_key_or_cause() {
    const ROLLBACK: &str = "POST /ctrl/templates/app/rollback";
    const VERSIONS: &str = "GET /ctrl/templates/app/versions";
    let site = TemplateController::start().await;
    let version = |seconds: u32| {
        let mut body = template();
        body["grace_seconds"] = json!(seconds);
        body
    };
    let broken = site.ok(ADMIN, "PUT /ctrl/templates/app", version(1)).await["version"].take();
    assert_eq!(site.ask(ADMIN, ROLLBACK, json!({"from": 1})).await.0, 409);
    let back = site.ok(ADMIN, ROLLBACK, json!({"from": broken, "cause": "payroll fails"})).await;
    let mut first = template();
    first["probe_as_visitor"] = json!(true);
    assert_eq!(back["spawn_config"], first);
    let trial = json!({"spawn_config": version(2), "key": {"name": "payroll"}});
    assert_eq!(site.ok(ADMIN, "POST /ctrl/templates/app/trial", trial).await["watch_ms"], 10_000);
    let tenant = json!({"name": "own", "role": "connect", "namespace": "own", "templates": ["app"]});
    let tenant = create(&site.server, tenant).await;
    for (token, seen) in [(ADMIN, 2), (&tenant, 0)] {
        assert_eq!(site.ok(token, VERSIONS, Value::Null).await.to_string().matches("payroll").count(), seen);
    }
    assert_eq!(site.ok(ADMIN, "DELETE /ctrl/templates/app/trial", Value::Null).await["updated"], true);
    let history = site.ok(ADMIN, VERSIONS, Value::Null).await;
    let states = history["versions"].as_array().unwrap().iter().map(|it| it["state"].as_str().unwrap());
    assert_eq!(Vec::from_iter(states), ["withdrawn", "released", "failed", "released"]);
    assert_eq!(history["current"], back["version"]);
    assert_eq!(site.ask(ADMIN, ROLLBACK, Value::Null).await.0, 404);
    site.server.stop().await;
}

#[tokio::test]
async fn a_restricted_token_starts_and_sees_nothing_but_its_templates_on_every_route() {
    let site = TemplateController::start().await;
    let operations = operations(&site.ok(ADMIN, "GET /ctrl/openapi.json", Value::Null).await);
    for (role, templates) in [("admin", json!(["app"])), ("connect", json!([])), ("connect", json!("app"))] {
        let token = json!({"name": "web", "role": role, "templates": templates});
        assert_eq!(site.ask(ADMIN, "POST /ctrl/tokens", token).await.0, 400);
    }
    let web = create(&site.server, json!({"name": "web", "role": "connect", "templates": ["app"]})).await;
    let (_, own) = site.connect(&web, None).await;
    for connect in [
        json!({"key": {"name": "a"}, "spawn_config": process()}),
        json!({"key": {"name": "b"}, "template": "other"}),
    ] {
        let foreign = site.ok(ADMIN, "POST /ctrl/connect", connect.clone()).await;
        let name = foreign["key"]["name"].as_str().unwrap();
        for (method, path, roles) in holdfast_controller::endpoint_roles() {
            let (query, body) = match path {
                _ if roles.len() == AccessRole::ALL.len() => continue,
                "/ctrl/backends" | "/ctrl/keys" | "/ctrl/templates" => continue,
                // It refuses each call by itself, which `batch.rs` checks.
                "/ctrl/batch" => continue,
                // They treat another's key as free, which `key_urls.rs` checks.
                "/ctrl/key" if method == Method::GET => continue,
                "/ctrl/key/status" | "/ctrl/key/revoke" => continue,
                // Drones hide what other templates have written, which `backends.rs` checks.
                "/ctrl/key/outputs" | "/ctrl/key/output" => continue,
                "/ctrl/key" => (format!("?name={name}"), Value::Null),
                "/ctrl/connect" => (String::new(), connect.clone()),
                "/ctrl/key/stop" => (String::new(), json!({"name": name, "token": foreign["fencing_token"]})),
                "/ctrl/key/url" => {
                    (String::new(), json!({"name": name, "template": "other", "ttl_ms": 1000}))
                }
                "/ctrl/key/wake" => {
                    (String::new(), json!({"name": name, "template": "other", "in_seconds": 1}))
                }
                // It leaves the alarms of other templates alone, which `alarms.rs` checks.
                "/ctrl/key/cancel-alarm" => continue,
                "/ctrl/hosts" if method == Method::POST => {
                    (String::new(), json!({"host": "a.test", "name": name, "template": "other"}))
                }
                // They hide or refuse what belongs to other templates, which `key_settings.rs` checks.
                "/ctrl/hosts" | "/ctrl/hosts/{host}" | "/ctrl/key/env" => continue,
                _ if method == Method::GET => (String::new(), Value::Null),
                _ => {
                    let body = json!({"name": "free", "holder": "h", "token": 1, "template": "app"});
                    (String::new(), own_fields(&operations, method.as_str(), path, &body))
                }
            };
            let line = format!("{method} {}{query}", filled(path, foreign["backend_id"].as_str().unwrap()));
            assert_eq!(site.ask(&web, &line, body).await.0, 403, "{line}");
        }
        for (body, expected) in [
            (json!({"key": {"name": name}}), 403),
            (json!({"key": {"name": name}, "template": "app"}), 409),
            (json!({"template": "app", "spawn_config": process()}), 400),
        ] {
            assert_eq!(site.ask(&web, "POST /ctrl/connect", body).await.0, expected);
        }
    }
    assert_eq!(site.server.store.local().view.progress().unwrap().keys_held, 3);
    for (listing, field) in [("keys", "template"), ("backends", "template"), ("templates", "name")] {
        // Hidden rows neither shorten the page nor cause another.
        let page = site.ok(&web, &format!("GET /ctrl/{listing}?limit=1"), Value::Null).await;
        assert_eq!([&page[listing][0][field], &page["next_cursor"]], [&json!("app"), &Value::Null], "{page}");
    }
    site.ok(ADMIN, "POST /ctrl/key/acquire", json!({"name": "job", "holder": "payroll"})).await;
    let (status, held) =
        site.ask(&web, "POST /ctrl/connect", json!({"key": {"name": "job"}, "template": "app"})).await;
    assert!(status == 409 && !held.to_string().contains("payroll"), "{held}");
    let line = format!("POST /ctrl/b/{}/hard-terminate", own["backend_id"].as_str().unwrap());
    site.ok(&web, &line, Value::Null).await;
    site.server.stop().await;
}

#[tokio::test]
async fn a_key_url_starts_its_free_key_and_waits_through_an_end() {
    let mut site = TemplateController::start().await;
    let (url, connected) = site.connect(ADMIN, Some("ann")).await;
    assert!(url.starts_with("start/ilm7rnrqekrldjhqq2owq2aoxm.keys.example/"), "{url}");
    site.exit().await;
    site.question(&url.replacen("start", "check", 1)).await;
    assert_eq!(site.proxy.next("TokenValid").await["user"], "ann");
    assert_eq!(site.reason(&url.replacen("start/", "start/x", 1)).await, "wrong_host");
    // Neither kind of token passes for the other.
    let (host, token) = url.rsplit_once('/').unwrap();
    assert_eq!(site.reason(token).await, "unknown");
    assert_eq!(site.reason(&format!("{host}/{}", connected["token"].as_str().unwrap())).await, "unknown");
    assert_eq!(site.holder(), None);

    site.question(&url).await;
    let first = site.ready().await;
    let route = site.proxy.next("RouteInfoResponse").await["route_info"].take();
    assert_eq!(
        [&route["backend_id"], &route["user"], &route["secret_token"]],
        [&json!(first), &json!("ann"), &connected["secret_token"]]
    );
    site.ok(ADMIN, &format!("POST /ctrl/b/{first}/soft-terminate"), Value::Null).await;
    assert_eq!(site.proxy.next("BackendEnding").await["backend"], first);
    site.question(&url).await;
    assert_eq!(site.proxy.next("KeyWaits").await["reason"], "ending");
    site.exit().await;
    assert_eq!(site.proxy.next("KeyWaits").await["reason"], "starting");
    let second = site.ready().await;
    assert_eq!(site.proxy.next("RouteInfoResponse").await["route_info"]["backend_id"], second);

    // The proxy decides whether a request runs a job once more.
    site.exit().await;
    site.question(&url).await;
    site.exit().await;
    assert_eq!(site.proxy.next("RouteInfoResponse").await["reason"], "exited");

    // With one drone, a program that never gets ready is started once for a request.
    site.question(&url).await;
    site.report(json!({"status": "terminated", "last_status": "waiting", "exit_code": 0})).await;
    assert_eq!(site.proxy.next("RouteInfoResponse").await["reason"], "failing");
    site.ok(ADMIN, "POST /ctrl/key/prevent-renewal", json!({"name": "k"})).await;
    assert_eq!(site.reason(&url).await, "suspended");
    assert_eq!(site.holder(), None);
    site.server.stop().await;
}

#[tokio::test]
async fn a_key_url_fails_while_no_drone_can_take_its_key() {
    let mut site = TemplateController::start().await;
    let (url, _) = site.connect(ADMIN, None).await;
    site.exit().await;
    let mut nowhere = template();
    nowhere["pool"] = json!("none");
    site.ok(ADMIN, "PUT /ctrl/templates/app", nowhere).await;
    assert_eq!(site.reason(&url).await, "no_drone");
    site.ok(ADMIN, "PUT /ctrl/templates/app", template()).await;
    site.question(&url).await;
    let backend = site.ready().await;
    assert_eq!(site.proxy.next("RouteInfoResponse").await["route_info"]["backend_id"], backend);
    site.server.stop().await;
}

#[tokio::test]
async fn a_revoked_key_url_leads_nowhere_and_starts_nothing() {
    let mut site = TemplateController::start().await;
    let web = create(&site.server, json!({"name": "web", "role": "connect"})).await;
    for (issuer, user, line, body) in [
        (ADMIN, Some("ann"), "POST /ctrl/key/revoke", json!({"name": "k", "user": "ann"})),
        (ADMIN, None, "POST /ctrl/key/revoke", json!({"name": "k"})),
        (&web, Some("ann"), "DELETE /ctrl/tokens?name=web", Value::Null),
        (ADMIN, None, "DELETE /ctrl/templates/app", Value::Null),
    ] {
        let (url, connected) = site.connect(issuer, user).await;
        let (bobs, _) = site.connect(ADMIN, Some("bob")).await;
        site.ready().await;
        assert_eq!(site.reason(&url).await, Value::Null, "{line}");
        site.ok(ADMIN, line, body).await;
        site.ok(ADMIN, "PUT /ctrl/templates/app", template()).await;
        assert_eq!(site.reason(&url).await, "revoked", "{line}");
        assert_eq!(site.reason(&bobs).await.is_null(), user.is_some(), "{line}");
        assert_eq!(
            site.reason(connected["token"].as_str().unwrap()).await == "revoked",
            line.starts_with("POST")
        );
        site.exit().await;
        assert_eq!(site.reason(&url).await, "revoked", "{line}");
        assert_eq!(site.holder(), None);
    }
    site.server.stop().await;
}

#[tokio::test]
async fn the_leader_restarts_a_kept_key_while_others_have_no_drone() {
    let mut site = TemplateController::start().await;
    let mut nowhere = template();
    nowhere["pool"] = json!("none");
    site.ok(ADMIN, "PUT /ctrl/templates/a-stuck", nowhere).await;
    for (name, template) in [("stuck", "a-stuck"), ("k", "app")] {
        site.ok(ADMIN, "POST /ctrl/key/keep", json!({"name": name, "template": template})).await;
    }
    let first = site.exit().await;
    let second = site.ready().await;
    let kept = site.ok(ADMIN, "GET /ctrl/keys/kept", Value::Null).await["keys"].take();
    assert_eq!([&kept[0]["last_backend"], &kept[0]["backend"]["id"]], [&json!(first), &json!(second)]);
    assert_eq!(kept[1]["held"], false);
    assert!(site.server.text("/metrics", &[]).await.contains("holdfast_kept_keys_waiting 1"));
    assert_eq!(site.ask(ADMIN, "DELETE /ctrl/templates/app", Value::Null).await.0, 409);
    site.ok(ADMIN, "POST /ctrl/key/unkeep", json!({"name": "k"})).await;
    site.ok(ADMIN, "DELETE /ctrl/templates/app", Value::Null).await;
    assert_eq!(site.holder().unwrap().0, second);
    site.server.stop().await;
}

#[tokio::test]
async fn a_drone_that_is_slow_to_start_backends_gets_only_some_at_a_time() {
    let site = TemplateController::start().await;
    for n in 0..17 {
        site.ok(ADMIN, "POST /ctrl/key/keep", json!({"name": format!("k{n}"), "template": "app"})).await;
    }
    let view = site.server.store.local().view;
    wait_until("all starts", || view.progress().unwrap().keys_held == 17).await;
    let times =
        Vec::from_iter(view.keys(None, "", None, 17).unwrap().0.iter().map(|key| key.record.acquired_at_ms));
    assert!(times.iter().max().unwrap() - times.iter().min().unwrap() >= 3_000, "{times:?}");
    site.server.stop().await;
}

#[tokio::test]
async fn a_user_who_is_revoked_for_a_backend_gets_in_neither_by_key_url_nor_by_a_retry() {
    let mut site = TemplateController::start().await;
    let (server, bearer) = (site.server.clone(), format!("Bearer {ADMIN}"));
    let body = json!({"key": {"name": "k"}, "template": "app", "user": "ann", "key_url_ttl_ms": 600_000});
    let tokens = async |attempt: &str| {
        let headers = [("authorization", bearer.as_str()), ("idempotency-key", attempt)];
        let (_, connected) = server.request("POST", "/ctrl/connect", &headers, Some(&body)).await;
        [question(&connected), connected["token"].as_str().unwrap().to_owned()]
    };
    let first = tokens("before").await;
    let backend = site.ready().await;
    site.ok(ADMIN, "POST /ctrl/b/revoke", json!({"backend_id": backend, "user": "ann"})).await;
    for token in [first, tokens("before").await].concat() {
        assert_eq!(site.reason(&token).await, "revoked");
    }
    for token in [tokens("after").await, tokens("after").await].concat() {
        assert_eq!(site.reason(&token).await, Value::Null);
    }
    site.server.stop().await;
}
