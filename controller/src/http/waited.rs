//! How long one attempt of a request waits, given how long its client has waited in earlier ones.

use crate::error::Failure;
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use holdfast_api::http::WAITED_HEADER;
use holdfast_api::limits::{WAIT_MS_MAX, WAIT_SLICE_MS};

/// The header [`WAITED_HEADER`]: how many milliseconds the client has waited in earlier attempts. A client
/// that sends it retries until its `wait_ms` is used up, so each attempt may be kept short.
#[derive(Debug, Clone, Copy)]
pub struct Waited(pub Option<u64>);

impl Waited {
    /// Returns how many milliseconds of the total `wait_ms` this attempt may wait.
    pub fn attempt_wait_ms(self, wait_ms: u64) -> u64 {
        match self.0 {
            Some(waited_ms) => wait_ms.saturating_sub(waited_ms).min(WAIT_SLICE_MS),
            None => wait_ms.min(WAIT_MS_MAX),
        }
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Waited {
    type Rejection = Failure;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Failure> {
        let Some(value) = parts.headers.get(WAITED_HEADER) else { return Ok(Self(None)) };
        match value.to_str().ok().and_then(|text| text.parse().ok()) {
            Some(waited_ms) => Ok(Self(Some(waited_ms))),
            None => Err(Failure::invalid(WAITED_HEADER, "must be a whole number of milliseconds")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_attempt_waits_for_what_is_left_and_at_most_one_slice() {
        for (waited, whole, share) in [
            (None, 90_000, 90_000),
            (None, u64::MAX, 120_000),
            (Some(0), u64::MAX, 20_000),
            (Some(3_000), 5_000, 2_000),
            (Some(u64::MAX), 5_000, 0),
        ] {
            assert_eq!(Waited(waited).attempt_wait_ms(whole), share, "{waited:?} of {whole}");
        }
    }
}
