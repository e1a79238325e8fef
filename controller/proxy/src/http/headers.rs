//! The headers that the proxy does not forward. [`crate::http::request`] explains why.

use holdfast_api::headers::remove_connection_headers;
use hyper::header::{self, HeaderMap, HeaderName, HeaderValue};

/// The header with the machine-readable reason for a refusal by the proxy.
pub(crate) const ERROR: &str = "x-holdfast-error";

/// Returns whether a backend could mistake `name` for a header that only the proxy may set or read.
fn is_reserved(name: &HeaderName) -> bool {
    /// Prefixes of the reserved header names, without separators.
    const RESERVED: [&[u8]; 10] = [
        b"xholdfasttoken",
        b"xholdfastwake",
        b"xholdfasterror",
        b"xverified",
        b"xforwarded",
        b"xrequestid",
        b"xrealip",
        b"forwarded",
        b"contentlength",
        b"transferencoding",
    ];
    let name = name.as_str().as_bytes();
    if !matches!(name.first(), Some(b'x' | b'f' | b'c' | b't')) {
        return false;
    }
    let letters = || name.iter().copied().filter(u8::is_ascii_alphanumeric);
    RESERVED.iter().any(|reserved| letters().take(reserved.len()).eq(reserved.iter().copied()))
}

pub(crate) fn remove_reserved(headers: &mut HeaderMap) {
    let reserved: Vec<HeaderName> = headers.keys().filter(|name| is_reserved(name)).cloned().collect();
    for name in reserved {
        headers.remove(name);
    }
}

/// Removes hop-by-hop headers except `Trailer`, since hyper sends only the trailers named there.
pub(crate) fn remove_hop_headers(headers: &mut HeaderMap) {
    let trailers: Vec<HeaderValue> = headers.get_all(header::TRAILER).iter().cloned().collect();
    remove_connection_headers(headers);
    for names in trailers {
        headers.append(header::TRAILER, names);
    }
}

/// Returns whether `value` contains `word`, ignoring case.
pub(crate) fn mentions(value: &[u8], word: &str) -> bool {
    value.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word.as_bytes()))
}

pub(crate) fn remove_values(headers: &mut HeaderMap, name: &'static str, is_removed: impl Fn(&[u8]) -> bool) {
    let kept: Vec<_> =
        headers.get_all(name).iter().filter(|value| !is_removed(value.as_bytes())).cloned().collect();
    headers.remove(name);
    for value in kept {
        headers.append(name, value);
    }
}
