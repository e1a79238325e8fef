//! No flag, route, parameter, field or value of the last release disappears. `surface.json` lists them, and
//! `python.txt` and `js.txt` list the exports of its clients.
//!
//! `surface.json` has neither hidden flags nor the names of schemas, so those are free to change.

use super::{LAST_RELEASE, fixture};
use crate::cli::said;
use holdfast_tests::harness::{Cluster, binary, command};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

/// Adds the names of all fields and values of enums in a part of the OpenAPI document.
fn add_fields(part: &Value, found: &mut BTreeSet<String>) {
    let fields = part["properties"].as_object().into_iter().flat_map(|all| all.keys());
    found.extend(fields.map(|name| format!("field {name}")));
    let values = part["enum"].as_array().into_iter().flatten().filter_map(Value::as_str);
    found.extend(values.map(|value| format!("value {value}")));
    let members = part.as_object().into_iter().flat_map(|all| all.values());
    members.chain(part.as_array().into_iter().flatten()).for_each(|inner| add_fields(inner, found));
}

fn api(document: &Value) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for (method, operation) in methods.as_object().unwrap() {
            found.insert(format!("{method} {path}"));
            for parameter in operation["parameters"].as_array().into_iter().flatten() {
                let shared = parameter["$ref"].as_str().and_then(|to| document.pointer(&to[1..]));
                found.insert(format!(
                    "{method} {path} {}",
                    shared.unwrap_or(parameter)["name"].as_str().unwrap()
                ));
            }
        }
    }
    add_fields(document, &mut found);
    found
}

/// What a command prints with `--help` after these words.
fn help(words: &str) -> String {
    let mut words = words.split(' ');
    let output = command(&binary(words.next().unwrap()), None).args(words).arg("--help").output().unwrap();
    said(&output)
}

#[tokio::test]
async fn nothing_of_the_last_release_has_disappeared() {
    let cluster = Cluster::builder().controllers(1).drones(0).start().await;
    let api = api(&cluster.http.get(&format!("{}/ctrl/openapi.json", cluster.url(0))).await.ok());
    let mut helps = BTreeMap::new();
    let mut exists = |item: &str| {
        let Some((words, flag)) = item.split_once(" --") else { return api.contains(item) };
        let shown: &String = helps.entry(words.to_owned()).or_insert_with(|| help(words));
        let is_shown = shown.lines().any(|line| {
            line.split([' ', ',', '[', '='])
                .filter(|word| !word.is_empty())
                .take(2)
                .any(|word| word == format!("--{flag}"))
        });
        let global = shown.lines().find_map(|line| line.strip_prefix("Global options: ")).unwrap_or_default();
        let is_global = global.split([' ', ',', ';']).any(|word| word == format!("--{flag}"));
        let last = words.rsplit(' ').next().unwrap();
        let is_command = shown.lines().any(|line| line.starts_with("Usage: ") && line.contains(last));
        is_command && (is_shown || is_global)
    };
    for absent in ["holdfast keys list --none", "holdfast none --help", "get /ctrl/none", "field none"] {
        assert!(!exists(absent), "{absent}");
    }
    let surface = std::fs::read(fixture(LAST_RELEASE, "surface.json")).unwrap();
    let mut missing: Vec<String> = serde_json::from_slice(&surface).unwrap();
    assert!(missing.len() > 100);
    // The help hides this flag. The command line's own tests check that it is accepted.
    missing.retain(|item| item != "holdfast cluster status --check" && !exists(item));
    assert!(missing.is_empty(), "{LAST_RELEASE} had {missing:#?}");
}

#[test]
fn the_python_and_javascript_clients_export_all_that_they_did() {
    let root = env!("CARGO_MANIFEST_DIR");
    for (program, script, list) in
        [("python3", "exports.py", "python.txt"), ("node", "exports.mjs", "js.txt")]
    {
        let mut command = Command::new(program);
        command.arg(format!("{root}/tests/clients/{script}")).env("PYTHONDONTWRITEBYTECODE", "1");
        let output =
            command.env("PYTHONPATH", format!("{root}/../controller/client/python/src")).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        let exported = String::from_utf8(output.stdout).unwrap();
        let exported: BTreeSet<_> = exported.lines().collect();
        let released = std::fs::read_to_string(fixture(LAST_RELEASE, list)).unwrap();
        // Python passes the arguments of `__exit__` by position, so their names are private.
        let is_missing = |line: &&str| !exported.contains(line) && !line.contains(".__exit__(_");
        let missing: Vec<_> = released.lines().filter(is_missing).collect();
        assert!(missing.is_empty(), "{LAST_RELEASE} had {missing:#?}");
    }
}
