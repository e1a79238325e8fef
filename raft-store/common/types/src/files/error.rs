/// A failed operation on saved files. The variant tells the caller how to react; the text is for users.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilesError {
    /// The store is unreachable or full, or refused the request. A write may have happened nevertheless.
    #[error("{0}")]
    Store(String),
    /// One attempt failed, and a quick retry may succeed. After the last retry it becomes [`Self::Store`].
    #[error("{0}")]
    Transient(String),
    /// An object is missing or corrupt.
    #[error("{0}")]
    Damaged(String),
    /// Reading or writing on this machine failed.
    #[error("{0}")]
    Disk(String),
    /// The files exceed a stated limit, which the text names.
    #[error("{0}")]
    TooLarge(String),
    /// The store belongs to another cluster.
    #[error("{0}")]
    NotOwner(String),
    #[error("{0}")]
    NoSuchSave(String),
    /// A URL or an archive cannot be used, or a newer version wrote the save.
    #[error("{0}")]
    Invalid(String),
}
