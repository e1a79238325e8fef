//! Finds the field that a refusal or a warning of the controller is about.
//!
//! The API has no separate field for it, but each such message begins with a path, in one of these forms:
//!
//! ```text
//! spawn_config.ttl_ms must be at least 6000, got 1000
//! files: invalid type: string, expected u64 at line 1 column 84
//! "live.failure" is unknown; ... . "executable.image" is ignored: ...
//! ```

use super::field::{FieldPath, PathStep, Problem, is_top_level};
use super::syntax::without_position;
use holdfast_api::files_record::FilesConfig;
use holdfast_api::http::{DockerExecutable, ProcessExecutable};
use holdfast_api::message::without_string;
use holdfast_api::whole_numbers::as_integers;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Serde's words, and those that a template's author knows.
const PLAIN_WORDS: [(&str, &str); 8] = [
    ("expected u64", "expected a whole number"),
    ("expected u32", "expected a whole number"),
    ("expected i32", "expected a whole number"),
    ("expected a sequence", "expected a list"),
    ("expected struct LiveCheck", "expected a table with `http`"),
    ("type: sequence", "type: list"),
    ("type: map", "type: table"),
    ("unknown variant", "unknown value"),
];

/// `None` if the message is not about the fields of `config`.
pub(super) fn problems(message: &str, config: &Value) -> Option<Vec<Problem>> {
    let message = without_position(message);
    match message.strip_prefix('"') {
        Some(sentences) => {
            sentences.split(". \"").map(|sentence| of_unknown_field(sentence, config)).collect()
        }
        None => {
            let Problem { field, text } = of_value(message, config)?;
            let text = PLAIN_WORDS.iter().fold(text, |text, (serde, plain)| text.replace(serde, plain));
            Some(vec![Problem { field, text }])
        }
    }
}

/// `sentence` lacks its opening quote.
fn of_unknown_field(sentence: &str, config: &Value) -> Option<Problem> {
    let (path, _) = sentence.split_once("\" is ")?;
    Some(Problem { field: FieldPath::resolve(path, config), text: format!("\"{sentence}") })
}

fn of_value(message: &str, config: &Value) -> Option<Problem> {
    if let Some(text) = message.strip_prefix("body: ") {
        return Some(Problem { field: FieldPath::default(), text: text.to_owned() });
    }
    let message = message.strip_prefix("spawn_config.").unwrap_or(message);
    let (head, rest) = message.split_once(' ')?;
    let path = head.trim_end_matches(':');
    if !is_top_level(path.split(['.', '[']).next()?) {
        return None;
    }
    if let Some(problem) = wrong_type(path, config).filter(|(_, cause)| rest.ends_with(cause.as_str())) {
        let (field, cause) = problem;
        return Some(Problem { text: format!("{field}: {cause}"), field });
    }
    let field = FieldPath::resolve(path, config);
    Some(match named_child(&field, rest, config) {
        Some(child) if head == path => {
            Problem { text: format!("{child}: {} {rest}", field.name()), field: child }
        }
        Some(child) => Problem { text: format!("{child}: {rest}"), field: child },
        None => Problem { field, text: message.to_owned() },
    })
}

/// The controller reports a wrong type within these two tables without its path, so this reads them again.
fn wrong_type(table: &str, config: &Value) -> Option<(FieldPath, String)> {
    let config: Value = serde_json::from_slice(&as_integers(config.to_string().as_bytes())).ok()?;
    let value = config.get(table).filter(|value| value.is_object())?;
    let (inner, cause) = match table {
        "files" => first_error::<FilesConfig>(value),
        "executable" if value.get("command").is_some() => first_error::<ProcessExecutable>(value),
        "executable" => first_error::<DockerExecutable>(value),
        _ => None,
    }?;
    Some((FieldPath::resolve(format!("{table}.{inner}").trim_end_matches('.'), &config), cause))
}

fn first_error<T: DeserializeOwned>(value: &Value) -> Option<(String, String)> {
    let error = serde_path_to_error::deserialize::<_, T>(value).err()?;
    Some((error.path().to_string(), without_string(error.inner())))
}

/// The field of a table, or the item of a list, that `text` mentions first.
fn named_child(field: &FieldPath, text: &str, config: &Value) -> Option<FieldPath> {
    let mentions = field.children(config).into_iter().filter_map(|child| {
        let name = match child.0.last()? {
            PathStep::Name(name) => name,
            PathStep::Index(_) => child.value(config).as_str()?,
        };
        // Without quotes, only a name with an underscore can be told from the words of the sentence.
        let unquoted = || text.find(&format!(" {name}")).filter(|_| name.contains('_'));
        let position = text.find(&format!("{name:?}")).or_else(unquoted)?;
        // Of two names that begin alike, the longer one is meant.
        Some(((position, usize::MAX - name.len()), child))
    });
    mentions.min_by_key(|(rank, _)| *rank).map(|(_, child)| child)
}
