//! Stores for files that need no cluster.

use super::error::CliError;
use holdfast_files::{COPY_MARKER, Store};

/// Refuses the built-in store.
pub(crate) fn open_external(url: &str) -> Result<Store, CliError> {
    Store::open(url).map_err(|error| CliError::Usage(error.to_string()))
}

/// Only its controller may write to a replica of the built-in store.
pub(crate) fn refuse_copy(target: &Store) -> Result<(), CliError> {
    if target.directory().is_some_and(|dir| dir.join(COPY_MARKER).exists()) {
        let url = target.url();
        return Err(CliError::Failed(format!("{url} is a controller's --files-dir; name another directory")));
    }
    Ok(())
}
