//! A private temporary directory. It holds the cluster's secrets, so it must not outlive a killed command.

use crate::common::CliError;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use tempfile::TempDir;

/// Removes directory `$1` when `holdfast` exits and so closes stdin. The sleep lets its children exit.
const CLEANER_SCRIPT: &str = r#"trap '' HUP INT QUIT TERM; read -r line; sleep 1; rm -rf -- "$1""#;

pub(super) struct ScratchDir {
    dir: TempDir,
    /// A shell process that removes the directory if this process is killed.
    cleaner: Child,
}

impl ScratchDir {
    pub(super) fn new() -> Result<Self, CliError> {
        let dir = tempfile::Builder::new()
            .prefix("holdfast-rehearsal-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(|error| CliError::io("creating a temporary directory", error))?;
        let cleaner = Command::new("sh")
            .args(["-c", CLEANER_SCRIPT, "sh"])
            .arg(dir.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .map_err(|error| CliError::io("starting sh", error))?;
        Ok(Self { dir, cleaner })
    }

    pub(super) fn path(&self) -> &Path {
        self.dir.path()
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        // If the removal fails, leave the cleaner running so that it tries again.
        if std::fs::remove_dir_all(self.path()).is_ok() && self.cleaner.kill().is_ok() {
            let _ = self.cleaner.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_directory_is_private_and_is_removed_even_if_no_destructor_runs() {
        let mut scratch = ScratchDir::new().unwrap();
        std::fs::write(scratch.path().join("secret"), "").unwrap();
        assert_eq!(scratch.path().metadata().unwrap().permissions().mode() & 0o777, 0o700);
        // This closes the pipe first, as the end of this process would.
        scratch.cleaner.wait().unwrap();
        assert!(!scratch.path().exists());
    }
}
