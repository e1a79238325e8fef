//! The body of GET `/ctrl/health`.

use serde::{Deserialize, Serialize};
use std::fmt;
use utoipa::ToSchema;

/// Said of a cluster of two voters.
pub const TWO_VOTERS: &str = "a cluster of two voters tolerates no failure: it stops if either of them does. Add a third with \
                              `holdfast join`, or by hand with `holdfast cluster add HOST:PORT`";

/// Whether the cluster needs an operator's attention, and why.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Health {
    /// Whether `problems` is empty.
    pub healthy: bool,
    /// What is wrong, the worst first. Only the first few of each kind are listed.
    pub problems: Vec<Finding>,
    /// What is worth knowing, although nothing has failed.
    pub notes: Vec<Finding>,
}

impl Health {
    /// The verdict that follows from these findings.
    pub fn new(problems: Vec<Finding>, notes: Vec<Finding>) -> Self {
        Self { healthy: problems.is_empty(), problems, notes }
    }
}

/// A problem or a note.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[non_exhaustive]
pub struct Finding {
    /// A word for programs, such as `no_leader` or `kept_keys_down`. Later versions may add kinds.
    pub kind: String,
    /// What was found, in human-readable form.
    pub message: String,
    /// What to do about it, unless the message says so.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub advice: Option<String>,
}

impl Finding {
    /// A finding without advice.
    pub fn new(kind: &str, message: impl Into<String>) -> Self {
        Self { kind: kind.to_owned(), message: message.into(), advice: None }
    }

    /// Adds what to do about it.
    #[must_use]
    pub fn with_advice(self, advice: impl Into<String>) -> Self {
        Self { advice: Some(advice.into()), ..self }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        self.advice.iter().try_for_each(|advice| write!(f, ": {advice}"))
    }
}
