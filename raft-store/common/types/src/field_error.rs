/// An invalid field in a request. The HTTP API responds with 400 `InvalidRequest`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} {problem}")]
pub struct FieldError {
    /// The field's path in the request, for example `key.name`.
    pub field: &'static str,
    /// The problem, worded to follow the field's name, for example `must not be empty`.
    pub problem: String,
}

impl FieldError {
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }
}
