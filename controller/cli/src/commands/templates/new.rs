//! `holdfast templates new`: prints a commented template with the recommended settings.

use crate::common::{CliError, Out};
use serde_json::Value;

const TEMPLATE: &str = include_str!("new.toml");
const DEFAULT_COMMAND: [&str; 3] = ["sh", "-c", "exec python3 -m http.server --bind $HOST $PORT"];

pub(super) fn run(command: &[String], out: &Out) -> Result<(), CliError> {
    out.bytes(text(command).as_bytes())
}

fn text(command: &[String]) -> String {
    let words: Vec<String> = match command {
        [] => DEFAULT_COMMAND.into_iter().map(quoted).collect(),
        words => words.iter().map(|word| quoted(word)).collect(),
    };
    TEMPLATE.replacen("COMMAND", &format!("[{}]", words.join(", ")), 1)
}

/// A JSON string is also a TOML string on one line, except that TOML forbids a literal DEL.
fn quoted(word: &str) -> String {
    Value::from(word).to_string().replace('\u{7f}', "\\u007f")
}
