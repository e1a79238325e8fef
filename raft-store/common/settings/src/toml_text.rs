//! Parses TOML with a limit on its depth, for settings files and templates.

use holdfast_logging::abridged;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

/// Most tables and arrays around a value, including the file's own table.
const DEPTH_MAX: usize = 16;
/// The parser nests up to 80 dotted keys in each of 80 inline tables. It drops such a tree by recursion, also
/// within the parser after a syntax error, which takes several MiB of stack in an unoptimised build.
const PARSER_STACK_BYTES: usize = 32 * 1024 * 1024;
/// How much of a key an error quotes.
pub(crate) const KEY_BYTES_MAX: usize = 128;

/// Why a text is not TOML. It never quotes a value, which may be a secret.
#[derive(Debug)]
pub struct TomlError {
    /// Counted from 1.
    pub line: usize,
    /// The cause, without the line.
    pub cause: String,
}

/// Returns a table that is shallow enough to be walked by recursion.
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

/// Returns the offset of a value below [`DEPTH_MAX`], and descends no further.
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
