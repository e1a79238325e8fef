//! Which build a program is.

use std::fmt;
use std::sync::OnceLock;

static BUILD: OnceLock<Build> = OnceLock::new();

/// Version and commit of a program. Only its `main.rs` is compiled with the commit, so that a commit recompiles nothing else;
/// everything else asks for [`Build::current`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Build {
    pub version: &'static str,
    /// `unknown` unless built by `make` in a clone of the repository, or by `cargo install --git`.
    pub commit: &'static str,
}

impl Build {
    /// Says which build this process is, before anything asks. `commit` may be empty.
    pub fn set_current(version: &'static str, commit: Option<&'static str>) {
        let commit = commit
            .filter(|commit| !commit.is_empty())
            .or_else(|| commit_of_checkout(env!("CARGO_MANIFEST_DIR")))
            .unwrap_or("unknown");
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

/// `cargo install --git` builds in `$CARGO_HOME/git/checkouts/REPOSITORY/SHORT_COMMIT`. Reading the commit from that path
/// needs no build script, which would have to run again after every commit.
fn commit_of_checkout(source_dir: &str) -> Option<&str> {
    let commit = source_dir.rsplit_once("/git/checkouts/")?.1.split('/').nth(1)?;
    (commit.len() >= 7 && commit.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(commit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_checkout_of_cargo_names_a_commit() {
        assert_eq!(
            commit_of_checkout("/a/.cargo/git/checkouts/holdfast-0f3a/1f9606c/types"),
            Some("1f9606c")
        );
        assert_eq!(commit_of_checkout("/a/git/checkouts/holdfast/raft-store/common"), None);
        assert_eq!(commit_of_checkout("/a/holdfast/1f9606c/types"), None);
    }
}
