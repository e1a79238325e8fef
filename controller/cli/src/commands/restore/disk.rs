//! Refuses a restore while the disk with this machine's replica of the built-in store is not mounted. The new
//! controller cannot check this: the mount point is recorded in the old controller's data directory.

use crate::common::CliError;
use crate::machine::checks::verdict;
use crate::machine::layout::{CONTROLLER_DATA, CONTROLLER_ENV, Layout};
use holdfast_files::COPY_MARKER;
use serde::Deserialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

#[derive(Deserialize)]
struct RecordedMount {
    directory: u64,
    mount_point: PathBuf,
}

pub(super) fn check_mounted(layout: &Layout) -> Result<(), CliError> {
    let settings = layout.read_variables(CONTROLLER_ENV)?;
    let Some(files_dir) = settings.get("HOLDFAST_FILES_DIR") else { return Ok(()) };
    let problem = refusal(&layout.data.join(CONTROLLER_DATA), Path::new(files_dir));
    verdict(problem.as_slice())
}

fn refusal(data_dir: &Path, files_dir: &Path) -> Option<String> {
    // Skip the mount check if `files-dir.json` is missing or damaged, since that must not stop a restore.
    let json = std::fs::read(data_dir.join("files-dir.json")).ok()?;
    let RecordedMount { directory, mount_point } = serde_json::from_slice(&json).ok()?;
    let device = |path: &Path| path.metadata().ok().map(|about| about.dev());
    let above = device(mount_point.parent()?);
    let is_mounted = device(&mount_point).is_some_and(|own| Some(own) != above);
    // The replica needs no mount if it has moved: its path is outside the mount point, or its directory has
    // the id from `files-dir.json`. Mere existence is no proof: the mount may have hidden an older directory.
    let has_moved = !files_dir.starts_with(&mount_point) || directory_id(files_dir) == Some(directory);
    let consent = files_dir.join("NEW");
    (!is_mounted && !has_moved && !consent.exists()).then(|| {
        format!(
            "the disk with this machine's copy of the files is not mounted at {}; mount it, or create the file {} if it is lost",
            mount_point.display(),
            consent.display()
        )
    })
}

fn directory_id(files_dir: &Path) -> Option<u64> {
    let marker = std::fs::read_to_string(files_dir.join(COPY_MARKER)).ok()?;
    serde_json::from_str::<serde_json::Value>(marker.lines().next()?).ok()?.get("id")?.as_u64()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn a_bare_mount_point_is_refused_until_the_copy_is_back_or_given_up() {
        let dir = tempfile::tempdir().unwrap();
        let files = dir.path().join("files");
        fs::create_dir_all(files.join("keys")).unwrap();
        assert_eq!(refusal(dir.path(), &files), None);
        let with_record = |mount_point: &Path, files_dir: &Path| {
            let json = serde_json::json!({"directory": 7, "mount_point": mount_point});
            fs::write(dir.path().join("files-dir.json"), json.to_string()).unwrap();
            refusal(dir.path(), files_dir)
        };
        assert!(with_record(&files, &files).unwrap().contains("not mounted"));
        assert_eq!(with_record(&files, dir.path()), None);
        for mounted in ["/", "/proc"].map(Path::new) {
            assert_eq!(with_record(mounted, &mounted.join("files")), None);
        }
        fs::write(files.join(COPY_MARKER), r#"{"id":6}"#).unwrap();
        assert!(with_record(&files, &files).is_some());
        for name in [COPY_MARKER, "NEW"] {
            fs::write(files.join(name), r#"{"id":7}"#).unwrap();
            assert_eq!(with_record(&files, &files), None);
            fs::remove_file(files.join(name)).unwrap();
        }
    }
}
