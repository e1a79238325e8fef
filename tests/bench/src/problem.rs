//! Errors as text for the person who runs this: no code here handles them by their kind.

/// What went wrong.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Problem(pub String);

impl From<holdfast_tests::sim_drone::SimError> for Problem {
    fn from(error: holdfast_tests::sim_drone::SimError) -> Self {
        Self(format!("a simulated drone: {error}"))
    }
}

/// A result whose error ends the run.
pub type Result<T> = std::result::Result<T, Problem>;

/// Adds to an error what was being done.
pub trait During<T> {
    /// Puts `what` in front of the error, or makes an error of `None`.
    fn during(self, what: impl std::fmt::Display) -> Result<T>;
}

impl<T, E: std::fmt::Display> During<T> for std::result::Result<T, E> {
    fn during(self, what: impl std::fmt::Display) -> Result<T> {
        self.map_err(|error| Problem(format!("{what}: {error}")))
    }
}

impl<T> During<T> for Option<T> {
    fn during(self, what: impl std::fmt::Display) -> Result<T> {
        self.ok_or_else(|| Problem(what.to_string()))
    }
}

/// Returns an error with this text.
pub fn problem<T>(text: impl Into<String>) -> Result<T> {
    Err(Problem(text.into()))
}

/// Writes a result as JSON and says where it is.
pub fn write_json(path: &std::path::Path, value: &impl serde::Serialize) -> Result<()> {
    let text = serde_json::to_string_pretty(value).during("the result as JSON")?;
    if let Some(parent) = path.parent() {
        std::fs::create_dir_all(parent).during(parent.display())?;
    }
    std::fs::write(path, text + "\n").during(path.display())?;
    println!("written to {}", path.display());
    Ok(())
}
