pub use holdfast_types::files::FilesError;

pub(crate) type Result<T, E = FilesError> = std::result::Result<T, E>;
