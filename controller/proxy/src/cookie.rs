//! The cookie that holds a key URL's token, which backends neither see nor set. No IO in here.

use crate::headers::{mentions, remove_values};
use hyper::header::{self, HeaderMap, HeaderValue};

/// With this prefix, browsers accept it only from the host itself, and not from a sibling.
const NAME: &str = "__Host-holdfast";

/// Other cookies may hold any bytes.
fn pairs(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let lines = headers.get_all(header::COOKIE).iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b';')).map(<[u8]>::trim_ascii)
}

/// Its value. Of two, one was planted, so neither counts.
pub(crate) fn read(headers: &HeaderMap) -> Option<&str> {
    let mut values = pairs(headers).filter_map(|pair| pair.strip_prefix(NAME.as_bytes())?.strip_prefix(b"="));
    str::from_utf8(values.next().filter(|_| values.next().is_none())?).ok()
}

/// The value of `Set-Cookie`.
pub(crate) fn write(token: &str, expires_in_ms: u64) -> String {
    format!(
        "{NAME}={token}; Max-Age={}; Path=/; Secure; HttpOnly; SameSite=Lax",
        expires_in_ms.div_ceil(1000)
    )
}

/// Removes it from a request.
pub(crate) fn hide(headers: &mut HeaderMap) {
    let others = pairs(headers).filter(|pair| !mentions(pair, NAME)).collect::<Vec<_>>().join(&b"; "[..]);
    match HeaderValue::from_bytes(&others) {
        Ok(others) if !others.is_empty() => headers.insert(header::COOKIE, others),
        _ => headers.remove(header::COOKIE),
    };
}

/// Removes what could set it from a response's headers or trailers. The name counts anywhere, because browsers send the value
/// of a nameless cookie as if it were a pair.
pub(crate) fn protect(headers: &mut HeaderMap) {
    remove_values(headers, "set-cookie", |value| mentions(value, NAME));
}
