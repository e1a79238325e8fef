//! The error of reading or decoding the state.

/// The state could not be read, or contradicts itself. The replica must stop.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error("reading the state failed: {0}")]
    Read(String),
    #[error("the state is damaged: {0}")]
    Damaged(String),
    /// The data has a format that this program does not know, most likely of a newer version.
    #[error("{0}")]
    Format(String),
}

/// For what no entry can cause: a record that does not decode, or two that contradict each other.
pub fn damaged(what: impl Into<String>) -> StateError {
    StateError::Damaged(what.into())
}

/// Stops the replica if an invariant is broken.
pub fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), StateError> {
    if holds { Ok(()) } else { Err(damaged(otherwise())) }
}

/// Takes one from a count of records.
pub fn count_down(count: &mut u64, what: &str) -> Result<(), StateError> {
    *count = count.checked_sub(1).ok_or_else(|| damaged(format!("there are fewer than no {what}")))?;
    Ok(())
}
