use crate::data_dir::lock::lock_dir;
use crate::snapshot::store::{PartialDownload, tidy as tidy_snapshots};
use crate::state::directory::tidy as tidy_state;
use std::io;
use std::path::Path;

/// Deletes partial snapshot downloads, and outdated states and snapshots. Fails if `data_dir` is in use.
pub fn remove_leftovers(data_dir: &Path) -> io::Result<()> {
    let _lock = lock_dir(data_dir).map_err(io::Error::other)?;
    let (snapshots, state) = (data_dir.join("snapshots"), data_dir.join("state"));
    if snapshots.try_exists()? {
        tidy_snapshots(&snapshots, PartialDownload::Delete)?;
    }
    if state.try_exists()? {
        tidy_state(&state)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leftovers_go_and_what_is_current_stays() {
        let dir = tempfile::tempdir().unwrap();
        let files = [
            ("snapshots/incoming-2/000001.sst", false),
            ("snapshots/incoming-2.header", false),
            ("snapshots/arrived-1/CURRENT", false),
            ("snapshots/making-1/CURRENT", false),
            ("snapshots/snap-0000000000000003/CURRENT", false),
            ("snapshots/snap-0000000000000012/CURRENT", true),
            ("state/db-6/CURRENT", false),
            ("state/db-7/CURRENT", true),
            ("state/db-8/CURRENT", false),
            ("log/CURRENT", true),
        ];
        for (file, _) in files {
            let file = dir.path().join(file);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "x").unwrap();
        }
        std::fs::write(dir.path().join("state/CURRENT-STATE"), "7\n").unwrap();
        {
            let _used = lock_dir(dir.path()).unwrap();
            assert!(remove_leftovers(dir.path()).is_err(), "the replica still runs");
        }
        remove_leftovers(dir.path()).unwrap();
        for (file, stays) in files {
            assert_eq!(dir.path().join(file).exists(), stays, "{file}");
        }
    }
}
