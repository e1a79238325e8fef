use std::fmt;
use std::sync::OnceLock;

static BUILD: OnceLock<Build> = OnceLock::new();

/// A program's version and commit, available from [`Build::current`]. Only `main.rs` is compiled with the
/// commit, so that a new commit recompiles nothing else.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Build {
    pub version: &'static str,
    /// The Git commit. `unknown` unless built by `make` in a clone, or by `cargo install --git`.
    pub commit: &'static str,
}

impl Build {
    /// Sets this process's build. Call it before [`Build::current`]. `commit` may be empty.
    pub fn set_current(version: &'static str, commit: Option<&'static str>) {
        let commit = commit
            .filter(|commit| !commit.is_empty())
            .or_else(|| commit_of_checkout(env!("CARGO_MANIFEST_DIR")))
            .unwrap_or("unknown");
        let _ = BUILD.set(Self { version, commit });
    }

    pub fn current() -> Self {
        *BUILD.get_or_init(|| Self { version: env!("CARGO_PKG_VERSION"), commit: "unknown" })
    }
}

impl fmt::Display for Build {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ({})", self.version, self.commit)
    }
}

/// Extracts the commit from the path of `cargo install --git`, `$CARGO_HOME/git/checkouts/REPOSITORY/COMMIT`.
/// This avoids a build script, which would rerun after every commit.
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
