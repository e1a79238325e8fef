//! The checks of `spawn_config.files` that need the pattern parser.

use crate::error::Failure;
use holdfast_api::files_record::EXCLUDE_FIELD;
use ignore::gitignore::GitignoreBuilder;

/// Rejects `exclude` patterns that are invalid or likely mistakes. Call `FilesConfig::check` first.
pub fn check_patterns(patterns: &[String]) -> Result<(), Failure> {
    let mut builder = GitignoreBuilder::new("");
    builder.allow_unclosed_class(false);
    for pattern in patterns {
        let refuse =
            |problem: &str| Failure::invalid(EXCLUDE_FIELD, format!("pattern {pattern:?} {problem}"));
        if let Some(problem) = likely_mistake(pattern) {
            return Err(refuse(problem));
        }
        match builder.add_line(None, pattern) {
            Ok(_) => {}
            Err(ignore::Error::Glob { err, .. }) => return Err(refuse(&format!("is invalid: {err}"))),
            Err(error) => return Err(refuse(&format!("is invalid: {error}"))),
        }
    }
    builder
        .build()
        .map(drop)
        .map_err(|error| Failure::invalid(EXCLUDE_FIELD, format!("cannot be compiled: {error}")))
}

/// Describes the mistake in a pattern that is valid gitignore syntax but probably unintended.
fn likely_mistake(pattern: &str) -> Option<&'static str> {
    let path = pattern.strip_prefix('!').unwrap_or(pattern);
    if path.trim_matches('/').trim().is_empty() {
        Some("is empty")
    } else if pattern.starts_with('#') {
        Some("is a comment; write `\\#` for a name that begins with `#`")
    } else if pattern.ends_with(' ') && !pattern.ends_with("\\ ") {
        Some("ends with a space, which would be dropped; write `\\ ` for a name that ends with one")
    } else if path.split('/').any(|name| name == "." || name == "..") {
        Some("has `.` or `..` as a name, and so matches nothing; begin it with `/` to match only at the top")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_that_would_not_match_what_it_names_is_refused() {
        let good = ["*.log", "/cache/", "!keep.log", "a/**/b", "\\#x", "x\\ ", "[a-c]?", ".venv", "\\[x"];
        assert_eq!(check_patterns(&good.map(str::to_owned)), Ok(()));
        for (pattern, says) in [
            ("", "is empty"),
            ("  ", "is empty"),
            ("!", "is empty"),
            ("/", "is empty"),
            ("# logs", "is a comment"),
            ("cache ", "ends with a space"),
            ("./cache", "matches nothing"),
            ("../x", "matches nothing"),
            ("[a-c", "is invalid"),
            ("[z-a]", "is invalid"),
            ("{a,b", "is invalid"),
            ("a\\", "is invalid"),
        ] {
            let message = check_patterns(&["*.log".to_owned(), pattern.to_owned()]).unwrap_err().message;
            let named = format!("{EXCLUDE_FIELD} pattern {pattern:?} ");
            assert!(message.contains(&named) && message.contains(says), "{message}");
        }
    }
}
