//! Why an attempt failed, classified by what the caller must do next.

use instant_acme::{Error, Problem};
use std::time::Duration;

const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";
/// Maximum characters to quote from an ACME problem's type, and from its details.
const QUOTED_CHARS_MAX: usize = 1024;

/// An ACME failure. The text is shown to operators and may quote the CA, so truncate it before storing it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AcmeError {
    /// The host name's DNS records or ports do not lead to the proxies. The CA has not been contacted.
    #[error("{0}")]
    Precheck(String),
    /// This machine cannot reach the CA or its own name server. Another machine may.
    #[error("{0}")]
    Unreachable(String),
    /// The CA is busy, slow or enforces a rate limit. An order that has begun can be resumed.
    #[error("{reason}")]
    Deferred { reason: String, retry_after: Option<Duration> },
    /// The CA no longer accepts the account, so a new one is needed.
    #[error("{0}")]
    AccountGone(String),
    /// The account is not authorised for the request. A deactivated account also gets this error.
    #[error("{0}")]
    Unauthorized(String),
    /// The validation has failed, because the CA could not connect to the address that it chose.
    #[error("{0}")]
    NotConnected(String),
    /// The order has failed permanently.
    #[error("{0}")]
    Refused(String),
}

fn kind_of(problem: &Problem) -> &str {
    problem.r#type.as_deref().unwrap_or("error").trim_start_matches(PROBLEM_PREFIX)
}

pub(crate) fn describe(problem: &Problem) -> String {
    let nested = problem.subproblems.iter().filter_map(|nested| nested.detail.as_deref());
    let details: Vec<_> = problem.detail.as_deref().into_iter().chain(nested).collect();
    format!(
        "the CA reports {:.QUOTED_CHARS_MAX$}: {:.QUOTED_CHARS_MAX$}",
        kind_of(problem),
        details.join("; ")
    )
}

impl AcmeError {
    pub(crate) fn of_validation(problem: &Problem) -> Self {
        match kind_of(problem) {
            "connection" => Self::NotConnected(describe(problem)),
            _ => Self::Refused(describe(problem)),
        }
    }
}

impl From<Error> for AcmeError {
    fn from(error: Error) -> Self {
        match error {
            Error::Api(problem) => {
                let reason = describe(&problem);
                match kind_of(&problem) {
                    "accountDoesNotExist" => Self::AccountGone(reason),
                    "unauthorized" => Self::Unauthorized(reason),
                    // Retry later. `orderNotReady` and `conflict` mean that two controllers raced.
                    "badNonce" | "rateLimited" | "orderNotReady" | "conflict" => {
                        Self::Deferred { reason, retry_after: None }
                    }
                    _ => Self::Refused(reason),
                }
            }
            Error::Timeout(next) => Self::Deferred {
                reason: "the CA is still processing the order".to_owned(),
                retry_after: next.map(|next| next.saturating_duration_since(std::time::Instant::now())),
            },
            Error::Other(other) => match other.downcast::<Self>() {
                Ok(from_transport) => *from_transport,
                Err(other) => Self::Refused(format!("the CA's response is invalid: {other}")),
            },
            // Treat invalid JSON as unreachable, since it is typically a firewall's error page.
            Error::Json(error) => Self::Unreachable(format!(
                "the CA's response is not ACME ({error}); check the URL of --acme-directory"
            )),
            other => Self::Refused(format!("the exchange with the CA failed: {other}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_problem_is_quoted_in_part() {
        let long = "x".repeat(100_000);
        let problem = serde_json::from_value(serde_json::json!({"type": long, "detail": long})).unwrap();
        assert!(describe(&problem).len() < 3 * QUOTED_CHARS_MAX);
    }
}
