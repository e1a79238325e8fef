//! The path at which a process backend sees its template's code.

use holdfast_api::code::CODE_DIR;
use holdfast_api::http::ProcessExecutable;
use std::path::{Path, PathBuf};
use tracing::warn;

/// Creates `CODE_DIR`, where backends with a mount namespace see their code. Returns `None` on failure.
pub(crate) fn code_mount_point() -> Option<PathBuf> {
    let created = std::fs::create_dir_all(CODE_DIR).inspect_err(|e| {
        warn!("cannot create {CODE_DIR} ({e}): backends see their code at a path in the data directory");
    });
    created.ok().map(|()| CODE_DIR.into())
}

/// Replaces `CODE_DIR` with `actual` in the command, so that templates also work without the mount.
pub(super) fn redirect(process: &mut ProcessExecutable, actual: &Path) {
    for text in process.command.iter_mut().chain(&mut process.cwd).chain(process.env.values_mut()) {
        *text = text.replace(CODE_DIR, &actual.to_string_lossy());
    }
}
