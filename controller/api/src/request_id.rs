//! Request ids (`x-request-id`), which callers supply to find their requests in logs.

use crate::http::REQUEST_ID_HEADER;
use holdfast_types::FieldError;
use http::HeaderMap;

/// Longest id, in bytes. A UUID and a W3C `traceparent` fit.
const BYTES_MAX: usize = 64;

/// Checks that `id` is safe to log without escaping.
pub fn check(field: &'static str, id: &str) -> Result<(), FieldError> {
    let is_plain = id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
    if is_plain && (1..=BYTES_MAX).contains(&id.len()) {
        return Ok(());
    }
    Err(FieldError::new(field, format!("must be 1 to {BYTES_MAX} letters, digits, '-', '_', '.' or ':'")))
}

/// Returns the request's id. An invalid id is ignored, not refused, since a load balancer may have set it.
pub fn of(headers: &HeaderMap) -> Option<&str> {
    headers.get(REQUEST_ID_HEADER)?.to_str().ok().filter(|id| check(REQUEST_ID_HEADER, id).is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_that_could_mislead_the_reader_of_a_log_is_ignored() {
        let (longest, too_long) = ("a".repeat(BYTES_MAX), "a".repeat(BYTES_MAX + 1));
        for (id, is_taken) in
            [("order-7", true), (&longest, true), (&too_long, false), ("", false), ("a who=bob", false)]
        {
            let mut headers = HeaderMap::new();
            headers.insert(REQUEST_ID_HEADER, id.parse().unwrap());
            assert_eq!(of(&headers), is_taken.then_some(id));
        }
    }
}
