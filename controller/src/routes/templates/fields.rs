//! Finds the fields of a template that no drone reads, and hides secrets.
//!
//! Below the top level such fields are stored, since a newer drone may know them. Most often they are misspelt.

use crate::error::shortened;
use crate::http::args::is_set;
use crate::http::template_schema::TemplateConfig;
use holdfast_api::http::{DockerExecutable, LiveCheck, ProcessExecutable, ProcessLimits};
use holdfast_api::schemas::{ContainerLimits, RegistryCredentials};
use serde_json::Value;
use std::sync::LazyLock;
use utoipa::PartialSchema;
use utoipa::openapi::{RefOr, Schema};

/// Most fields that one response names.
const NAMED_MAX: usize = 16;

/// An object within a template: its JSON pointer, and the names of its fields.
type Place = (&'static str, Vec<String>);

fn place<T: PartialSchema>(pointer: &'static str) -> Place {
    match T::schema() {
        RefOr::T(Schema::Object(object)) => (pointer, object.properties.into_keys().collect()),
        _ => (pointer, Vec::new()),
    }
}

static OF_PROCESS: LazyLock<Vec<Place>> = LazyLock::new(|| {
    vec![
        place::<TemplateConfig>(""),
        place::<LiveCheck>("/live"),
        place::<ProcessExecutable>("/executable"),
        place::<ProcessLimits>("/executable/resource_limits"),
    ]
});

static OF_CONTAINER: LazyLock<Vec<Place>> = LazyLock::new(|| {
    vec![
        place::<TemplateConfig>(""),
        place::<LiveCheck>("/live"),
        place::<DockerExecutable>("/executable"),
        place::<ContainerLimits>("/executable/resource_limits"),
        place::<RegistryCredentials>("/executable/credentials"),
    ]
});

fn places(config: &Value) -> &'static [Place] {
    if config.pointer("/executable/command").is_some() { &OF_PROCESS } else { &OF_CONTAINER }
}

fn dotted(pointer: &str, name: &str) -> String {
    format!("{pointer}/{name}")[1..].replace('/', ".")
}

/// The valid field, at any depth, that was most likely meant by `name` in the object at `pointer`.
pub fn nearest(config: &Value, pointer: &str, name: &str) -> String {
    let name = shortened(name);
    let fields = places(config).iter().flat_map(|(at, fields)| fields.iter().map(move |field| (*at, field)));
    let scored = fields.map(|(at, field)| {
        let same_object = if at == pointer { 0.1 } else { 0.0 };
        let exact = if *field == name { 1.0 } else { 0.0 };
        (strsim::jaro_winkler(&name, field) + same_object + exact, dotted(at, field))
    });
    scored.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, path)| path).unwrap_or_default()
}

/// One message for each field that is ignored. None contains a value.
pub fn ignored(config: &Value) -> Vec<String> {
    let unknown = places(config).iter().flat_map(|(pointer, known)| {
        let fields = config.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
        let unknown = fields.filter(move |(name, value)| is_set(value) && !known.contains(name));
        unknown.map(move |(name, _)| (*pointer, name.as_str()))
    });
    let message = |(pointer, name): (&str, &str)| {
        let has = |places: &[Place]| {
            places.iter().any(|(at, known)| *at == pointer && known.iter().any(|field| field == name))
        };
        let problem = if has(&OF_CONTAINER) {
            "is ignored: it is for containers, and `command` runs as a process on the drone's machine"
                .to_owned()
        } else if has(&OF_PROCESS) {
            "is ignored: it is for processes, and `image` runs as a container".to_owned()
        } else {
            match nearest(config, pointer, name) {
                field if field == name => {
                    format!("is unknown; the nearest valid field is {field}, beside `executable`")
                }
                field => format!("is unknown; the nearest valid field is {field}"),
            }
        };
        format!("{:?} {problem}", dotted(pointer, &shortened(name)))
    };
    unknown.take(NAMED_MAX).map(message).collect()
}

/// Replaces secrets by `null`. The value of an unknown field may be one, such as that of `environment`.
pub fn hide_secrets(config: &mut Value) {
    for (pointer, known) in places(config) {
        let fields = config.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten();
        fields.filter(|(name, _)| !known.contains(name)).for_each(|(_, value)| *value = Value::Null);
    }
    for secret in ["/executable/env", "/executable/credentials"] {
        match config.pointer_mut(secret) {
            Some(Value::Object(fields)) => fields.values_mut().for_each(|value| *value = Value::Null),
            Some(other) => *other = Value::Null,
            None => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn process(field: &str, value: Value) -> Value {
        json!({"executable": {"command": ["true"], field: value}})
    }

    #[test]
    fn an_ignored_field_is_named_with_what_was_meant_and_its_value_is_hidden() {
        let memory = "valid field is executable.resource_limits.memory_limit_bytes";
        for (mut config, expected) in [
            (process("mounts", json!("hunter2")), "valid field is executable.mount"),
            (process("environment", json!({"A": "hunter2"})), "valid field is executable.env"),
            (process("memory_limit", json!("hunter2")), memory),
            (process("resource_limits", json!({"memory_limit": "hunter2"})), memory),
            (
                process("max_idle_seconds", json!("hunter2")),
                "valid field is max_idle_seconds, beside `executable`",
            ),
            (process("image", json!("hunter2")), "as a process on the drone's machine"),
            (json!({"executable": {"image": "i", "cwd": "hunter2"}}), "runs as a container"),
            (json!({"live": {"http": "/", "failure": "hunter2"}}), "valid field is live.failures"),
        ] {
            let said = ignored(&config);
            assert!(said.len() == 1 && said[0].ends_with(expected), "{config}: {said:?}");
            hide_secrets(&mut config);
            assert!(!format!("{config} {said:?}").contains("hunter2"), "{config}");
        }
    }

    #[test]
    fn known_and_unset_fields_are_neither_named_nor_hidden() {
        let container = json!({"key_domain": "k", "labels": {"any": "x"}, "ready": {"http": "/"},
            "live": {"http": "/"}, "executable": {"image": "i", "mount": true, "resource_limits": {"cpu_period": 1000}}});
        for config in [container, process("image", Value::Null), process("cwd", json!("/"))] {
            assert_eq!(ignored(&config), [""; 0]);
            let mut shown = config.clone();
            hide_secrets(&mut shown);
            assert_eq!(shown, config);
        }
    }
}
