//! Keeps a redirect from leading past the proxy, to a backend's own port. No IO in here.

use holdfast_api::drone::CONTAINER_PORT;
use hyper::header::{self, HeaderMap, HeaderValue};
use std::net::SocketAddr;

/// The authority of an `http://`, `https://` or `//` URL, and what follows it.
pub(crate) fn split_authority(url: &str) -> Option<(&str, &str)> {
    let (scheme, rest) = url.split_once("//")?;
    let is_web = ["", "http:", "https:"].iter().any(|web| scheme.eq_ignore_ascii_case(web));
    is_web.then(|| rest.split_at(rest.find(['/', '?', '#']).unwrap_or(rest.len())))
}

/// A `Host` header without its port.
fn host_name(host: &HeaderValue) -> &str {
    let host = host.to_str().unwrap_or_default();
    host.rsplit_once(':').filter(|(_, port)| !port.ends_with(']')).map_or(host, |(name, _)| name)
}

/// Whether an authority names the backend's own port. nginx, for one, joins that to the name in `host`, which the client has sent.
pub(crate) fn is_backend(authority: &str, host: &HeaderValue, backend: SocketAddr) -> bool {
    let Some((name, _)) = authority.rsplit_once(':').filter(|(_, port)| port.parse() == Ok(backend.port()))
    else {
        return false;
    };
    let asked = host_name(host);
    authority.parse() == Ok(backend)
        || ["localhost", "127.0.0.1", "0.0.0.0", asked].iter().any(|own| own.eq_ignore_ascii_case(name))
}

/// Whether an authority is a key's own name with the port inside a container. With any other name, that common port may belong to
/// another program, such as one on the user's `localhost` that waits for a sign-in.
fn is_container(authority: &str, key_host: &HeaderValue) -> bool {
    authority.rsplit_once(':').is_some_and(|(name, port)| {
        port.parse() == Ok(CONTAINER_PORT) && name.eq_ignore_ascii_case(host_name(key_host))
    })
}

/// Points a `Location` with the backend's own port at `host`, which is a key's. Without a scheme, the client keeps its own.
pub(crate) fn keep_on_proxy(headers: &mut HeaderMap, host: &HeaderValue, backend: SocketAddr) {
    let corrected = |location: &HeaderValue| {
        let location = str::from_utf8(location.as_bytes()).ok()?;
        let (authority, path) = split_authority(location)?;
        // A backend does not speak TLS, so with `https` that port is a proxy's.
        let is_own = is_backend(authority, host, backend)
            || (location.starts_with("http:") && is_container(authority, host));
        let public = host.to_str().ok().filter(|_| is_own)?;
        HeaderValue::try_from(format!("//{public}{path}")).ok()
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
            ("k.example", "http://k.example:4001/a", "http://k.example:4001/a"),
            ("k.example", "http://other.example:4000/a", "http://other.example:4000/a"),
            ("k.example", "/a?next=http://k.example:4000/", "/a?next=http://k.example:4000/"),
        ] {
            let mut headers = HeaderMap::from_iter([(header::LOCATION, sent.try_into().unwrap())]);
            keep_on_proxy(&mut headers, &HeaderValue::from_static(host), "10.0.0.5:4000".parse().unwrap());
            assert_eq!(headers[header::LOCATION].as_bytes(), expected.as_bytes(), "{sent}");
        }
    }
}
