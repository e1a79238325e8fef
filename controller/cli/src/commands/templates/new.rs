//! `holdfast templates new`: prints a commented template to start from.

use super::file::TemplateFile;
use crate::common::{CliError, Out};
use serde_json::Value;

const TEMPLATE: &str = include_str!("new.toml");
const DEFAULT_COMMAND: [&str; 3] = ["sh", "-c", "exec python3 -m http.server --bind $HOST $PORT"];

pub(super) fn run(command: &[String], out: &Out) -> Result<(), CliError> {
    let text = text(command);
    if out.json {
        return out.json(&TemplateFile::parse("the new template", &text)?.fields());
    }
    out.bytes(text.as_bytes())
}

fn text(command: &[String]) -> String {
    let words: Vec<String> = match command {
        [] => DEFAULT_COMMAND.into_iter().map(quoted).collect(),
        words => words.iter().map(|word| quoted(word)).collect(),
    };
    TEMPLATE.replacen("COMMAND", &format!("[{}]", words.join(", ")), 1)
}

/// Quotes `word` as a TOML string. JSON quoting works, except that TOML forbids a literal DEL.
fn quoted(word: &str) -> String {
    Value::from(word).to_string().replace('\u{7f}', "\\u007f")
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_api::http::Executable;
    use holdfast_api::templates::TemplateConfig;
    use serde::Deserialize;
    use serde_json::json;

    /// Panics unless `read` has every field of `written`, as it does if none of them is unknown.
    fn assert_kept(written: &Value, read: &Value) {
        match written.as_object() {
            Some(fields) => fields.iter().for_each(|(name, value)| assert_kept(value, &read[name])),
            None => assert_eq!(written, read),
        }
    }

    #[test]
    fn the_template_is_valid_with_all_of_its_commented_settings() {
        let text = text(&[]);
        let lines =
            text.lines().map(|line| line.strip_prefix("# ").filter(|it| it.contains(" = ")).unwrap_or(line));
        let uncommented = Vec::from_iter(lines).join("\n");
        assert_ne!(uncommented, text.trim_end());
        for text in [text, uncommented] {
            let written = Value::Object(TemplateFile::parse("new", &text).unwrap().fields());
            let config = TemplateConfig::deserialize(&written).unwrap();
            config.check().unwrap();
            let mut read = json!(config.spawn);
            read["executable"] = json!(Executable::parse(&config.spawn.executable).unwrap());
            read["key_env"] = json!(config.key_env);
            assert_kept(&written, &read);
        }
    }
}
