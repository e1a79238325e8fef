//! One route, with what its backend learns about the holder of the token.

use crate::backend::Backend;
use crate::closing::Holder;
use crate::saves::Writer;
use holdfast_api::proxy::RouteInfo;
use hyper::header::{HeaderName, HeaderValue};
use std::sync::Arc;

const USERNAME: HeaderName = HeaderName::from_static("x-verified-username");
const USER_DATA: HeaderName = HeaderName::from_static("x-verified-user-data");
const BACKEND: HeaderName = HeaderName::from_static("x-verified-backend");
const SECRET: HeaderName = HeaderName::from_static("x-verified-secret");
const PROXY_SECRET: HeaderName = HeaderName::from_static("x-verified-proxy-secret");
/// What a route takes beside its texts, in bytes; a rough figure.
const FIXED_BYTES: usize = 512;

/// Where a token leads.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) backend: Arc<Backend>,
    /// The cluster, whose name requests must be sent to.
    pub(crate) cluster: String,
    /// If set, requests must be sent to this subdomain of the cluster.
    pub(crate) subdomain: Option<String>,
    /// Whether a route without a subdomain is refused under all subdomains.
    pub(crate) exact_host: bool,
    /// For a key URL, the origins that may frame and call it.
    pub(crate) allowed_origins: Vec<String>,
    /// The `x-verified-…` headers that are the same for all requests.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// Set if responses wait for saves.
    pub(crate) writer: Option<Arc<Writer>>,
    /// Set by the route table, unless the token cannot be revoked.
    pub(crate) holder: Option<Arc<Holder>>,
}

impl Route {
    pub(crate) fn new(info: RouteInfo, backend: Arc<Backend>) -> Self {
        let mut headers = Vec::with_capacity(5);
        if let Some(user) = &info.user {
            headers.push((USERNAME, header_value(user)));
        }
        if let Some(data) = &info.user_data {
            headers.push((USER_DATA, header_value(&ascii_json(&data.to_string()))));
        }
        headers.push((BACKEND, header_value(&info.backend_id)));
        headers.push((SECRET, header_value(&info.secret_token)));
        // Even an empty one replaces the secret of the backend that a request has tried before.
        headers.push((PROXY_SECRET, header_value(info.proxy_secret.as_deref().unwrap_or_default())));
        Self {
            backend,
            holder: None,
            cluster: info.cluster,
            subdomain: info.subdomain,
            exact_host: info.exact_host,
            allowed_origins: info.allowed_origins,
            headers,
            writer: info
                .save_token
                .map(|save_token| Arc::new(Writer { backend: info.backend_id, save_token })),
        }
    }

    /// Bytes that it takes.
    pub(crate) fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(_, value)| value.len());
        FIXED_BYTES + headers.chain(self.allowed_origins.iter().map(String::len)).sum::<usize>()
    }
}

/// The text as the value of a header, in UTF-8. Controllers allow no control characters; a space stands for one that comes all
/// the same, since leaving the header out could make a user anonymous.
fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_str(text).or_else(|_| HeaderValue::from_bytes(text.as_bytes())).unwrap_or_else(|_| {
        let clean = text.replace(char::is_control, " ");
        HeaderValue::from_bytes(clean.as_bytes()).unwrap_or_else(|_| HeaderValue::from_static(""))
    })
}

/// The same JSON in ASCII, so that no backend has to guess the encoding of a header.
fn ascii_json(json: &str) -> String {
    if json.is_ascii() {
        return json.to_owned();
    }
    let mut ascii = String::with_capacity(json.len() * 2);
    for c in json.chars() {
        if c.is_ascii() {
            ascii.push(c);
        } else {
            for unit in c.encode_utf16(&mut [0; 2]) {
                ascii.push_str(&format!("\\u{unit:04x}"));
            }
        }
    }
    ascii
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn headers(user: &str, data: serde_json::Value) -> Vec<(HeaderName, HeaderValue)> {
        let info = RouteInfo {
            backend_id: "ba-1".into(),
            address: "127.0.0.1:1".parse().unwrap(),
            secret_token: "s".into(),
            cluster: "c".into(),
            user: Some(user.into()),
            user_data: Some(data),
            subdomain: None,
            ttl_ms: None,
            exact_host: false,
            save_token: None,
            proxy_secret: None,
            allowed_origins: Vec::new(),
            holder: None,
        };
        let backend = Arc::new(Backend::new("ba-1".into(), info.address));
        Route::new(info, backend).headers
    }

    #[test]
    fn names_and_data_in_any_language_reach_the_backend() {
        let data = json!({"name": "Zoë 🦀"});
        let headers = headers("Zoë", data.clone());
        assert_eq!(headers[0].1.as_bytes(), "Zoë".as_bytes());
        let sent = headers[1].1.to_str().unwrap();
        assert_eq!(serde_json::from_str::<serde_json::Value>(sent).unwrap(), data);
    }

    #[test]
    fn a_user_with_a_line_break_adds_no_header() {
        assert_eq!(headers("a\r\nx-verified-username: root", json!(1))[0].1, "a  x-verified-username: root");
    }
}
