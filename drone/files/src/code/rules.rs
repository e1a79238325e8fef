//! Decides which paths of a directory are uploaded as code. This module does no IO.

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use std::path::{Component, Path, PathBuf};

pub(super) const IGNORE_FILE: &str = ".holdfastignore";
const LEFT_OUT_BY_DEFAULT: [&str; 2] = [".git", ".env"];
/// The endings of `.env.*` files that by convention hold no secrets.
const ENV_SAMPLES: [&str; 4] = ["example", "sample", "template", "dist"];

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Inclusion {
    Included,
    Ignored,
    LeftOutByDefault,
}

pub(super) struct IgnoreFile {
    /// The ignore file's directory, relative to the code's root like all paths in this module.
    dir: PathBuf,
    patterns: Gitignore,
}

impl IgnoreFile {
    pub fn parse(dir: &Path, text: &str) -> Result<Self, String> {
        let mut builder = GitignoreBuilder::new(".");
        for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
            // Reject named classes: the `ignore` crate would read `[[:digit:]]` as a set of those letters.
            if line.contains("[:") && line.contains(":]") && !line.starts_with('#') {
                return Err(format!("line {number}: write a range such as [0-9] in place of a named class"));
            }
            builder.add_line(None, &escape_braces(line)).map_err(|error| match error {
                ignore::Error::Glob { err, .. } => {
                    format!("line {number}: the pattern `{line:.64}` is invalid: {err}")
                }
                error => format!("line {number}: {error}"),
            })?;
        }
        Ok(Self { dir: dir.to_owned(), patterns: builder.build().map_err(|error| error.to_string())? })
    }
}

/// Escapes braces, which git treats literally but the `ignore` crate expands.
fn escape_braces(line: &str) -> String {
    let mut escaped = String::new();
    let mut follows_backslash = false;
    for character in line.chars() {
        if matches!(character, '{' | '}') && !follows_backslash {
            escaped.push('\\');
        }
        follows_backslash = character == '\\' && !follows_backslash;
        escaped.push(character);
    }
    escaped
}

/// Decides whether `path` is uploaded. `files` are its ancestors' ignore files, outermost first.
pub(super) fn inclusion(files: &[IgnoreFile], path: &Path, is_directory: bool) -> Inclusion {
    let decisive = files
        .iter()
        .rev()
        .map(|file| file.patterns.matched(path.strip_prefix(&file.dir).unwrap_or(path), is_directory))
        .find(|matched| !matched.is_none());
    let name = path.file_name().and_then(|name| name.to_str());
    match (decisive, name.filter(|name| is_left_out_by_default(name))) {
        (Some(Match::Ignore(_)), _) => Inclusion::Ignored,
        (_, None) => Inclusion::Included,
        // Upload a file like `.env` only if a `!` pattern names it, so that `!app/**` cannot leak a secret.
        (Some(Match::Whitelist(pattern)), Some(name)) if Path::new(pattern.actual()).ends_with(name) => {
            Inclusion::Included
        }
        (_, Some(_)) => Inclusion::LeftOutByDefault,
    }
}

fn is_left_out_by_default(name: &str) -> bool {
    LEFT_OUT_BY_DEFAULT.contains(&name)
        || (name.starts_with(".env.") && !ENV_SAMPLES.iter().any(|end| name.ends_with(end)))
}

/// Returns true if the link at `path` points outside the code, judging only by the text of `target`.
pub(super) fn points_outside(path: &Path, target: &Path) -> bool {
    let depth = path.components().count().saturating_sub(1);
    let step = |depth: usize, component: Component<'_>| match component {
        Component::Normal(_) => Some(depth + 1),
        Component::CurDir => Some(depth),
        Component::ParentDir => depth.checked_sub(1),
        Component::RootDir | Component::Prefix(_) => None,
    };
    target.components().try_fold(depth, step).is_none()
}
