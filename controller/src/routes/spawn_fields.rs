//! Uses the schema of [`TemplateConfig`] to find the fields that no drone reads, and to hide secrets.
//!
//! Nested unknown fields are stored, since a newer drone may know them. Most often they are misspelt.

use crate::error::{Failure, shortened};
use crate::http::args::is_set;
use crate::http::operation::schemas_of;
use holdfast_api::ApiErrorKind;
use holdfast_api::http::{DockerExecutable, ProcessExecutable};
use holdfast_api::templates::TemplateConfig;
use serde_json::{Map, Value, json};
use std::sync::LazyLock;
use utoipa::ToSchema;

/// Most fields that one response names.
const NAMED_MAX: usize = 16;

/// The objects that a template can contain.
#[derive(Default)]
struct Layout {
    /// The JSON pointer and the field names of each object that has a fixed form.
    objects: Vec<(String, Vec<String>)>,
    /// The JSON pointers of the objects that contain secrets.
    secrets: Vec<String>,
}

static OF_PROCESS: LazyLock<Layout> = LazyLock::new(Layout::without::<DockerExecutable>);
static OF_CONTAINER: LazyLock<Layout> = LazyLock::new(Layout::without::<ProcessExecutable>);

impl Layout {
    fn of(config: &Value) -> &'static Self {
        if config.pointer("/executable/command").is_some() { &OF_PROCESS } else { &OF_CONTAINER }
    }

    /// The layout of the templates that do not have this kind of executable.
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

/// Refuses an unknown field at the top level: a misspelt limit would be missing from every backend.
pub fn check_top_level(config: &Value) -> Result<(), Failure> {
    let known = Layout::of(config).fields("");
    let mut given = config.as_object().into_iter().flat_map(Map::keys);
    let Some(name) = given.find(|name| !known.contains(name)) else { return Ok(()) };
    let message = format!(
        "{:?} is not a field of a template: {}; the nearest valid field is {}",
        shortened(name),
        known.join(", "),
        nearest(config, "", name)
    );
    Err(Failure::new(ApiErrorKind::InvalidRequest, message))
}

fn dotted(pointer: &str, name: &str) -> String {
    format!("{pointer}/{name}")[1..].replace('/', ".")
}

/// The valid field, at any depth, that was most likely meant by `name` in the object at `pointer`.
fn nearest(config: &Value, pointer: &str, name: &str) -> String {
    let name = shortened(name);
    // Without an executable, the template may be meant for either kind.
    let processes = config.pointer("/executable/image").is_none().then_some(&*OF_PROCESS);
    let fields = processes
        .into_iter()
        .chain([Layout::of(config)])
        .flat_map(|layout| &layout.objects)
        .flat_map(|(at, fields)| fields.iter().map(move |field| (at, field)));
    let scored = fields.map(|(at, field)| {
        let same_object = if at == pointer { 0.1 } else { 0.0 };
        let exact = if *field == name { 1.0 } else { 0.0 };
        (strsim::jaro_winkler(&name, field) + same_object + exact, dotted(at, field))
    });
    scored.max_by(|a, b| a.0.total_cmp(&b.0)).map(|(_, path)| path).unwrap_or_default()
}

/// One message for each field that is ignored. None contains a value.
pub fn ignored(config: &Value) -> Vec<String> {
    let unknown = Layout::of(config).objects.iter().flat_map(|(pointer, known)| {
        let fields = config.pointer(pointer).and_then(Value::as_object).into_iter().flatten();
        let unknown = fields.filter(move |(name, value)| is_set(value) && !known.contains(name));
        unknown.map(move |(name, _)| (pointer.as_str(), name.as_str()))
    });
    let message = |(pointer, name): (&str, &str)| {
        let has = |layout: &Layout| layout.fields(pointer).iter().any(|field| field == name);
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
    let layout = Layout::of(config);
    for (pointer, known) in &layout.objects {
        let fields = config.pointer_mut(pointer).and_then(Value::as_object_mut).into_iter().flatten();
        fields.filter(|(name, _)| !known.contains(name)).for_each(|(_, value)| *value = Value::Null);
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
    fn the_values_of_variables_and_credentials_are_hidden() {
        for (executable, shown) in [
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
        let is_known = |name: &str| check_top_level(&json!({name: 1})).is_ok();
        assert!(["executable", "files", "key_domain", "namespaces"].into_iter().all(is_known));
        assert!(!["id", "subdomain", "use_static_token", "spawn"].into_iter().any(is_known));
    }

    #[test]
    fn a_field_of_either_kind_of_executable_at_the_top_level_is_named_with_its_place() {
        for name in ["command", "cwd", "image"] {
            assert_eq!(nearest(&json!({name: "x"}), "", name), format!("executable.{name}"));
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
