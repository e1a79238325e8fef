//! The operations of the OpenAPI document, for tests that cover every route.

use super::CLUSTER;
use serde_json::{Value, json};

pub struct Operation {
    pub method: String,
    /// With a value for each of its parameters.
    pub path: String,
    /// The names of its query parameters.
    pub parameters: Vec<String>,
    pub takes_bytes: bool,
    /// The fields of its body, at any depth.
    pub fields: Vec<Field>,
}

/// A place in a body, and whether it holds an object with fixed fields.
pub struct Field {
    /// Names of fields. An empty one stands for the item of an array.
    pub path: Vec<String>,
    pub has_fields: bool,
}

impl Field {
    /// A body that has the JSON text `value` at this place, and nothing else.
    pub fn body_with(&self, value: &str) -> String {
        self.path.iter().rfold(value.to_owned(), |inner, name| match name.as_str() {
            "" => format!("[{inner}]"),
            _ => format!("{{{}:{inner}}}", json!(name)),
        })
    }
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn add_fields(document: &Value, schema: &Value, path: &[String], all: &mut Vec<Field>) {
    if let Some(target) = schema["$ref"].as_str() {
        return add_fields(document, document.pointer(&target[1..]).unwrap(), path, all);
    }
    for part in ["oneOf", "allOf"].into_iter().filter_map(|word| schema[word].as_array()).flatten() {
        add_fields(document, part, path, all);
    }
    if schema.get("type").is_some() {
        all.push(Field { path: path.to_vec(), has_fields: schema["properties"].is_object() });
    }
    let item = schema.get("items").map(|item| (String::new(), item));
    for (name, inner) in entries(&schema["properties"]).map(|(name, inner)| (name.clone(), inner)).chain(item)
    {
        add_fields(document, inner, &[path, &[name]].concat(), all);
    }
}

pub fn operations(document: &Value) -> Vec<Operation> {
    let mut all = Vec::new();
    for (path, methods) in entries(&document["paths"]) {
        for (method, operation) in entries(methods) {
            let content = &operation["requestBody"]["content"];
            let mut fields = Vec::new();
            add_fields(document, &content["application/json"]["schema"], &[], &mut fields);
            if fields.is_empty() {
                fields.push(Field { path: Vec::new(), has_fields: true });
            }
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let parameters = parameters.filter(|it| it["in"] == "query");
            all.push(Operation {
                method: method.to_uppercase(),
                path: filled(path, "ba-none"),
                parameters: parameters.map(|it| it["name"].as_str().unwrap().to_owned()).collect(),
                takes_bytes: content.get("application/octet-stream").is_some(),
                fields,
            });
        }
    }
    all
}

/// Keeps those fields of `body` that the operation at this path of the document has.
pub fn own_fields(operations: &[Operation], method: &str, path: &str, body: &Value) -> Value {
    let path = filled(path, "ba-none");
    let operation = operations.iter().find(|it| it.method == method && it.path == path).unwrap();
    let is_own = |name: &String| operation.fields.iter().any(|field| field.path == [name.clone()]);
    entries(body)
        .filter(|(name, _)| is_own(name))
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// A path of the document with a value for each parameter.
pub fn filled(path: &str, backend: &str) -> String {
    let path =
        path.replace("{cluster}", CLUSTER).replace("{drone}", "dr-none").replace("{host}", "none.test");
    path.replace("{name}", "other").replace("{id}", "99").replace("{backend}", backend)
}
