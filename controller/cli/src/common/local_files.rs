//! Replaces local files atomically.

use std::fs::File;
use std::io;
use std::path::Path;
use tempfile::NamedTempFile;

/// Returns the directory that contains `file`, which is `.` for a bare file name.
pub(crate) fn parent_dir(file: &Path) -> &Path {
    file.parent().filter(|dir| *dir != Path::new("")).unwrap_or(Path::new("."))
}

/// Creates a hidden temporary file with mode 0600 in `dir`, which is removed unless it is persisted.
pub(crate) fn partial_file(dir: &Path) -> io::Result<NamedTempFile> {
    tempfile::Builder::new().prefix(".holdfast-").suffix(".part").tempfile_in(dir)
}

/// Syncs `partial`, renames it to `target` and syncs the directory, so that a crash leaves a whole file.
pub(crate) fn persist(partial: NamedTempFile, target: &Path) -> io::Result<()> {
    partial.as_file().sync_all()?;
    partial.persist(target)?;
    File::open(parent_dir(target))?.sync_all()
}
