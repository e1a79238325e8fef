//! Parses a template's text as TOML or JSON, and finds the line of a field in it.

use super::field::{FieldPath, PathStep};
use holdfast_settings::{TomlError, parse_toml};
use serde_json::Value;
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use toml::Spanned;
use toml::de::DeValue;

/// An error in parsing a template. It never quotes the line, which may contain a secret.
pub(super) struct SyntaxError {
    pub(super) line: Option<usize>,
    pub(super) text: String,
}

pub(super) struct Source {
    text: String,
    is_json: bool,
    /// The byte offsets of the TOML fields. Empty for JSON, and until the text is parsed.
    toml_offsets: Offsets,
}

/// The byte offset in the text of each field of a table, or each item of a list.
#[derive(Default)]
struct Offsets(BTreeMap<PathStep, (usize, Offsets)>);

impl Offsets {
    fn find(&self, field: &FieldPath) -> Option<usize> {
        let mut table = self;
        let offsets = field.0.iter().map_while(|step| {
            let (offset, inner) = table.0.get(step)?;
            table = inner;
            Some(*offset)
        });
        offsets.last()
    }
}

impl Source {
    pub(super) fn new(text: &str) -> Self {
        // Normalize line endings, or a script in a multi-line string would keep Windows' CRLF.
        let text = text.replace("\r\n", "\n").replace('\r', "\n");
        let mut lines = text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        // TOML never begins with `{` or `/`. A slash begins a comment in JSON, which gets its own advice.
        let is_json = lines.next().is_some_and(|line| line.starts_with(['{', '/']));
        Self { text, is_json, toml_offsets: Offsets::default() }
    }

    /// Parses the text as JSON or TOML. On success, the value is always an object.
    pub(super) fn parse(&mut self) -> Result<Value, SyntaxError> {
        let whole = |text: &str| Err(SyntaxError { line: None, text: text.to_owned() });
        if self.text.trim().is_empty() {
            return whole("it is empty; `holdfast templates new` prints a template");
        }
        match serde_json::from_str(&self.text) {
            Ok(object @ Value::Object(_)) => Ok(object),
            Ok(_) => whole("it is not a JSON object"),
            Err(error) if self.is_json => {
                Err(self.invalid(error.line(), without_position(&error.to_string())))
            }
            Err(_) => {
                let table =
                    parse_toml(&self.text).map_err(|TomlError { line, cause }| self.invalid(line, &cause))?;
                let root = Spanned::new(0..0, DeValue::Table(table));
                let (config, offsets) = self.to_json(&root, &mut FieldPath::default())?;
                self.toml_offsets = offsets;
                Ok(config)
            }
        }
    }

    fn invalid(&self, line: usize, cause: &str) -> SyntaxError {
        let hint = match self.line_text(line) {
            text if text.contains(['“', '”', '‘', '’']) => "; the line has curly quotes",
            text if text.contains(|c: char| c.is_whitespace() && !c.is_ascii()) => {
                "; the line has a non-ASCII space"
            }
            text if self.is_json && (text.starts_with(['#', '/']) || text.contains(" // ")) => {
                "; JSON has no comments, but a template may also be TOML"
            }
            text if !self.is_json && text.contains(':') && !text.contains('=') => {
                "; a template is TOML or JSON, and `holdfast templates new` prints one"
            }
            _ => "",
        };
        let format = if self.is_json { "JSON" } else { "TOML" };
        SyntaxError { line: Some(line), text: format!("invalid {format}: {cause}{hint}") }
    }

    /// Converts the TOML `value` at `path` to JSON, with offsets. [`parse_toml`] bounds the recursion.
    fn to_json(
        &self,
        value: &Spanned<DeValue<'_>>,
        path: &mut FieldPath,
    ) -> Result<(Value, Offsets), SyntaxError> {
        let refuse = |path: &FieldPath, problem: &str| SyntaxError {
            line: Some(self.line_at(value.span().start)),
            text: format!("{path} {problem}; if it is text, put it in quotes"),
        };
        let mut offsets = Offsets::default();
        let mut inner = |step, value: &Spanned<DeValue<'_>>| {
            path.0.push(step);
            let (converted, below) = self.to_json(value, path)?;
            offsets.0.extend(path.0.pop().map(|step| (step, (value.span().start, below))));
            Ok(converted)
        };
        let converted = match value.get_ref() {
            DeValue::String(text) => text.as_ref().into(),
            DeValue::Integer(number) => i64::from_str_radix(number.as_str(), number.radix())
                .map_err(|_| refuse(path, "is out of range"))?
                .into(),
            DeValue::Float(number) => match number.as_str().parse::<f64>() {
                Ok(number) if number.is_finite() => number.into(),
                _ => return Err(refuse(path, "cannot be inf or nan")),
            },
            DeValue::Boolean(flag) => (*flag).into(),
            DeValue::Datetime(_) => return Err(refuse(path, "cannot be a date or a time")),
            DeValue::Array(items) => items
                .iter()
                .enumerate()
                .map(|(index, item)| inner(PathStep::Index(index), item))
                .collect::<Result<_, SyntaxError>>()?,
            DeValue::Table(fields) => fields
                .iter()
                .map(|(name, value)| {
                    let name = name.get_ref().to_string();
                    Ok((name.clone(), inner(PathStep::Name(name), value)?))
                })
                .collect::<Result<_, SyntaxError>>()?,
        };
        Ok((converted, offsets))
    }

    /// Returns the line of `field` or, if it is absent, of its innermost enclosing table.
    pub(super) fn line(&self, field: &FieldPath) -> Option<usize> {
        let offset =
            if self.is_json { json_offset(&self.text, field) } else { self.toml_offsets.find(field) };
        offset.map(|offset| self.line_at(offset))
    }

    /// Returns true if `field` is in its table only because its line follows that table's `[header]`.
    pub(super) fn is_below_header(&self, field: &FieldPath) -> bool {
        let begins_line = |line| self.line_text(line).starts_with(field.name());
        !self.is_json && field.0.len() > 1 && self.line(field).is_some_and(begins_line)
    }

    fn line_at(&self, offset: usize) -> usize {
        1 + self.text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
    }

    fn line_text(&self, line: usize) -> &str {
        self.text.lines().nth(line.saturating_sub(1)).unwrap_or_default().trim_start_matches([' ', '\t'])
    }
}

/// Strips the trailing ` at line 1 column 84` from a serde_json error message.
pub(super) fn without_position(message: &str) -> &str {
    let is_position = |rest: &str| rest.split(" column ").all(|number| number.parse::<usize>().is_ok());
    message.rsplit_once(" at line ").filter(|(_, rest)| is_position(rest)).map_or(message, |(cause, _)| cause)
}

/// Finds a field's byte offset by reparsing each table on its path, since serde_json gives no positions. This
/// is cheap enough for the few fields that a controller's message names.
fn json_offset(text: &str, field: &FieldPath) -> Option<usize> {
    let mut json = text;
    let offsets = field.0.iter().map_while(|step| {
        let inner: &RawValue = match step {
            PathStep::Name(name) => serde_json::from_str::<BTreeMap<String, _>>(json).ok()?.remove(name),
            PathStep::Index(index) => serde_json::from_str::<Vec<_>>(json).ok()?.into_iter().nth(*index),
        }?;
        json = inner.get();
        // The raw value is a slice of the text. Step back to its name, which may be on an earlier line.
        let before = text.get(..json.as_ptr().addr().checked_sub(text.as_ptr().addr())?)?;
        Some(before.trim_end().strip_suffix(':').map_or(before, str::trim_end).len())
    });
    offsets.last()
}
