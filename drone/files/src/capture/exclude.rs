use crate::store::error::{FilesError, Result};
use ignore::gitignore::{Gitignore, GitignoreBuilder};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

/// The paths that saves leave out: `files.exclude`, in `.gitignore` syntax. The default excludes nothing.
#[derive(Debug, Clone, Default)]
pub struct Exclude(Option<Arc<Gitignore>>);

impl Exclude {
    pub fn new(patterns: &[String]) -> Result<Self> {
        if patterns.is_empty() {
            return Ok(Self::default());
        }
        let invalid = |error| FilesError::Invalid(format!("files.exclude has an invalid pattern: {error}"));
        let mut builder = GitignoreBuilder::new(".");
        for pattern in patterns {
            builder.add_line(None, pattern).map_err(invalid)?;
        }
        Ok(Self(Some(Arc::new(builder.build().map_err(invalid)?))))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    /// Returns true if `name` is excluded. `dir_path` begins with `.`, and must not be excluded itself.
    pub(crate) fn matches(&self, dir_path: &[u8], name: &[u8], is_directory: bool) -> bool {
        self.0.as_ref().is_some_and(|patterns| {
            patterns.matched(OsStr::from_bytes(&[dir_path, name].join(&b'/')), is_directory).is_ignore()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_are_anchored_negated_and_limited_to_directories_as_in_git() {
        let patterns = ["*.log", "!keep.log", "/.cache", "build/", "a/*/tmp"].map(String::from);
        let exclude = Exclude::new(&patterns).unwrap();
        let matches =
            |dir: &str, name: &str, is_dir| exclude.matches(dir.as_bytes(), name.as_bytes(), is_dir);
        assert!(matches("./x", "a.log", false) && !matches("./x", "keep.log", false));
        assert!(matches(".", ".cache", true) && !matches("./x", ".cache", true));
        assert!(matches("./x", "build", true) && !matches("./x", "build", false));
        assert!(matches("./a/b", "tmp", false) && !matches("./a/b/c", "tmp", false));
        assert!(exclude.matches(b"./\xff", b"\xfe.log", false));
    }
}
