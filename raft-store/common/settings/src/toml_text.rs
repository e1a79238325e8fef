//! Parses TOML with a limit on its depth, for settings files and templates.

use holdfast_logging::abridged;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Maximum nesting of tables and arrays, including the root table.
const DEPTH_MAX: usize = 16;
/// Stack size of the parser's thread. The parser allows 80 dotted keys in each of 80 nested inline tables,
/// and dropping such a tree recursively takes several MiB in a debug build.
const PARSER_STACK_BYTES: usize = 32 * 1024 * 1024;
/// Maximum bytes of a TOML key to quote in an error.
pub(crate) const KEY_BYTES_MAX: usize = 128;

/// A TOML parse error. It never quotes a value, which may be a secret.
#[derive(Debug)]
pub struct TomlError {
    /// The line number, counted from 1.
    pub line: usize,
    pub cause: String,
}

/// Parses `text`, rejecting tables that are nested too deeply to walk recursively.
pub fn parse_toml(text: &str) -> Result<DeTable<'_>, TomlError> {
    let error_at = |offset: usize, cause: String| TomlError {
        line: 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count(),
        cause,
    };
    let parse = || {
        let table = DeTable::parse(text).map_err(|error| {
            let span = error.span().unwrap_or_default();
            let cause = match (error.message(), text.get(span.clone())) {
                ("duplicate key", Some(key)) => format!("duplicate key `{}`", abridged(key, KEY_BYTES_MAX)),
                (cause, _) => cause.to_owned(),
            };
            error_at(span.start, cause)
        })?;
        match table.get_ref().values().find_map(|value| too_deep(value, 1)) {
            Some(offset) => Err(error_at(offset, format!("it is nested more than {DEPTH_MAX} levels deep"))),
            None => Ok(table.into_inner()),
        }
    };
    std::thread::scope(|scope| {
        let parser = std::thread::Builder::new().stack_size(PARSER_STACK_BYTES).spawn_scoped(scope, parse);
        let parser = parser.map_err(|error| error_at(0, format!("cannot start its parser: {error}")))?;
        parser.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

/// Returns the offset of the first value that is nested deeper than [`DEPTH_MAX`].
fn too_deep(value: &Spanned<DeValue<'_>>, depth: usize) -> Option<usize> {
    match value.get_ref() {
        _ if depth > DEPTH_MAX => Some(value.span().start),
        DeValue::Array(items) => items.iter().find_map(|item| too_deep(item, depth + 1)),
        DeValue::Table(fields) => fields.values().find_map(|field| too_deep(field, depth + 1)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nesting_is_limited_however_it_is_written() {
        let forms: [fn(usize) -> String; 3] = [
            |more| format!("\n{}a = 1", "a.".repeat(more)),
            |more| format!("\na = {}1{}", "[".repeat(more), "]".repeat(more)),
            |more| format!("\na = {}1{}", "{a = ".repeat(more), "}".repeat(more)),
        ];
        for form in forms {
            parse_toml(&form(DEPTH_MAX - 1)).unwrap();
            let error = parse_toml(&form(DEPTH_MAX)).unwrap_err();
            assert_eq!((error.line, error.cause.as_str()), (2, "it is nested more than 16 levels deep"));
        }
    }

    #[test]
    fn the_deepest_tree_that_the_parser_builds_is_refused_also_beside_a_syntax_error() {
        let key = format!("{}a", "a.".repeat(79));
        let deepest = format!("{key} = {}1{}\n", format!("{{{key} = ").repeat(80), "}".repeat(80));
        for (text, cause) in [
            (format!("[{key}]\n{deepest}"), "levels deep"),
            (format!("{deepest}{deepest}"), "duplicate key"),
            (format!("{deepest}= 1"), "key"),
            (format!("a = {}", "[".repeat(100_000)), "recurs"),
        ] {
            let error = parse_toml(&text).unwrap_err();
            assert!(error.cause.contains(cause), "{error:?}");
        }
    }
}
