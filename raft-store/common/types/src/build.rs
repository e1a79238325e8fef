//! Which build a program is.

use std::fmt;
use std::sync::OnceLock;

static BUILD: OnceLock<Build> = OnceLock::new();

/// Version and commit of a program. Only its `main.rs` is compiled with the commit, so that a commit recompiles nothing else;
/// everything else asks for [`Build::current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Build {
    pub version: &'static str,
    /// `unknown` in a program that was not built by `make`, or not in a clone of the repository.
    pub commit: &'static str,
}

impl Build {
    /// Says which build this process is, before anything asks. `commit` may be empty.
    pub fn set_current(version: &'static str, commit: Option<&'static str>) {
        let commit = commit.filter(|commit| !commit.is_empty()).unwrap_or("unknown");
        // Only the first call counts.
        let _ = BUILD.set(Self { version, commit });
    }

    /// This process's.
    pub fn current() -> Self {
        *BUILD.get_or_init(|| Self { version: env!("CARGO_PKG_VERSION"), commit: "unknown" })
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.version, self.commit)
    }
}
