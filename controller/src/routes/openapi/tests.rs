//! The document against the router and against `docs/`.

use super::reference::{entries, items, operations, reference};
use holdfast_api::drone::{MessageFromDrone, MessageToDrone};
use holdfast_api::proxy::{MessageFromDns, MessageFromProxy, MessageToDns, MessageToProxy};
use serde::de::DeserializeOwned;
use serde_json::Value;
use std::collections::BTreeSet;

fn document() -> Value {
    serde_json::to_value(super::document()).unwrap()
}

fn parameters<'a>(operation: &'a Value, place: &str) -> BTreeSet<&'a str> {
    let there = items(&operation["parameters"]).filter(|parameter| parameter["in"] == place);
    there.filter_map(|parameter| parameter["name"].as_str()).collect()
}

#[test]
fn every_operation_has_its_own_id_its_path_parameters_and_a_success() {
    let document = document();
    let mut ids = BTreeSet::new();
    for (method, path, operation) in operations(&document) {
        let in_path = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
        assert_eq!(parameters(operation, "path"), in_path.collect(), "{method} {path}");
        assert!(ids.insert(operation["operationId"].as_str()), "{method} {path} has the id of another");
        assert!(
            entries(&operation["responses"]).any(|(status, _)| status.as_str() < "300"),
            "{method} {path}"
        );
    }
}

/// Checks a part of the document, and all that it holds.
fn assert_complete(document: &Value, part: &Value, place: &str) {
    if let Some(target) = part["$ref"].as_str() {
        assert!(document.pointer(&target[1..]).is_some(), "{place} refers to {target}, which is missing");
    }
    let is_object = items(&part["type"]).chain([&part["type"]]).any(|kind| kind == "object");
    // The caller's own data alone has no form.
    if is_object && place != "/components/schemas/UserData" {
        assert!(
            part["properties"].is_object() || part["additionalProperties"].is_object(),
            "{place} is a bare object"
        );
    }
    let inner = ["schema", "items", "additionalProperties"].map(|name| &part[name]);
    for schema in
        entries(&part["properties"]).map(|(_, schema)| schema).chain(inner).filter(|it| it.is_object())
    {
        let has_type = ["type", "$ref", "oneOf", "allOf"].iter().any(|word| schema.get(word).is_some());
        assert!(has_type, "{place} has a schema that allows anything: {schema}");
    }
    // A `not` only excludes values of a form that is described beside it.
    for (name, inner) in entries(part).filter(|(name, _)| *name != "not") {
        assert_complete(document, inner, &format!("{place}/{name}"));
    }
    items(part).for_each(|inner| assert_complete(document, inner, place));
}

#[test]
fn every_schema_has_a_form_and_every_reference_a_target() {
    let document = document();
    assert_eq!(document["openapi"], "3.1.0");
    assert_complete(&document, &document, "");
}

#[test]
fn every_code_of_an_error_is_described_under_its_status() {
    let document = document();
    let own = operations(&document).flat_map(|(.., operation)| entries(&operation["responses"]));
    let own =
        own.filter_map(|(status, answer)| Some((status.parse().ok()?, answer["description"].as_str()?)));
    let all: Vec<(u16, &str)> =
        own.chain(super::COMMON_REFUSALS.map(|(status, _, about)| (status, about))).collect();
    for code in document["components"]["schemas"]["ApiErrorKind"]["enum"].as_array().unwrap() {
        let kind: holdfast_api::ApiErrorKind = serde_json::from_value(code.clone()).unwrap();
        let quoted = format!("`{kind:?}`");
        assert!(
            all.iter().any(|(status, about)| *status == kind.http_status() && about.contains(&quoted)),
            "{code}"
        );
    }
}

#[test]
fn the_http_reference_is_made_from_the_document() {
    let (path, made) =
        (concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/http.md"), reference(&document()));
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, &made).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == made,
        "docs/reference/http.md is out of date: run `make reference`"
    );
}

/// Checks that a table in `docs/reference/sockets.md` has a valid example of each variant of a message.
fn assert_described<Message: DeserializeOwned + std::fmt::Debug>(heading: &str) {
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/sockets.md"))
        .unwrap();
    let section = page.split("\n### ").find(|section| section.starts_with(heading)).unwrap();
    let mut described = BTreeSet::new();
    for example in section.lines().filter_map(|row| row.strip_prefix("| `")?.split('`').next()) {
        serde_json::from_str::<Message>(example).unwrap_or_else(|error| panic!("{example}: {error}"));
        described.extend(example.split('"').nth(1));
    }
    // The error names all variants in backquotes, after the unknown one.
    let error = serde_json::from_str::<Message>(r#"{"?":0}"#).unwrap_err().to_string();
    assert_eq!(described, error.split('`').skip(3).step_by(2).collect(), "{heading}");
}

#[test]
fn sockets_md_has_a_valid_example_of_every_message() {
    assert_described::<MessageFromDrone>("From the drone");
    assert_described::<MessageToDrone>("To the drone");
    assert_described::<MessageFromProxy>("From the proxy");
    assert_described::<MessageToProxy>("To the proxy");
    assert_described::<MessageFromDns>("From the DNS server");
    assert_described::<MessageToDns>("To the DNS server");
}

#[test]
fn a_route_of_files_requires_the_fields_that_its_handler_does() {
    let document = document();
    for (path, field) in [("/ctrl/key/files/import", "store"), ("/ctrl/key/files/forget", "checkpoint")] {
        let body = &document["paths"][path]["post"]["requestBody"]["content"]["application/json"]["schema"];
        let schema = document.pointer(&body["$ref"].as_str().unwrap()[1..]).unwrap();
        assert_eq!(schema["required"], serde_json::json!(["name", field]), "{path}");
        assert_eq!(schema["properties"][field]["type"], "string", "{path}");
    }
}
