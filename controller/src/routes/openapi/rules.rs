//! Adds the validation rules that derived schemas lack: those across fields, and those of a single route.
//! They are written as JSON, because `utoipa` has no `not`, and no `oneOf` beside an object's fields.

use crate::http::operation::JSON;
use holdfast_api::files::STORE_URL_BYTES_MAX;
use holdfast_api::files_copies::MOVED_KEYS_MAX;
use holdfast_api::limits::NAME_BYTES_MAX;
use holdfast_api::schemas::NO_CONTROL_CHARACTERS;
use serde_json::{Value, json};
use utoipa::openapi::request_body::RequestBodyBuilder;
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{Components, Content, Object, Paths, Ref, RefOr, Required, Schema};

/// Pattern of a save id. Any number of 19 digits fits into 64 bits.
const SAVE_ID: &str = "^[0-9]{1,19}-[0-9]{1,19}-[0-9]{1,19}$";
/// The non-control characters that `str::trim` removes. `\s` differs between regex engines.
const WHITESPACE: &str = "[ \u{a0}\u{1680}\u{2000}-\u{200a}\u{2028}\u{2029}\u{202f}\u{205f}\u{3000}]";

/// Returns a schema that serialises as exactly the JSON `schema`, by storing it as extensions.
fn literal(schema: &Value) -> RefOr<Schema> {
    let mut object = Object::with_type(SchemaType::AnyValue);
    let keywords = schema.as_object().cloned().unwrap_or_default();
    object.extensions = Some(keywords.into_iter().collect());
    object.into()
}

/// Adds the keywords of `rules` to `object`, and merges its `properties` into the existing fields.
fn add_rules(object: &mut Object, rules: &Value) {
    for (keyword, value) in rules.as_object().into_iter().flatten() {
        if keyword != "properties" {
            object.extensions.get_or_insert_default().insert(keyword.clone(), value.clone());
        }
    }
    for (name, added) in rules["properties"].as_object().into_iter().flatten() {
        let mut field = json!(object.properties.get(name));
        merge(&mut field, added);
        object.properties.insert(name.clone(), literal(&field));
    }
}

/// Returns a copy of schema `name`. A missing one gives an empty object, so that the OpenAPI tests fail.
fn object_named(components: &Components, name: &str) -> Object {
    match components.schemas.get(name) {
        Some(RefOr::T(Schema::Object(object))) => object.clone(),
        _ => Object::new(),
    }
}

/// Adds keywords to a schema, at any depth. Objects are merged, and other values are replaced.
fn merge(schema: &mut Value, added: &Value) {
    match added.as_object() {
        Some(keywords) => {
            for (name, inner) in keywords {
                merge(&mut schema[name.as_str()], inner);
            }
        }
        None => *schema = added.clone(),
    }
}

fn given(field: &str, kind: &str) -> Value {
    json!({"required": [field], "properties": {field: {"type": kind}}})
}

fn other_than(field: &str, values: &Value) -> Value {
    json!({"required": [field], "properties": {field: {"not": {"enum": values}}}})
}

fn both_given(first: &str, second: &str) -> Value {
    json!({"allOf": [given(first, "string"), given(second, "string")]})
}

fn store() -> Value {
    json!({"pattern": NO_CONTROL_CHARACTERS, "maxLength": STORE_URL_BYTES_MAX})
}

fn checkpoint() -> Value {
    json!({
        "pattern": "^[A-Za-z0-9][A-Za-z0-9._-]*$",
        "maxLength": 64,
        "not": {"type": "string", "pattern": SAVE_ID}
    })
}

pub fn add_to_types(components: &mut Components) {
    let save_id = json!({"pattern": SAVE_ID});
    let pattern = json!({"pattern": NO_CONTROL_CHARACTERS, "minLength": 1, "maxLength": 256});
    let target = json!({"pattern": NO_CONTROL_CHARACTERS, "minLength": 1, "maxLength": STORE_URL_BYTES_MAX});
    let unset = json!([null, false]);
    let mut mounts = given("executable", "object");
    merge(&mut mounts["properties"]["executable"], &other_than("mount", &unset));
    let files_or_mount = json!({"not": {"allOf": [other_than("files", &unset), mounts]}});
    let limits_of_containers = ["cpu_period", "cpu_period_percent", "cpu_time_limit", "disk_limit_bytes"]
        .map(|limit| other_than(limit, &json!([null])));
    let padded = format!("^{WHITESPACE}|{WHITESPACE}$");
    let trimmed_user = json!({"properties": {"user": {"not": {"type": "string", "pattern": padded}}}});
    let by_type = json!({
        "SpawnConfig": {
            "not": {"anyOf": [files_or_mount["not"], other_than("egress", &json!([null]))]},
            "properties": {"allow": {"items": {"not": {"const": "alarm"}}}}
        },
        "TemplateConfig": files_or_mount,
        "DockerExecutable": {"not": {"required": ["command"]}},
        "ProcessLimits": {"not": {"anyOf": limits_of_containers}},
        "ConnectRequest": trimmed_user,
        "KeyUrlRequest": trimmed_user,
        "RevokeKeyTokens": trimmed_user,
        "RevokeRequest": trimmed_user,
        "WakeKey": {"oneOf": [given("in_seconds", "number"), given("at", "string")]},
        "Save": {"properties": {"id": save_id}},
        "FilesRequest": {"properties": {"save": save_id}},
        "FilesCommit": {
            "properties": {
                "store": store(),
                "parent": save_id,
                "save": {"$ref": "#/components/schemas/ImportedSave"}
            }
        },
        "CodeCommit": {"properties": {"save": {"$ref": "#/components/schemas/SaveOfCode"}}},
        "CopyFiles": {
            "properties": {"save": save_id, "checkpoint": checkpoint()},
            "not": both_given("save", "checkpoint")
        },
        "TakeOver": {"properties": {"store": store()}},
        "BackupReport": {"properties": {"target": target}},
        "MoveFiles": {"properties": {"from": store(), "to": target, "keys": {"maxItems": MOVED_KEYS_MAX}}},
        "FilesConfig": {
            "properties": {"exclude": {"items": pattern, "maxItems": 128}},
            "additionalProperties": false
        }
    });
    for (name, rules) in by_type.as_object().into_iter().flatten() {
        let mut object = object_named(components, name);
        add_rules(&mut object, rules);
        components.schemas.insert(name.clone(), object.into());
    }

    for (name, description, kinds) in [
        ("ImportedSave", "A save from an archive, or from a backup.", json!(["import", "restore"])),
        ("SaveOfCode", "A save that an upload of code has written.", json!(["import"])),
    ] {
        let mut save = object_named(components, "Save");
        save.description = Some(description.to_owned());
        let kind = json!({"type": "string", "enum": kinds, "description": "Why it was made."});
        save.properties.insert("kind".to_owned(), literal(&kind));
        components.schemas.insert(name.to_owned(), save.into());
    }
}

/// Adds a body schema for each of the five routes that use different fields of `FilesRequest`.
pub fn add_files_bodies(paths: &mut Paths, components: &mut Components) {
    let shared = object_named(components, "FilesRequest");
    let mut add = |action: &str, name: &str, fields: &[&str], rules: Value| {
        let path = format!("/ctrl/key/files/{action}");
        let mut body = shared.clone();
        body.description = Some(format!("POST `{path}`."));
        body.properties
            .retain(|field, _| field == "name" || field == "namespace" || fields.contains(&field.as_str()));
        body.required.clear();
        add_rules(&mut body, &rules);
        components.schemas.insert(name.to_owned(), body.into());
        if let Some(operation) = paths.paths.get_mut(&path).and_then(|item| item.post.as_mut()) {
            let content = Content::new(Some(Ref::from_schema_name(name)));
            let request = RequestBodyBuilder::new().content(JSON, content).required(Some(Required::True));
            operation.request_body = Some(request.build().into());
        }
    };

    let restore = json!({
        "required": ["name"],
        "properties": {"store": store(), "checkpoint": checkpoint(), "at": {"format": "date-time"}},
        "not": {
            "anyOf": [both_given("save", "checkpoint"), both_given("save", "at"), both_given("checkpoint", "at")]
        }
    });
    add("restore", "RestoreFiles", &["save", "store", "checkpoint", "at", "restart"], restore);

    let mut refused = ["save", "checkpoint", "at"].map(|field| other_than(field, &json!([null]))).to_vec();
    refused.push(other_than("restart", &json!([false])));
    let delete = json!({"required": ["name"], "properties": {"store": store()}, "not": {"anyOf": refused}});
    add("delete", "DeleteFiles", &["store"], delete);

    let mut import = json!({"required": ["name", "store"], "properties": {"store": store()}});
    import["properties"]["store"]["type"] = json!("string");
    add("import", "ImportFiles", &["store", "restart"], import);

    let mut save = json!({"required": ["name"], "properties": {"checkpoint": checkpoint()}});
    save["properties"]["give_to"] = json!({"pattern": "^[a-z0-9-]*$", "maxLength": NAME_BYTES_MAX});
    save["not"] = both_given("checkpoint", "give_to");
    add("save", "SaveFiles", &["checkpoint", "give_to"], save);

    // The `forget` route also accepts a save id, for a retained save that has no checkpoint name.
    let mut name_or_id = checkpoint();
    name_or_id["type"] = json!("string");
    name_or_id.as_object_mut().and_then(|rules| rules.remove("not"));
    let forget = json!({"required": ["name", "checkpoint"], "properties": {"checkpoint": name_or_id}});
    add("forget", "ForgetSave", &["checkpoint"], forget);
}
