//! Opens the store, and keeps backends away from it and from its credentials.

use crate::config::Config;
use crate::runtime::mount_base::within;
use holdfast_files::{ClusterAccess, Members, Store};
use holdfast_types::files::is_cluster_store;
use percent_encoding::percent_decode_str;
use std::path::{Path, PathBuf};
use std::time::Duration;

const VARIABLE_PREFIX: &str = "AWS_";
/// Timeout for resolving a path's symlinks. It is short because backends may be waiting for adoption.
const RESOLVE_MAX: Duration = Duration::from_millis(250);

/// The `AWS_*` variables that the drone was started with.
pub struct StoreVariables(Vec<(String, String)>);

impl StoreVariables {
    /// Removes the variables from the environment, which guards inherit, and from `/proc/PID/environ`.
    ///
    /// # Safety
    ///
    /// The process must have one thread, and must not have changed its environment.
    pub unsafe fn take() -> Self {
        let mut taken = Vec::new();
        for (name, value) in std::env::vars_os() {
            let Some(name) = name.to_str().filter(|name| name.starts_with(VARIABLE_PREFIX)) else { continue };
            let Ok(c_name) = std::ffi::CString::new(name) else { continue };
            // SAFETY: no other thread uses the environment, and the value follows `NAME=` in the writable
            // block that the kernel set up.
            unsafe {
                let original = libc::getenv(c_name.as_ptr());
                std::env::remove_var(name);
                if !original.is_null() {
                    original.sub(name.len() + 1).write_bytes(0, name.len() + 1 + libc::strlen(original));
                }
            }
            taken.extend(value.into_string().map(|value| (name.to_owned(), value)));
        }
        Self(taken)
    }
}

pub struct FilesSettings {
    pub(super) store: Store,
    pub(super) keep_ms: u64,
    pub(super) overdue_after_ms: u64,
}

impl FilesSettings {
    /// Opens the store without contacting it. Returns `None` if `--files-store` is not set.
    pub fn read(
        config: &Config,
        members: &Members,
        variables: StoreVariables,
        data_dir: &Path,
    ) -> Result<Option<Self>, String> {
        let Some(url) = &config.files_store else { return Ok(None) };
        let store = if is_cluster_store(url) {
            let tls = config.access.tls().map_err(|e| e.to_string())?;
            Store::of_cluster(ClusterAccess { tls, members: members.clone(), near: Some(config.ip) })
        } else {
            Store::open_with(url, variables.0)
        };
        let store = store.map_err(|e| format!("--files-store: {e}"))?.with_retry_budget();
        let path =
            store.url().strip_prefix("file://").map(|path| percent_decode_str(path).decode_utf8_lossy());
        let path = path.map(|path| PathBuf::from(&*path));
        for (flag, dir) in [("--data-dir", Some(data_dir)), ("--mount-base", config.mount_base.as_deref())] {
            if let Some((path, dir)) = path.as_deref().zip(dir).filter(|(path, dir)| overlap(path, dir)) {
                return Err(format!(
                    "--files-store {} overlaps {flag} {}, parts of which backends can write to: move one of the two",
                    path.display(),
                    dir.display()
                ));
            }
        }
        Ok(Some(Self {
            store,
            keep_ms: config.files_keep_ms,
            overdue_after_ms: config.files_overdue_after_ms,
        }))
    }
}

/// Returns true if one directory equals or contains the other. Neither has to exist.
fn overlap(first: &Path, second: &Path) -> bool {
    let [first, second] = [first, second].map(|path| {
        let given = path.to_owned();
        let resolve = move || {
            given
                .ancestors()
                .find_map(|above| Some(above.canonicalize().ok()?.join(given.strip_prefix(above).ok()?)))
        };
        within(RESOLVE_MAX, resolve).ok().flatten().unwrap_or_else(|| path.to_owned())
    });
    first.starts_with(&second) || second.starts_with(&first)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_overlap_if_one_contains_the_other() {
        let overlap = |first: &str, second: &str| overlap(Path::new(first), Path::new(second));
        assert!(overlap("/nonexistent/base/store", "/nonexistent/base"));
        assert!(overlap("/nonexistent/store", "/nonexistent/store/base/"));
        assert!(!overlap("/nonexistent/base-store", "/nonexistent/base"));
    }
}
