//! Refuses the unknown fields of templates and executables, and hides a template's secrets.
//!
//! Both are stored as raw JSON, so deserialising a request skips none of their fields. The valid names come
//! from the schema of [`TemplateConfig`]. Only that schema's paths are visited, however deep the input is.

use crate::error::{Failure, shortened};
use crate::http::operation::schemas_of;
use holdfast_api::http::{DockerExecutable, ProcessExecutable};
use holdfast_api::message::hide_arguments;
use holdfast_api::templates::TemplateConfig;
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use utoipa::ToSchema;

const NAMED_MAX: usize = 16;

#[derive(Default)]
struct Layout {
    /// The JSON pointer and the valid field names of each object in a template that has fixed fields.
    objects: Vec<(String, Vec<String>)>,
    /// The JSON pointers of the objects that contain secrets.
    secrets: Vec<String>,
}

static OF_PROCESS: LazyLock<Layout> = LazyLock::new(Layout::without::<DockerExecutable>);
static OF_CONTAINER: LazyLock<Layout> = LazyLock::new(Layout::without::<ProcessExecutable>);

impl Layout {
    fn of(executable: &Value) -> &'static Self {
        if executable.get("command").is_some() { &OF_PROCESS } else { &OF_CONTAINER }
    }

    /// Builds the layout of templates from their schema, leaving out the executable kind `Other`.
    fn without<Other: ToSchema>() -> Self {
        let named = schemas_of::<TemplateConfig>().into_iter().filter(|(name, _)| *name != Other::name());
        let named = named.map(|(name, schema)| (format!("#/components/schemas/{name}"), json!(schema)));
        let mut layout = Self::default();
        layout.add("", &json!(TemplateConfig::flat_schema()), &named.collect());
        layout
    }

    fn add(&mut self, pointer: &str, schema: &Value, named: &Map<String, Value>) {
        let target = schema["$ref"].as_str().and_then(|path| named.get(path));
        for part in schema["oneOf"].as_array().into_iter().flatten().chain(target) {
            self.add(pointer, part, named);
        }
        let fields = schema["properties"].as_object();
        let mut values = fields.into_iter().flat_map(Map::values).chain([&schema["additionalProperties"]]);
        if values.any(|value| value["format"] == "password") {
            self.secrets.push(pointer.to_owned());
        }
        self.objects.extend(fields.map(|fields| (pointer.to_owned(), fields.keys().cloned().collect())));
        for (name, inner) in fields.into_iter().flatten() {
            self.add(&format!("{pointer}/{name}"), inner, named);
        }
    }

    fn fields(&self, pointer: &str) -> &[String] {
        self.objects.iter().find(|(at, _)| at == pointer).map_or(&[], |(_, fields)| fields)
    }
}

/// Returns false for `null` and `false`, which clients send for unset fields.
pub fn is_set(value: &Value) -> bool {
    !matches!(value, Value::Null | Value::Bool(false))
}

pub fn check_template_fields(config: &Value) -> Result<(), Failure> {
    check_fields(&config["executable"], |pointer| config.pointer(pointer), "")
}

pub fn check_executable_fields(executable: &Value) -> Result<(), Failure> {
    let object_at = |pointer: &str| executable.pointer(pointer.strip_prefix("/executable")?);
    check_fields(executable, object_at, "spawn_config.")
}

/// Rejects unknown fields, without quoting values. `object_at` resolves a JSON pointer in a template, and
/// `prefix` precedes each path in the error.
fn check_fields<'a>(
    executable: &Value,
    object_at: impl Fn(&str) -> Option<&'a Value>,
    prefix: &str,
) -> Result<(), Failure> {
    let unknown = Layout::of(executable).objects.iter().flat_map(|(pointer, known)| {
        // Accept the `SpawnConfig` fields that templates exclude, provided that they are unset. A serialised
        // `SpawnConfig` is then a valid template.
        let is_known = move |name: &String, value: &Value| {
            known.contains(name)
                || pointer.is_empty()
                    && TemplateConfig::EXCLUDED_FIELDS.contains(&name.as_str())
                    && !is_set(value)
        };
        let fields = object_at(pointer).and_then(Value::as_object).into_iter().flatten();
        fields.filter(move |(name, value)| !is_known(name, value)).map(move |(name, _)| (pointer, name))
    });
    let sentence = |(pointer, name): (&String, &String)| {
        let name = shortened(name);
        format!("{:?} {}", format!("{prefix}{}", dotted(pointer, &name)), problem(executable, pointer, &name))
    };
    let sentences: Vec<String> = unknown.take(NAMED_MAX).map(sentence).collect();
    if sentences.is_empty() {
        return Ok(());
    }
    Err(Failure::bad_request(sentences.join(". ")))
}

/// Explains why the object at `pointer` cannot have the field `name`.
fn problem(executable: &Value, pointer: &str, name: &str) -> String {
    let has = |layout: &Layout| layout.fields(pointer).iter().any(|field| field == name);
    if has(&OF_CONTAINER) {
        return "is for containers, and `command` runs as a process on the drone's machine".to_owned();
    }
    if has(&OF_PROCESS) {
        return "is for processes, and an executable without `command` runs as a container".to_owned();
    }
    match nearest(executable, pointer, name) {
        field if pointer.is_empty() => {
            format!("is not a field of a template; the nearest valid field is {field}")
        }
        field if field == name => {
            format!("is unknown; the nearest valid field is {field}, beside `executable`")
        }
        field => format!("is unknown; the nearest valid field is {field}"),
    }
}

fn dotted(pointer: &str, name: &str) -> String {
    format!("{}.{name}", pointer.replace('/', "."))[1..].to_owned()
}

/// Returns the valid field, at any depth, that is most similar to the unknown field `name`.
fn nearest(executable: &Value, pointer: &str, name: &str) -> String {
    // Without an `image`, the template may be meant for a process, so also suggest a process's fields.
    let processes = executable.get("image").is_none().then_some(&*OF_PROCESS);
    let fields = processes
        .into_iter()
        .chain([Layout::of(executable)])
        .flat_map(|layout| &layout.objects)
        .flat_map(|(at, fields)| fields.iter().map(move |field| (at, field)));
    let scored = fields.map(|(at, field)| {
        let same_object = if at == pointer { 0.1 } else { 0.0 };
        let exact = if field == name { 1.0 } else { 0.0 };
        (strsim::jaro_winkler(name, field) + same_object + exact, dotted(at, field))
    });
    scored.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, path)| path).unwrap_or_default()
}

/// Replaces a template's secrets with `null`, and also its unknown fields, which may hold secrets.
pub fn hide_secrets(config: &mut Value) {
    let layout = Layout::of(&config["executable"]);
    for (pointer, known) in &layout.objects {
        let fields = config.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten();
        fields.filter(|(name, _)| !known.contains(name)).for_each(|(_, value)| *value = Value::Null);
    }
    if let Some(command) = config.pointer_mut("/executable/command") {
        hide_arguments(command);
    }
    for secret in &layout.secrets {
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
    use holdfast_api::http::SpawnConfig;

    fn process(field: &str, value: Value) -> Value {
        json!({"executable": {"command": ["true"], field: value}})
    }

    #[test]
    fn an_unknown_field_is_named_with_what_was_meant_and_its_value_is_hidden() {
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
            let said = check_template_fields(&config).unwrap_err().message;
            assert!(said.ends_with(expected), "{config}: {said}");
            hide_secrets(&mut config);
            assert!(!format!("{config} {said:?}").contains("hunter2"), "{config}");
        }
    }

    #[test]
    fn arguments_and_the_values_of_variables_and_credentials_are_hidden() {
        for (executable, shown) in [
            (json!({"command": ["a", "--password", "p"]}), json!({"command": ["a", null, null]})),
            (json!({"command": ["a -p"]}), json!({"command": ["a"]})),
            (json!({"command": ["a"], "env": {"A": "1"}}), json!({"command": ["a"], "env": {"A": null}})),
            (
                json!({"command": ["a"], "credentials": {"password": "p"}}),
                json!({"command": ["a"], "credentials": null}),
            ),
            (json!({"image": "i", "credentials": "u:p"}), json!({"image": "i", "credentials": null})),
            (
                json!({"image": "i", "env": {"A": "1"}, "credentials": {"username": "u", "password": "p"}}),
                json!({"image": "i", "env": {"A": null}, "credentials": {"username": null, "password": null}}),
            ),
        ] {
            let mut config = json!({"executable": executable});
            hide_secrets(&mut config);
            assert_eq!(config["executable"], shown);
        }
    }

    #[test]
    fn a_template_has_the_fields_of_a_spawn_config_that_are_not_for_a_single_backend() {
        let is_known = |name: &str| check_template_fields(&json!({name: 1})).is_ok();
        assert!(["executable", "files", "key_domain", "namespaces"].into_iter().all(is_known));
        assert!(!["id", "subdomain", "use_static_token", "spawn"].into_iter().any(is_known));
        check_template_fields(&json!(SpawnConfig::default())).unwrap();
        assert!(check_template_fields(&json!({"file": null})).is_err());
    }

    #[test]
    fn a_field_of_either_kind_of_executable_at_the_top_level_is_named_with_its_place() {
        for name in ["command", "cwd", "image"] {
            assert_eq!(nearest(&Value::Null, "", name), format!("executable.{name}"));
        }
    }

    #[test]
    fn known_fields_are_neither_named_nor_hidden() {
        let container = json!({"key_domain": "k", "labels": {"any": "x"}, "ready": {"http": "/"},
            "live": {"http": "/"}, "executable": {"image": "i", "mount": true, "resource_limits": {"cpu_period": 1000}}});
        for config in [container, process("cwd", json!("/"))] {
            check_template_fields(&config).unwrap();
            check_executable_fields(&config["executable"]).unwrap();
            let mut shown = config.clone();
            hide_secrets(&mut shown);
            assert_eq!(shown, config);
        }
    }
}
