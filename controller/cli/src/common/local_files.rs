//! Reads local files, and replaces them atomically.

use holdfast_api::limits::BODY_BYTES_MAX;
use holdfast_api::written::read_text;
use std::borrow::Cow;
use std::fs::File;
use std::io;
use std::path::Path;
use tempfile::NamedTempFile;

/// Reads text that must fit in a request from `path`, where `-` is stdin. Also returns a name for messages.
pub(crate) fn read_file_or_stdin(path: &Path) -> (Cow<'_, str>, io::Result<String>) {
    let bytes_max = BODY_BYTES_MAX as u64;
    match path.to_str() {
        Some("-") => ("standard input".into(), read_text(io::stdin(), bytes_max)),
        _ => (path.to_string_lossy(), File::open(path).and_then(|file| read_text(file, bytes_max))),
    }
}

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
