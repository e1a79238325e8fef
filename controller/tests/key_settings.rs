//! What each kind of token may do with keys' variables, host names and commands. `access_tokens.rs` checks
//! the roles.

use crate::access_tokens::create;
use crate::common::{ADMIN, Server, TOKENS, wait_until};
use crate::templates::{TemplateController, template};
use serde_json::{Value, json};

const SET_ENV: &str = "POST /ctrl/key/env";
const ADD_HOST: &str = "POST /ctrl/hosts";

/// The template `app` lists `PLAN` and allows host names, and `other` does neither.
async fn start() -> TemplateController {
    let site = TemplateController::start().await;
    let mut app = template();
    app["key_env"] = json!(["PLAN"]);
    app["hosts"] = json!(true);
    site.ok(ADMIN, "PUT /ctrl/templates/app", app).await;
    site
}

/// Tokens with the role `connect`: without a restriction, for another namespace, and for the template `app`.
async fn connect_tokens(site: &TemplateController) -> [String; 3] {
    [
        create(&site.server, json!({"name": "any", "role": "connect"})).await,
        create(&site.server, json!({"name": "foreign", "role": "connect", "namespace": "foreign"})).await,
        create(&site.server, json!({"name": "web", "role": "connect", "templates": ["app"]})).await,
    ]
}

#[tokio::test]
async fn only_administrators_read_variables_and_a_restricted_token_sets_only_those_of_its_templates() {
    let site = start().await;
    let [any, foreign, web] = connect_tokens(&site).await;
    let reader = create(&site.server, json!({"name": "reader", "role": "read"})).await;
    site.ok(ADMIN, "POST /ctrl/connect", json!({"key": {"name": "others"}, "template": "other"})).await;
    for (token, name, env, status) in [
        (web.as_str(), "k", json!({"PLAN": "pro"}), 200),
        (&web, "k", json!({"LD_PRELOAD": "x"}), 403),
        (&web, "others", json!({"PLAN": "pro"}), 409),
        (&foreign, "k", json!({"PLAN": "free"}), 403),
        (&any, "k", json!({"UNLISTED": "x"}), 200),
        (ADMIN, "k", json!({"A B": "x"}), 400),
        (ADMIN, "k", json!({"PLAN": "a\0b"}), 400),
        (ADMIN, "k", json!({"PLAN": "v".repeat(16_384)}), 400),
    ] {
        let (got, response) = site.ask(token, SET_ENV, json!({"name": name, "env": env})).await;
        assert_eq!(got, status, "{name}: {response}");
    }
    let show = "GET /ctrl/key/env?name=k";
    assert_eq!(site.ok(ADMIN, show, Value::Null).await["env"], json!({"PLAN": "pro", "UNLISTED": "x"}));
    for token in [&any, &web, &reader] {
        assert_eq!(site.ok(token, show, Value::Null).await["env"], json!({"PLAN": null, "UNLISTED": null}));
    }
    assert_eq!(site.ask(&web, "GET /ctrl/key/env?name=others", Value::Null).await.0, 409);
    let all = "GET /ctrl/keys/all";
    assert_eq!(site.ok(&reader, all, Value::Null).await["keys"][0]["env"], json!(["PLAN", "UNLISTED"]));
    assert_eq!(site.ok(&foreign, all, Value::Null).await["keys"], json!([]));
    site.server.stop().await;
}

#[tokio::test]
async fn a_connect_token_changes_and_sees_only_host_names_that_its_templates_allow() {
    let site = start().await;
    let [any, foreign, web] = connect_tokens(&site).await;
    for (token, host, name, template, status) in [
        (ADMIN, "admins.customer.test", "admins", "other", 200),
        (web.as_str(), "Web.Customer.Test.", "k", "app", 200),
        (&any, "second.customer.test", "k", "other", 403),
        (&any, "admins.customer.test", "admins", "app", 403),
        (&any, "web.customer.test", "rival", "app", 409),
        (&web, "second.customer.test", "admins", "app", 409),
        (&foreign, "second.customer.test", "k", "app", 403),
        (ADMIN, "second.customer.test", "k", "typo", 404),
        (ADMIN, "second.customer.test:443", "k", "app", 400),
    ] {
        let body = json!({"host": host, "name": name, "template": template});
        let (got, response) = site.ask(token, ADD_HOST, body).await;
        assert_eq!(got, status, "{host} for {name}: {response}");
    }
    let listed = async |token: &str| -> Vec<Value> {
        let page = site.ok(token, "GET /ctrl/hosts", Value::Null).await;
        page["hosts"].as_array().unwrap().iter().map(|row| row["host"].clone()).collect()
    };
    assert_eq!(listed(&any).await, ["admins.customer.test", "web.customer.test"]);
    assert_eq!(listed(&web).await, ["web.customer.test"]);
    assert!(listed(&foreign).await.is_empty());
    let too_long = format!("GET /ctrl/hosts?namespace={}", "n".repeat(1000));
    assert_eq!(site.ask(&any, &too_long, Value::Null).await.0, 400);

    assert_eq!(site.ask(&any, "DELETE /ctrl/hosts/admins.customer.test", Value::Null).await.0, 403);
    for (token, label, updated) in [(&web, "admins", false), (&foreign, "web", false), (&web, "web", true)] {
        let line = format!("DELETE /ctrl/hosts/{label}.customer.test");
        assert_eq!(site.ok(token, &line, Value::Null).await["updated"], updated, "{line}");
    }
    assert_eq!(listed(ADMIN).await, ["admins.customer.test"]);
    site.server.stop().await;
}

#[tokio::test]
async fn a_first_label_of_26_letters_is_refused_only_where_a_key_url_could_have_it() {
    let mut site = start().await;
    let label = holdfast_api::key_url::label(&holdfast_api::KeyConfig {
        name: "victim".into(),
        namespace: String::new(),
        tag: String::new(),
    });
    for (host, status, hint) in [
        (format!("{label}.customer.test"), 200, ""),
        (format!("{label}.keys.example"), 400, "hyphen"),
        ("internationalbookshopgroup.keys.example".to_owned(), 200, ""),
        ("bücher.example".to_owned(), 400, "xn--bcher-kva.example"),
    ] {
        let (got, response) =
            site.ask(ADMIN, ADD_HOST, json!({"host": host, "name": "k", "template": "app"})).await;
        assert!(got == status && response.to_string().contains(hint), "{host}: {response}");
    }
    let question = format!("start/{label}.customer.test/");
    assert_eq!(site.reason(&question).await, "needs_token");
    let mut later = template();
    later["key_domain"] = json!("customer.test");
    site.ok(ADMIN, "PUT /ctrl/templates/later", later).await;
    assert_eq!(site.reason(&question).await, "unknown");
    site.server.stop().await;
}

#[tokio::test]
async fn programs_are_audited_and_their_arguments_and_variables_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("audit");
    let server = Server::start_with(TOKENS, |settings| settings.audit_log = Some(file.clone())).await;
    let token = create(&server, json!({"name": "support", "role": "connect"})).await;
    for (path, body, status) in [
        ("/ctrl/key/env", json!({"name": "k", "env": {"PASSWORD": "hunter2"}}), 200),
        ("/ctrl/key/env", json!({"name": "k", "env": {"PASSWORD=hunter2": ""}}), 400),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["true"], "env": {"A": "hunter2"}}), 404),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["true"], "env": {"A=hunter2": ""}}), 400),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["migrate-everything", "-phunter2"]}), 404),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["mysql -phunter2"]}), 404),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["PASSWORD=hunter2", "mysql"]}), 404),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["mysql"], "args": ["-phunter2"]}), 400),
        ("/ctrl/key/exec", json!({"name": "k", "command": "mysql -phunter2"}), 400),
        ("/ctrl/key/exec", json!({"name": "k", "command": ["true"], "timeout_ms": 0}), 400),
    ] {
        let (got, response) = server.ask(&token, "POST", path, Some(&body)).await;
        assert_eq!(got.as_u16(), status, "{response}");
    }
    let misnamed = server.ask(crate::common::ADMIN, "DELETE", "/ctrl/tokens?name=hunter2", None).await;
    assert_eq!(misnamed.0.as_u16(), 404);
    let audit = || std::fs::read_to_string(&file).unwrap_or_default();
    let is_command = |line: &str| {
        ["support", "POST /ctrl/key/exec", "migrate-everything"].iter().all(|it| line.contains(it))
    };
    wait_until("the audit lines", || {
        audit().lines().any(is_command)
            && audit().contains("DELETE /ctrl/tokens")
            && audit().matches("POST /ctrl/key/env").count() == 2
    })
    .await;
    assert!(!audit().contains("hunter2"), "{}", audit());
    server.stop().await;
}
