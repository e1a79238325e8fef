//! The programs of `database.py`: as a key's backend, and as the check of a copy of its files.

use super::key::Key;
use crate::fencing::program_path;
use holdfast_tests::harness::{Cluster, LONG, command};
use nix::unistd::Uid;
use serde_json::json;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tokio::process::Command;
use tokio::time::timeout;

const SCRIPT: &str = include_str!("database.py");

/// The script knows them by these names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Engine {
    SqliteWal,
    SqliteJournal,
    Plain,
    Generations,
    Direct,
    Mapping,
    Redis,
    Postgres,
}

/// The system's Python if there is one, since a backend's user may be unable to reach the one in `PATH`.
fn python() -> &'static str {
    if Path::new("/usr/bin/python3").exists() { "/usr/bin/python3" } else { "python3" }
}

fn postgres_bin() -> PathBuf {
    program_path("postgres").with_file_name("")
}

/// A cluster's own copy of the script, which any user can read.
pub fn script(cluster: &Cluster) -> PathBuf {
    cluster.dir().join("database.py")
}

impl Engine {
    /// The key `k`. A cluster can have only one such key.
    pub fn key(self, cluster: &Cluster) -> Key {
        let (script, journal) = (script(cluster), cluster.dir().join("journal"));
        fs::write(&script, SCRIPT).unwrap();
        fs::set_permissions(&script, Permissions::from_mode(0o644)).unwrap();
        File::create(&journal).unwrap().set_permissions(Permissions::from_mode(0o666)).unwrap();
        let env = json!({"JOURNAL": journal, "POSTGRES_BIN": postgres_bin(), "LC_ALL": "C"});
        let user = (self == Self::Postgres && Uid::effective().is_root()).then_some("nobody");
        let command = json!([python(), "-I", "-S", script, "serve", format!("{self:?}")]);
        Key::new("k", json!({"command": command, "env": env, "user": user}))
    }

    /// Opens a copy by the program's own recovery, which changes it. Checks its integrity, and returns its rows.
    pub async fn recover(self, cluster: &Cluster, dir: &Path) -> Vec<u64> {
        let mut check = Command::from(command(Path::new(python()), None));
        check.args(["-I", "-S"]).arg(script(cluster)).args(["check", &format!("{self:?}")]);
        check.current_dir(dir).env("POSTGRES_BIN", postgres_bin()).env("LC_ALL", "C").kill_on_drop(true);
        let output = timeout(LONG, check.output()).await.expect("the check ends").unwrap();
        assert!(output.status.success(), "{self:?}: {}", String::from_utf8_lossy(&output.stderr));
        serde_json::from_slice(&output.stdout).unwrap()
    }
}
