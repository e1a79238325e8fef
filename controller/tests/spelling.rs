//! A request that changes something is refused if one of its names is misspelt, and not for a name that is
//! merely unknown.

use crate::access_tokens::filled;
use crate::common::Server;
use reqwest::StatusCode;
use serde_json::{Value, json};

/// They neither delete nor replace anything, and so look for no misspelt name.
const DESTROY_NOTHING: [&str; 6] = [
    "/ctrl/connect",
    "/ctrl/files/object",
    "/ctrl/key/acquire",
    "/ctrl/key/renew",
    "/ctrl/key/renew-round",
    "/ctrl/templates/{name}/code/object",
];

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

/// The path of each field that a schema allows, at any depth. Templates have tests of their own.
fn fields(document: &Value, schema: &Value) -> Vec<Vec<String>> {
    // Only responses have the certificate of a host.
    let is_checked =
        |target: &&str| !target.ends_with("/TemplateConfig") && !target.ends_with("/CertificateInfo");
    if let Some(target) = schema["$ref"].as_str().filter(is_checked) {
        return fields(document, document.pointer(&target[1..]).unwrap());
    }
    let parts = ["oneOf", "anyOf", "allOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten();
    let mut all: Vec<_> = parts.flat_map(|part| fields(document, part)).collect();
    for (name, inner) in entries(&schema["properties"]) {
        all.push(vec![name.clone()]);
        all.extend(fields(document, inner).into_iter().map(|below| [vec![name.clone()], below].concat()));
    }
    all
}

fn misspellings(name: &str) -> Vec<String> {
    let (first, rest) = name.split_at(1);
    let mut all = vec![name.to_uppercase(), format!("{first}-{rest}")];
    all.extend((name.len() > 3).then(|| format!("{first}{name}")));
    all
}

async fn assert_refused(server: &Server, line: &str, body: &Value, wrong: &str, meant: &str) {
    let (method, path) = line.split_once(' ').unwrap();
    let (status, refusal) = server.request(method, path, &[], Some(body)).await;
    let (named, hint) = refusal["message"].as_str().and_then(|it| it.split_once("; did you mean ")).unzip();
    let names = |text: Option<&str>, name| text.is_some_and(|text| text.contains(&format!("`{name}`")));
    assert!(
        status == StatusCode::BAD_REQUEST && names(named, wrong) && names(hint, meant),
        "{line} {body}: {status} {refusal}"
    );
}

#[tokio::test]
async fn every_operation_that_changes_something_refuses_each_of_its_names_if_misspelt_or_misplaced() {
    let server = Server::start().await;
    let (_, document) = server.get("/ctrl/openapi.json").await;
    let mut checked = Vec::new();
    for (path, methods) in entries(&document["paths"]).filter(|it| !DESTROY_NOTHING.contains(&it.0.as_str()))
    {
        for (method, operation) in entries(methods).filter(|(method, _)| *method != "get") {
            let line = format!("{} {}", method.to_uppercase(), filled(path, "ba-none"));
            for field in fields(&document, &operation["requestBody"]["content"]["application/json"]["schema"])
            {
                let (name, above) = field.split_last().unwrap();
                for wrong in misspellings(name) {
                    let body = above.iter().rfold(json!({&wrong: "x"}), |inner, name| json!({name: inner}));
                    assert_refused(&server, &line, &body, &wrong, &field.join(".")).await;
                }
                if above.is_empty() {
                    assert_refused(&server, &format!("{line}?{name}=x"), &json!({}), name, name).await;
                }
                checked.push(format!("{path} {}", field.join(".")));
            }
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            for name in parameters.filter(|it| it["in"] == "query").map(|it| it["name"].as_str().unwrap()) {
                for wrong in misspellings(name) {
                    assert_refused(&server, &format!("{line}?{wrong}=x"), &json!({}), &wrong, name).await;
                }
                assert_refused(&server, &line, &json!({name: "x"}), name, name).await;
                checked.push(format!("{path} ?{name}"));
            }
        }
    }
    for example in [
        "/ctrl/key/files/delete namespace",
        "/ctrl/templates/{name}/trial key.namespace",
        "/ctrl/key ?namespace",
        "/ctrl/machines/{name} ?stolen",
        "/machine/drain deadline_ms",
    ] {
        assert!(checked.iter().any(|it| it == example), "{example} is not in {checked:?}");
    }
}

#[tokio::test]
async fn the_names_that_people_guess_are_refused() {
    let server = Server::start().await;
    let restore = "POST /ctrl/key/files/restore";
    let drain = format!("POST {}", filled("/ctrl/c/{cluster}/d/{drone}/drain", ""));
    for (line, wrong, meant) in [
        (restore, "name_space", "namespace"),
        (restore, "nameSpace", "namespace"),
        (restore, "namespace ", "namespace"),
        (restore, "nmaespce", "namespace"),
        (restore, "ns", "namespace"),
        (restore, "nspace", "namespace"),
        (restore, "key_namespace", "namespace"),
        (restore, "saveId", "save"),
        (restore, "id", "save"),
        (restore, "files_store", "store"),
        (&drain, "deadline", "deadline_ms"),
        (&drain, "deadline_seconds", "deadline_ms"),
    ] {
        assert_refused(&server, line, &json!({"name": "k", wrong: "x"}), wrong, meant).await;
    }
    for default in ["", "other"] {
        let body = json!({"name": "k", "namespace": default, "name_space": "x"});
        assert_refused(&server, restore, &body, "name_space", "namespace").await;
    }
}

#[tokio::test]
async fn other_fields_are_ignored_and_so_is_a_near_one_that_changes_nothing() {
    let server = Server::start().await;
    for (field, value) in [
        ("reason", json!("a field of the client's own")),
        ("game", json!("chess")),
        ("client_name", json!("cron")),
        ("fencing_token", json!(0)),
        ("details", json!({"name_space": "x"})),
        ("nameSpace", json!("a")),
        ("name_space", Value::Null),
    ] {
        let acquire = json!({"name": "k", "namespace": "a", "holder": "h", "holders": 1});
        let (_, lock) = server.post("/ctrl/key/acquire", &acquire).await;
        let release = json!({"name": "k", "namespace": "a", "token": lock["token"], field: value});
        let (status, released) = server.post("/ctrl/key/release", &release).await;
        assert_eq!((status, &released["updated"]), (StatusCode::OK, &json!(true)), "{field}: {released}");
    }
    let key = json!({"name": "k", "namespace": "a"});
    let (status, said) = server.request("DELETE", "/ctrl/key?name=k&namespace=a", &[], Some(&key)).await;
    assert_eq!(status, StatusCode::NOT_FOUND, "{said}");
}
