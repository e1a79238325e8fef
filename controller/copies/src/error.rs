use bincode::{Decode, Encode};
use holdfast_files::FilesError;
use holdfast_tables::StateError;

pub(crate) type Result<T, E = ReplicaError> = std::result::Result<T, E>;
pub(crate) type FilesResult<T> = Result<T, FilesError>;

/// The prefix of every error message about a full replica.
pub(crate) const FULL: &str = "the store is full";
/// The suffix of the error message about a replica that has run out of inodes.
pub(crate) const NO_INODES: &str = "its file system has run out of inodes";

/// A failure of a replica or of a majority. Members send it to each other, so only append variants.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Encode, Decode)]
pub enum ReplicaError {
    /// The work is under way, and a retry may succeed.
    #[error("{0}")]
    Busy(String),
    /// The member did not respond. The request may or may not have arrived.
    #[error("{0}")]
    Unreachable(String),
    /// No member has an intact copy of an object that the save needs.
    #[error("{0}")]
    Missing(String),
    #[error("{0}")]
    Full(String),
    #[error("{0}")]
    Failed(String),
}

impl ReplicaError {
    pub(crate) fn silent() -> Self {
        Self::Unreachable("it does not respond".into())
    }
}

impl From<StateError> for ReplicaError {
    fn from(error: StateError) -> Self {
        Self::Failed(format!("cannot read the state: {error}"))
    }
}

impl From<FilesError> for ReplicaError {
    fn from(error: FilesError) -> Self {
        match error {
            FilesError::Damaged(why) => Self::Missing(why),
            FilesError::Store(why) if why.starts_with(FULL) => Self::Full(why),
            other => Self::Failed(other.to_string()),
        }
    }
}

impl From<ReplicaError> for FilesError {
    fn from(error: ReplicaError) -> Self {
        match error {
            ReplicaError::Missing(why) => Self::Damaged(why),
            other => Self::Store(other.to_string()),
        }
    }
}

pub(crate) fn reasons<'a>(errors: impl IntoIterator<Item = (&'a u64, &'a ReplicaError)>) -> String {
    let reasons = errors.into_iter().map(|(member, error)| format!("controller {member}: {error}"));
    reasons.collect::<Vec<_>>().join("; ")
}
