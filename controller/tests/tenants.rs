//! Tenants: a token for one namespace neither sees nor disturbs another.

use crate::access_tokens::create;
use crate::common::{ADMIN, CLUSTER, Server, TOKENS, process};
use crate::templates::{TemplateController, template};
use reqwest::StatusCode;
use serde_json::{Value, json};

/// The secrets for the namespaces `a` and `b`.
async fn tenants(server: &Server) -> [String; 2] {
    let tenant =
        async |name| create(server, json!({"name": name, "role": "connect", "namespace": name})).await;
    [tenant("a").await, tenant("b").await]
}

#[tokio::test]
async fn a_tenant_shares_its_subdomain_with_no_other_namespace() {
    let server = Server::start_with_tokens().await;
    let _drone = server.drone_with_token(ADMIN, "dr-a").await;
    server.wait_for_drone("dr-a").await;
    let [a, b] = tenants(&server).await;
    let connect = async |secret: &str, key: Value, subdomain: &str| {
        let mut body = json!({"key": key, "spawn_config": process()});
        body["spawn_config"]["subdomain"] = json!(subdomain);
        server.ask(secret, "POST", "/ctrl/connect", Some(&body)).await
    };
    for _ in 0..2 {
        let (_, connected) = connect(&a, Value::Null, "shop").await;
        assert!(connected["url"].as_str().unwrap().starts_with("http://shop.127."), "{connected}");
    }
    for secret in [&b, ADMIN] {
        let (status, refused) = connect(secret, Value::Null, "Shop").await;
        assert_eq!(status, StatusCode::FORBIDDEN);
        assert!(refused["message"].as_str().unwrap().starts_with("spawn_config.subdomain"), "{refused}");
    }
    // Without a tenant on either side, namespaces are only a way to name keys.
    for namespace in ["one", "two"] {
        let key = json!({"name": "k", "namespace": namespace});
        assert_eq!(connect(ADMIN, key, "www").await.0, StatusCode::OK);
    }
    assert_eq!(connect(&b, Value::Null, "www").await.0, StatusCode::FORBIDDEN);
    server.stop().await;
}

#[tokio::test]
async fn tenants_can_use_the_same_idempotency_key_and_each_gets_its_own_answer_again() {
    let server = Server::start_with_tokens().await;
    let [a, b] = tenants(&server).await;
    let acquire = async |secret: &str, namespace: &str, name: &str| {
        let bearer = format!("Bearer {secret}");
        let headers = [("authorization", bearer.as_str()), ("idempotency-key", "job-1")];
        let body = json!({"name": name, "namespace": namespace, "holder": "h"});
        let (status, answer) = server.request("POST", "/ctrl/key/acquire", &headers, Some(&body)).await;
        (status, answer["token"].as_u64())
    };
    let first = [acquire(&a, "a", "job").await, acquire(&b, "b", "job").await];
    assert_eq!(first.map(|(status, _)| status), [StatusCode::OK; 2]);
    assert_ne!(first[0], first[1]);
    assert_eq!([acquire(&a, "a", "job").await, acquire(&b, "b", "job").await], first);
    assert_eq!(acquire(&a, "a", "another").await.0, StatusCode::BAD_REQUEST);
    server.stop().await;
}

/// Behind a reverse proxy, all tenants have the same address.
#[tokio::test]
async fn a_tenant_at_its_limit_stops_no_other_at_the_same_address() {
    let server = Server::start_with(TOKENS, |settings| settings.connects_per_client = 1).await;
    let [a, b] = tenants(&server).await;
    let acquire = async |server: &Server, secret: &str, namespace: &str, wait_ms: u64| {
        let body = json!({"name": "job", "namespace": namespace, "holder": "h", "wait_ms": wait_ms});
        server.ask(secret, "POST", "/ctrl/key/acquire", Some(&body)).await.0
    };
    assert_eq!(acquire(&server, ADMIN, "a", 0).await, StatusCode::OK);
    let meanwhile = async {
        let one_waits = "{kind=\"requests that wait for a key or a drone\"} 1";
        while !server.text("/metrics", &[]).await.contains(one_waits) {}
        [acquire(&server, &a, "a", 0).await, acquire(&server, &b, "b", 0).await]
    };
    tokio::select! {
        status = acquire(&server, &a, "a", 60_000) => panic!("the wait ended with {status}"),
        statuses = meanwhile => assert_eq!(statuses, [StatusCode::SERVICE_UNAVAILABLE, StatusCode::OK]),
    }
    server.stop().await;
}

#[tokio::test]
async fn a_tenant_runs_no_command_beside_the_secrets_of_a_granted_template() {
    let site = TemplateController::start().await;
    let [a, _] = tenants(&site.server).await;
    let plain = json!({"command": ["true"]});
    for (name, executable, key_env, statuses) in [
        ("env", template()["executable"].take(), json!([]), [200, 403]),
        ("key-env", plain.clone(), json!(["PLAN"]), [200, 403]),
        ("mount", json!({"command": ["true"], "env": {"A": "1"}, "mount": true}), json!([]), [403, 404]),
        // The command is allowed, and waits for a backend that never becomes ready.
        ("plain", plain, json!([]), [200, 409]),
    ] {
        let config =
            json!({"cluster": CLUSTER, "executable": executable, "key_env": key_env, "namespaces": ["a"]});
        site.ok(ADMIN, &format!("PUT /ctrl/templates/{name}"), config).await;
        let connect = json!({"key": {"name": name, "namespace": "a"}, "template": name});
        let exec = json!({"name": name, "namespace": "a", "command": ["env"]});
        let connected = site.ask(&a, "POST /ctrl/connect", connect).await;
        let executed = site.ask(&a, "POST /ctrl/key/exec", exec).await;
        assert_eq!([connected.0, executed.0], statuses, "{name}: {connected:?} {executed:?}");
    }
    site.server.stop().await;
}
