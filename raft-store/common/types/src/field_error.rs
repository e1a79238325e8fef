/// A field of a request breaks a rule. The HTTP API answers it with 400 `InvalidRequest`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field} {problem}")]
pub struct FieldError {
    /// As in the request, for example `key.name`.
    pub field: &'static str,
    /// Continues a sentence that begins with the field.
    pub problem: String,
}

impl FieldError {
    pub fn new(field: &'static str, problem: impl Into<String>) -> Self {
        Self { field, problem: problem.into() }
    }
}
