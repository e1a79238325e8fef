//! Rewrites redirects that would bypass the proxy by pointing at a backend's own port.

use holdfast_api::drone::CONTAINER_PORT;
use hyper::header::{self, HeaderMap, HeaderValue};
use std::net::SocketAddr;

/// Splits an `http://`, `https://` or `//` URL into its authority and the rest.
pub(crate) fn split_authority(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once("//")?;
    let is_web = ["", "http:", "https:"].iter().any(|web| scheme.eq_ignore_ascii_case(web));
    is_web.then(|| rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len())))
}

/// Returns the path of `url` if it points at the backend's own port. nginx, for example, builds such URLs
/// from the client's `host` and its own port.
pub(crate) fn path_at_backend<'a>(url: &'a str, host: &HeaderValue, backend: SocketAddr) -> Option<&'a str> {
    let (authority, path) = split_authority(url)?;
    let (name, port) = authority.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let host = host.to_str().unwrap_or_default();
    let asked = host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(name, _)| name);
    let is_asked = name.eq_ignore_ascii_case(asked);
    let is_local =
        ["localhost", "127.0.0.1", "[::1]", "0.0.0.0"].iter().any(|own| own.eq_ignore_ascii_case(name));
    let is_published = authority.parse() == Ok(backend) || (port == backend.port() && (is_asked || is_local));
    // Port 8080, on which a backend listens inside its container, counts only in an `http:` URL of the
    // requested host, and not if that host is local. An `https:` URL with that port leads to a proxy, and
    // `localhost:8080` may be another program's sign-in callback.
    let is_in_container = port == CONTAINER_PORT && is_asked && !is_local && url.starts_with("http:");
    (is_published || is_in_container).then_some(path)
}

/// Rewrites a `Location` that points at the backend's own port, as a scheme-relative URL of the proxy.
pub(crate) fn keep_on_proxy(headers: &mut HeaderMap, host: &HeaderValue, backend: SocketAddr) {
    let corrected = |location: &HeaderValue| {
        let path = path_at_backend(str::from_utf8(location.as_bytes()).ok()?, host, backend)?;
        HeaderValue::from_bytes(format!("//{}{path}", host.to_str().ok()?).as_bytes()).ok()
    };
    if let Some(location) = headers.get(header::LOCATION).and_then(corrected) {
        headers.insert(header::LOCATION, location);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_backends_own_port_is_replaced() {
        for (host, sent, expected) in [
            ("k.example", "http://K.example:4000/dä/?q#f", "//k.example/dä/?q#f"),
            ("k.example:81", "http://k.example:4000//other.example", "//k.example:81//other.example"),
            ("k.example", "http://10.0.0.5:4000/a", "//k.example/a"),
            ("k.example", "http://localhost:4000", "//k.example"),
            ("[::1]", "http://[::1]:4000/a", "//[::1]/a"),
            ("k.example:81", "http://k.example:8080/a", "//k.example:81/a"),
            ("k.example", "https://k.example:8080/a", "https://k.example:8080/a"),
            ("k.example", "http://localhost:8080/a", "http://localhost:8080/a"),
            ("localhost:81", "http://localhost:8080/a", "http://localhost:8080/a"),
            ("k.example", "http://k.example:4001/a", "http://k.example:4001/a"),
            ("k.example", "http://other.example:4000/a", "http://other.example:4000/a"),
            ("k.example", "/a?next=http://k.example:4000/", "/a?next=http://k.example:4000/"),
        ] {
            let mut headers = HeaderMap::from_iter([(header::LOCATION, sent.as_bytes().try_into().unwrap())]);
            keep_on_proxy(&mut headers, &HeaderValue::from_static(host), "10.0.0.5:4000".parse().unwrap());
            assert_eq!(headers[header::LOCATION].as_bytes(), expected.as_bytes(), "{sent}");
        }
    }
}
