use super::error::CliError;
use holdfast_files::{COPY_MARKER, FilesError, Store};

/// Opens an S3 or `file://` store. Refuses the built-in store, which needs a cluster.
pub(crate) fn open_external(url: &str) -> Result<Store, CliError> {
    Store::open(url).map_err(|error| CliError::Usage(error.to_string()))
}

/// Refuses a `target` that is a replica of the built-in store, which only its controller may write to.
pub(crate) fn refuse_copy(target: &Store) -> Result<(), CliError> {
    if target.directory().is_some_and(|dir| dir.join(COPY_MARKER).exists()) {
        let url = target.url();
        return Err(CliError::Failed(format!("{url} is a controller's --files-dir; name another directory")));
    }
    Ok(())
}

/// Returns `Ok(Err(why))` if a stored object is missing or corrupt, and `Err` for any other failure.
pub(crate) fn or_damage<T>(result: Result<T, FilesError>) -> Result<Result<T, String>, FilesError> {
    match result {
        Err(FilesError::Damaged(why)) => Ok(Err(why)),
        result => result.map(Ok),
    }
}
