pub use holdfast_types::files::FilesError;

pub(crate) type Result<T, E = FilesError> = std::result::Result<T, E>;

/// Turns the error for a missing or corrupt object into `None`.
pub fn unless_damaged<T>(result: Result<T>) -> Result<Option<T>> {
    if let Err(FilesError::Damaged(_)) = result { Ok(None) } else { result.map(Some) }
}
