//! Parses and edits the `NAME=VALUE` lines of an environment file.

use crate::common::format::shell_word;
use std::collections::BTreeMap;

/// Formats `variables` as `NAME=VALUE` lines, with the values quoted for a shell.
pub(super) fn variable_lines(variables: &BTreeMap<String, String>) -> String {
    variables.iter().map(|(name, value)| format!("{name}={}\n", shell_word(value))).collect()
}

/// Returns true if systemd and a shell parse `value` identically once it is quoted.
pub(crate) fn can_hold(value: &str) -> bool {
    !value.contains(|c: char| c == '\'' || c.is_control())
}

/// Parses a `NAME=VALUE` line, and unquotes the value. Returns `None` for any other line.
pub(super) fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.trim().split_once('=').filter(|(name, _)| !name.starts_with('#'))?;
    let value = value.trim();
    let unquoted = |quote| value.strip_prefix(quote)?.strip_suffix(quote);
    Some((name.trim(), unquoted('\'').or_else(|| unquoted('"')).unwrap_or(value)))
}

pub(crate) fn variables(text: &str) -> BTreeMap<String, String> {
    text.lines().filter_map(assignment).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// Returns `text` with the `new` variables appended, replacing any of the same names.
pub(crate) fn with_variables(text: &str, new: &BTreeMap<String, String>) -> String {
    without_variables(text, |name| new.contains_key(name)) + &variable_lines(new)
}

pub(super) fn without_variables(text: &str, is_removed: impl Fn(&str) -> bool) -> String {
    let kept = text.lines().filter(|line| assignment(line).is_none_or(|(name, _)| !is_removed(name)));
    kept.flat_map(|line| [line, "\n"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_is_replaced_however_it_was_written_and_other_lines_stay() {
        let text = "# A=0\r\nA=\"old\"\r\n  B='x y'\nA=older";
        assert_eq!(variables(text), [("A".into(), "older".into()), ("B".into(), "x y".into())].into());
        assert_eq!(with_variables(text, &[("A".into(), "n w".into())].into()), "# A=0\n  B='x y'\nA='n w'\n");
    }
}
