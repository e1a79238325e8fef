use crate::text::{clean, clean_json, clean_log};
use serde_json::json;
use std::borrow::Cow;
use std::ffi::OsString;
use std::fmt;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};

/// The value of `--log-format`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// Human-readable lines, coloured on a terminal.
    #[default]
    Text,
    /// A JSON object on each line.
    Json,
}

#[derive(Debug, thiserror::Error)]
#[error("must be text or json")]
pub struct UnknownFormat;

impl FromStr for Format {
    type Err = UnknownFormat;

    fn from_str(text: &str) -> Result<Self, UnknownFormat> {
        match text {
            "text" => Ok(Self::Text),
            "json" => Ok(Self::Json),
            _ => Err(UnknownFormat),
        }
    }
}

impl fmt::Display for Format {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Text => "text",
            Self::Json => "json",
        })
    }
}

/// Whether this process logs JSON. It logs text until its settings are read.
static IS_JSON: AtomicBool = AtomicBool::new(false);

pub(crate) fn set(format: Format) {
    IS_JSON.store(format == Format::Json, Ordering::Relaxed);
}

/// Formats a line that does not come from `tracing`, such as a fatal error. Adds no newline.
pub(crate) fn plain_line(text: &str) -> String {
    if !IS_JSON.load(Ordering::Relaxed) {
        return text.to_owned();
    }
    let mut timestamp = String::new();
    let _ = SystemTime.format_time(&mut Writer::new(&mut timestamp));
    json!({ "timestamp": timestamp, "level": "ERROR", "message": text }).to_string()
}

/// The initial capacity for a line's fields, enough to avoid reallocating for a typical line.
const FIELDS_BYTES: usize = 256;

/// Formats an event's or span's fields as text, escaping newlines and terminal control sequences.
pub(crate) struct EscapedFields;

impl<'writer> FormatFields<'writer> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::with_capacity(FIELDS_BYTES);
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&clean(&text))
    }
}

/// Escapes the invisible Unicode characters in `lines` before they are written to standard error.
pub(crate) fn shown(lines: &[u8]) -> Cow<'_, [u8]> {
    match std::str::from_utf8(lines) {
        Ok(text) if !text.is_ascii() => {
            let clean = if IS_JSON.load(Ordering::Relaxed) { clean_json(text) } else { clean_log(text) };
            match clean {
                Cow::Borrowed(text) => Cow::Borrowed(text.as_bytes()),
                Cow::Owned(text) => Cow::Owned(text.into_bytes()),
            }
        }
        _ => Cow::Borrowed(lines),
    }
}

/// Returns whether to use colours: on a capable terminal, unless `NO_COLOR` is set and not empty.
pub(crate) fn has_colours(is_terminal: bool, env: impl Fn(&str) -> Option<OsString>) -> bool {
    let value = |name| env(name).filter(|value| !value.is_empty());
    is_terminal && value("NO_COLOR").is_none() && value("TERM").is_none_or(|terminal| terminal != "dumb")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn colours_are_for_terminals_and_can_be_switched_off() {
        for (is_terminal, name, value, expected) in [
            (true, "", "", true),
            (false, "", "", false),
            (true, "NO_COLOR", "1", false),
            (true, "NO_COLOR", "", true),
            (true, "TERM", "dumb", false),
            (true, "TERM", "xterm", true),
        ] {
            let env = |of: &str| (of == name).then(|| value.into());
            assert_eq!(has_colours(is_terminal, env), expected, "{is_terminal} {name}={value}");
        }
    }

    #[test]
    fn a_format_is_read_back_from_its_text() {
        for format in [Format::Text, Format::Json] {
            assert_eq!(format.to_string().parse::<Format>().unwrap(), format);
        }
        assert!("logfmt".parse::<Format>().is_err());
    }
}
