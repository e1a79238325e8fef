//! Finds the parts of the host's `/tmp`, `/var/tmp` and `/run` that a backend needs to run its program.

use crate::Arm;
use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

/// Returns the entry of `/tmp` or `/var/tmp` that contains `path`. The sandbox mounts that whole entry, so
/// that a program keeps the libraries beside it, and its parent directories keep their permissions.
fn top_entry(path: &Path) -> Option<PathBuf> {
    ["/tmp", "/var/tmp"].into_iter().find_map(|dir| {
        match path.strip_prefix(dir).ok()?.components().next()? {
            Component::Normal(name) => Some(Path::new(dir).join(name)),
            _ => None,
        }
    })
}

/// Returns the paths to mount read-only for a backend that runs as `uid`, outermost first.
pub(super) fn needed(arm: &Arm, uid: u32) -> BTreeSet<PathBuf> {
    // Use the drone's `PATH`, not the backend's, which could name host sockets in `/run` to expose them.
    let search_path: Vec<PathBuf> = std::env::var_os("PATH").iter().flat_map(std::env::split_paths).collect();
    let in_run = search_path.iter().filter(|dir| dir.parent().is_some_and(|above| above.starts_with("/run")));

    let program_and_script = arm.command.iter().filter(|word| !word.starts_with('-')).take(2);
    let files = program_and_script.map(PathBuf::from).filter(|path| path.is_absolute() && path.is_file());
    let is_hidden = |path: &PathBuf| {
        let mut hidden = [&arm.hide, &arm.mount_base, &arm.mount, &arm.files_at].into_iter().flatten();
        hidden.any(|dir| path.starts_with(dir))
    };
    let named: Vec<PathBuf> =
        files.chain(std::path::absolute(&arm.cwd)).filter(|it| !is_hidden(it)).collect();
    let resolved: Vec<PathBuf> = named.iter().flat_map(|path| path.canonicalize()).collect();
    // Skip entries in `/tmp` that the backends' user owns: they are leftovers of a backend without isolation.
    let is_operators = |entry: &PathBuf| {
        let is_leftover = |owner| uid != 0 && owner == uid && arm.is_user_forced;
        entry
            .symlink_metadata()
            .is_ok_and(|found| (found.is_dir() || found.is_file()) && !is_leftover(found.uid()))
    };
    let in_tmp = named.iter().chain(&resolved).chain(&search_path).filter_map(|path| top_entry(path));
    in_tmp.filter(is_operators).chain(in_run.filter(|dir| dir.is_dir()).cloned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_all_of_tmp_nor_anything_outside_is_an_entry() {
        assert_eq!(top_entry("/tmp/app/bin/server".as_ref()), Some("/tmp/app".into()));
        for path in ["/tmp", "/tmp/.", "/tmp/../run", "/tmpx/a", "/run/postgresql"] {
            assert_eq!(top_entry(path.as_ref()), None, "{path}");
        }
    }
}
