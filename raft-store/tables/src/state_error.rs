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

/// Returns a corruption error, for a record that does not decode or contradicts another.
pub fn damaged(what: impl Into<String>) -> StateError {
    StateError::Damaged(what.into())
}

/// Returns a corruption error, which stops the replica, unless the invariant `holds`.
pub fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), StateError> {
    if holds { Ok(()) } else { Err(damaged(otherwise())) }
}

/// Decrements a count of records. Underflow is a corruption error.
pub fn count_down(count: &mut u64, what: &str) -> Result<(), StateError> {
    *count = count.checked_sub(1).ok_or_else(|| damaged(format!("there are fewer than no {what}")))?;
    Ok(())
}
