//! Finds the field that a refusal or a warning of the controller is about.
//!
//! The API does not report the field separately, but each message begins with its path, as in:
//!
//! ```text
//! spawn_config.ttl_ms must be at least 6000, got 1000
//! files: invalid type: string, expected u64 at line 1 column 84
//! "live.failure" is unknown; ... . "executable.image" is for containers, ...
//! ```

use super::field::{FieldPath, PathStep, Problem, is_top_level};
use super::syntax::without_position;
use holdfast_api::files_record::FilesConfig;
use holdfast_api::http::{DockerExecutable, ProcessExecutable, SpawnConfig};
use holdfast_api::message::without_string;
use holdfast_api::whole_numbers::as_integers;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Replacements of serde's wording by terms that a template's author knows.
const PLAIN_WORDS: [(&str, &str); 9] = [
    ("expected u64", "expected a whole number"),
    ("expected u32", "expected a whole number"),
    ("expected i32", "expected a whole number"),
    ("expected a sequence", "expected a list"),
    ("expected struct LiveCheck", "expected a table with `http`"),
    ("expected string or map", "expected a string"),
    ("type: sequence", "type: list"),
    ("type: map", "type: table"),
    ("unknown variant", "unknown value"),
];

/// Parses a controller's message into problems. Returns `None` if it is not about fields of `config`.
pub(super) fn problems(message: &str, config: &Value) -> Option<Vec<Problem>> {
    let message = without_position(message);
    match message.strip_prefix('"') {
        Some(sentences) => {
            sentences.split(". \"").map(|sentence| of_unknown_field(sentence, config)).collect()
        }
        None => Some(vec![of_value(message, config)?]),
    }
}

/// Parses one sentence about an unknown field. `sentence` lacks its opening quote.
fn of_unknown_field(sentence: &str, config: &Value) -> Option<Problem> {
    let (path, _) = sentence.split_once("\" is ")?;
    Some(Problem { field: FieldPath::resolve(path, config), text: format!("\"{sentence}") })
}

fn of_value(message: &str, config: &Value) -> Option<Problem> {
    if let Some(text) = message.strip_prefix("body: ") {
        return Some(Problem { field: FieldPath::default(), text: text.to_owned() });
    }
    if message.starts_with("the code ") && config.get("code").is_some() {
        return Some(Problem { field: FieldPath::resolve("code", config), text: message.to_owned() });
    }
    // Treat "not JSON" as a type error: serde_json also reports it for a wrongly typed value of an enum.
    if message.starts_with("body is not JSON") {
        let (field, cause) =
            wrong_type("", config).unwrap_or_else(|| (FieldPath::default(), message.to_owned()));
        return Some(of_type(field, &cause, config));
    }
    let message = message.strip_prefix("spawn_config.").unwrap_or(message);
    let (head, rest) = message.split_once(' ')?;
    let path = head.trim_end_matches(':');
    if !is_top_level(path.split(['.', '[']).next()?) {
        return None;
    }
    if let Some((field, cause)) = wrong_type(path, config).filter(|(_, cause)| rest.ends_with(cause.as_str()))
    {
        return Some(of_type(field, &cause, config));
    }
    let field = FieldPath::resolve(path, config);
    let is_from_serde = head != path;
    Some(match named_child(&field, rest, config) {
        Some(child) if is_from_serde => of_type(child, rest, config),
        Some(child) => Problem { text: format!("{child}: {} {rest}", field.name()), field: child },
        None if is_from_serde => of_type(field, rest, config),
        None => Problem { field, text: message.to_owned() },
    })
}

fn of_type(field: FieldPath, cause: &str, config: &Value) -> Problem {
    let path = field.to_string();
    if path == "ready" || cause.contains("expected newtype variant") {
        let rule = r#"ready must be "tcp", "none", or a table with only `http`"#;
        return match field.children(config).into_iter().find(|child| child.name() != "http") {
            Some(child) => Problem { text: format!("{child}: {rule}"), field: child },
            None => Problem { field, text: rule.to_owned() },
        };
    }
    let cause = match cause.strip_prefix("invalid value: integer `").and_then(|rest| rest.split_once('`')) {
        Some((number, _)) => format!("{number} is out of range"),
        None => PLAIN_WORDS.iter().fold(cause.to_owned(), |text, (serde, plain)| text.replace(serde, plain)),
    };
    Problem { text: if cause.starts_with(&path) { cause } else { format!("{path}: {cause}") }, field }
}

/// Deserializes `table` locally to find the path of a type error. `""` is the top level.
fn wrong_type(table: &str, config: &Value) -> Option<(FieldPath, String)> {
    let config: Value = serde_json::from_slice(&as_integers(config.to_string().as_bytes())).ok()?;
    let value = Some(FieldPath::resolve(table, &config).value(&config)).filter(|value| value.is_object())?;
    let (inner, cause) = match table {
        "" => first_error::<SpawnConfig>(value),
        "files" => first_error::<FilesConfig>(value),
        "executable" if value.get("command").is_some() => first_error::<ProcessExecutable>(value),
        "executable" => first_error::<DockerExecutable>(value),
        _ => None,
    }?;
    Some((FieldPath::resolve(format!("{table}.{inner}").trim_matches('.'), &config), cause))
}

fn first_error<T: DeserializeOwned>(value: &Value) -> Option<(String, String)> {
    let error = serde_path_to_error::deserialize::<_, T>(value).err()?;
    Some((error.path().to_string(), without_string(error.inner())))
}

/// Returns the child of `field` that `text` mentions first.
fn named_child(field: &FieldPath, text: &str, config: &Value) -> Option<FieldPath> {
    let mentions = field.children(config).into_iter().filter_map(|child| {
        let name = match child.0.last()? {
            PathStep::Name(name) => name,
            PathStep::Index(_) => child.value(config).as_str()?,
        };
        // Match an unquoted name only if it has an underscore, so that it cannot be an ordinary word.
        let unquoted = || text.find(&format!(" {name}")).filter(|_| name.contains('_'));
        let position = text.find(&format!("{name:?}")).or_else(unquoted)?;
        // If two names match at the same position, prefer the longer one.
        Some(((position, usize::MAX - name.len()), child))
    });
    mentions.min_by_key(|(rank, _)| *rank).map(|(_, child)| child)
}
