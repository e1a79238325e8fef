//! Key URLs in other people's applications: issuing, finding and revoking them, and what refused requests leave alone.

use crate::access_tokens::create;
use crate::common::{ADMIN, Client, process, wait_until};
use crate::templates::{TemplateController, question, template};
use holdfast_state::backends::BackendReads;
use serde_json::{Value, json};

const URL: &str = "POST /ctrl/key/url";
const REVOKE: &str = "POST /ctrl/key/revoke";

fn with(mut body: Value, fields: Value) -> Value {
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    body
}

fn url_request(fields: Value) -> Value {
    with(json!({"name": "k", "template": "app", "ttl_ms": 600_000}), fields)
}

async fn route(site: &mut TemplateController, token: &str) -> Value {
    site.question(token).await;
    site.proxy.next("RouteInfoResponse").await["route_info"].take()
}

async fn is_refused(site: &TemplateController, line: &str, body: Value, named: &str) {
    let (status, refused) = site.ask(ADMIN, line, body).await;
    assert!(status == 400 && refused["message"].as_str().unwrap().contains(named), "{line}: {refused}");
}

#[tokio::test]
async fn issuing_and_finding_a_key_url_start_nothing() {
    let mut site = TemplateController::start().await;
    let origins = json!({"allowed_origins": ["HTTPS://App.Example:443/", "http://127.0.0.1:3000"]});
    site.ok(ADMIN, "PUT /ctrl/templates/app", with(template(), origins)).await;
    let covering = with(template(), json!({"key_domain": "app.example"}));
    is_refused(&site, "PUT /ctrl/templates/other", covering, "\"app\" has https://app.example").await;
    for (field, value) in
        [("ttl_ms", json!(1)), ("user", json!("ann ")), ("name", json!("")), ("usr", json!("a"))]
    {
        is_refused(&site, URL, url_request(json!({field: value})), field).await;
    }
    let start = question(&site.ok(ADMIN, URL, url_request(json!({"user": "ann"}))).await);
    let [check, find] = ["check", "find"].map(|verb| start.replacen("start", verb, 1));
    let origins = json!(["https://app.example", "http://127.0.0.1:3000"]);
    site.question(&check).await;
    assert_eq!(site.proxy.next("TokenValid").await["allowed_origins"], origins);
    assert_eq!(site.reason(&find).await, "asleep");
    assert_eq!(site.holder(), None);

    let mut secrets = Vec::new();
    for _ in 0..2 {
        site.connect(ADMIN, None).await;
        let mut spawn = Value::Null;
        while spawn["backend_id"] != site.holder().unwrap().0 {
            spawn = site.drone.next("Action").await;
        }
        let secret = spawn["action"]["Spawn"]["executable"]["run_options"]["proxy_secret"].take();
        site.question(&find).await;
        assert_eq!(site.proxy.next("KeyWaits").await["reason"], "starting");
        let backend = site.ready().await;
        let found = site.proxy.next("RouteInfoResponse").await["route_info"].take();
        assert_eq!([&found["allowed_origins"], &found["proxy_secret"]], [&origins, &secret]);
        secrets.push(secret);
        site.ok(ADMIN, &format!("POST /ctrl/b/{backend}/soft-terminate"), Value::Null).await;
        assert_eq!(site.reason(&find).await, "asleep");
        site.exit().await;
    }
    assert_ne!(secrets[0], secrets[1]);
    site.server.stop().await;
}

#[tokio::test]
async fn a_template_does_not_exist_outside_its_namespaces() {
    let site = TemplateController::start().await;
    let only =
        |namespaces: [&str; 2]| with(template(), json!({"namespaces": namespaces, "allow": ["alarm"]}));
    site.ok(ADMIN, "PUT /ctrl/templates/app", only(["own", "rival"])).await;
    site.ok(ADMIN, "PUT /ctrl/templates/secret", only(["", "rival"])).await;
    let own = create(&site.server, json!({"name": "own", "role": "connect", "namespace": "own"})).await;
    // `other` has no `namespaces`.
    for name in ["secret", "other", "none"] {
        let key = json!({"name": "k", "namespace": "own", "template": name});
        for (line, body) in [
            (format!("GET /ctrl/templates/{name}"), Value::Null),
            (format!("GET /ctrl/templates/{name}/versions"), Value::Null),
            ("POST /ctrl/connect".to_owned(), json!({"template": name, "key_url_ttl_ms": 1000})),
            (URL.to_owned(), url_request(key.clone())),
            ("POST /ctrl/key/wake".to_owned(), with(key.clone(), json!({"in_seconds": 1}))),
            ("POST /ctrl/hosts".to_owned(), with(key.clone(), json!({"host": "a.test"}))),
        ] {
            let (status, refused) = site.ask(&own, &line, body).await;
            assert!(
                status == 404 && refused["message"].as_str().unwrap().contains("no template"),
                "{refused}"
            );
        }
    }
    let page = site.ok(&own, "GET /ctrl/templates?limit=1", Value::Null).await;
    assert_eq!([&page["templates"][0]["name"], &page["next_cursor"]], [&json!("app"), &Value::Null]);
    for line in ["GET /ctrl/templates", "GET /ctrl/templates/app", "GET /ctrl/templates/app/versions"] {
        for (token, sees) in [(ADMIN, true), (&own, false)] {
            assert_eq!(site.ok(token, line, Value::Null).await.to_string().contains("rival"), sees, "{line}");
        }
    }
    site.ok(&own, URL, url_request(json!({"namespace": "own"}))).await;
    site.server.stop().await;
}

#[tokio::test]
async fn a_connect_token_revokes_what_it_has_issued_and_every_revocation_closes_connections() {
    let mut site = TemplateController::start().await;
    let web = create(&site.server, json!({"name": "web", "role": "connect", "templates": ["app"]})).await;
    let mut tokens = Vec::new();
    for (issuer, user) in [(web.as_str(), "bob"), (&web, "ann"), (ADMIN, "bob")] {
        let (url, connected) = site.connect(issuer, Some(user)).await;
        tokens.extend([url, connected["token"].as_str().unwrap().to_owned()]);
    }
    let backend = site.ready().await;
    let mut holders = Vec::new();
    for token in &tokens {
        holders.push(route(&mut site, token).await["holder"].take());
    }
    site.ok(&web, REVOKE, json!({"name": "k", "user": "bob"})).await;
    for (at, token) in tokens.iter().enumerate() {
        assert_eq!(site.reason(token).await == "revoked", at < 2, "{at}");
    }
    let in_use = json!({"InUse": holders});
    site.proxy.send(&in_use).await;
    assert_eq!(site.proxy.next("Close").await, json!(holders[..2]));
    // An issuer's key URLs end with it, and its connection tokens do not.
    for (line, body, closed) in [
        ("DELETE /ctrl/tokens?name=web", Value::Null, 3),
        ("POST /ctrl/b/revoke", json!({"backend_id": backend, "user": "ann"}), 4),
        ("POST /ctrl/revoke", json!({"backend_id": backend, "user": "bob"}), 6),
    ] {
        site.ok(ADMIN, line, body).await;
        site.proxy.send(&in_use).await;
        assert_eq!(site.proxy.next("Close").await, json!(holders[..closed]), "{line}");
    }

    is_refused(&site, REVOKE, json!({"name": "k", "user": "ann "}), "whitespace").await;
    for line in ["POST /ctrl/b/revoke", "POST /ctrl/revoke"] {
        is_refused(&site, line, json!({"backend_id": backend, "user": " ann"}), "whitespace").await;
        let closing = json!({"backend_id": backend, "user": "ann", "close_connections": true});
        is_refused(&site, line, closing, "close_connections: unknown field").await;
    }
    site.server.stop().await;
}

#[tokio::test]
async fn a_proxy_of_another_cluster_finds_starts_and_keeps_alive_nothing() {
    let mut site = TemplateController::start().await;
    let handshake = json!({"version": {"version": "1", "git_hash": "x"}, "name": "px-b"});
    let path = "/ctrl/c/public.example/proxy-socket";
    site.proxy = Client::open_with_token(&site.server, path, ADMIN, Some(handshake)).await.unwrap();
    let (url, connected) = site.connect(ADMIN, None).await;
    let backend = site.ready().await;
    for token in [url.as_str(), &url.replacen("start", "check", 1), connected["token"].as_str().unwrap()] {
        assert_eq!(site.reason(token).await, "wrong_host");
    }
    site.proxy.send(&json!({"KeepAlive": backend})).await;
    assert_eq!(site.proxy.next("BackendRemoved").await["backend"], backend);
    site.exit().await;
    assert_eq!(site.reason(&url).await, "wrong_host");
    assert_eq!(site.holder(), None);
    site.server.stop().await;
}

#[tokio::test]
async fn a_refused_request_neither_touches_nor_reveals_anothers_backend() {
    let mut site = TemplateController::start().await;
    let web = create(&site.server, json!({"name": "web", "role": "connect", "templates": ["app"]})).await;
    let spawn = with(process(), json!({"use_static_token": true, "max_idle_seconds": 1}));
    let connect = json!({"key": {"name": "k"}, "spawn_config": spawn});
    site.ok(ADMIN, "POST /ctrl/connect", connect.clone()).await;
    let id = site.ready().await;
    let backend = || site.server.store.local().view.backend(&id).unwrap().unwrap();
    let ready_at_ms = backend().history.last().unwrap().0;
    wait_until("a tenth of the idle limit", || site.server.store.local().now_ms > ready_at_ms + 100).await;
    let before = backend().activity;

    let by_template = json!({"key": {"name": "k"}, "template": "app"});
    assert_eq!(site.ask(&web, "POST /ctrl/connect", by_template).await.0, 409);
    let bearer = format!("Bearer {ADMIN}");
    let headers = [("authorization", bearer.as_str()), ("idempotency-key", "once")];
    let as_ann = json!({"key": {"name": "k"}, "user": "ann"});
    assert_eq!(site.server.request("POST", "/ctrl/connect", &headers, Some(&as_ann)).await.0, 400);
    assert_eq!(backend().activity, before);
    assert_eq!(site.server.request("POST", "/ctrl/connect", &headers, Some(&connect)).await.0, 200);

    for line in ["GET /ctrl/key", "GET /ctrl/key/status", REVOKE] {
        let mut seen = Vec::new();
        for name in ["k", "unused"] {
            let (status, mut shown) = match line {
                REVOKE => site.ask(&web, line, json!({"name": name})).await,
                _ => site.ask(&web, &format!("{line}?name={name}"), Value::Null).await,
            };
            (shown["id"], shown["name"]) = (Value::Null, Value::Null);
            seen.push((status, shown));
        }
        assert_eq!(seen[0], seen[1], "{line}");
    }
    site.server.stop().await;
}
