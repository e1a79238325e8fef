use crate::backend::Backend;
use crate::closing::Holder;
use crate::saves::Writer;
use holdfast_api::KeyConfig;
use holdfast_api::key_url::label;
use holdfast_api::proxy::RouteInfo;
use hyper::header::{HeaderName, HeaderValue};
use std::sync::Arc;

const USERNAME: HeaderName = HeaderName::from_static("x-verified-username");
const USER_DATA: HeaderName = HeaderName::from_static("x-verified-user-data");
const BACKEND: HeaderName = HeaderName::from_static("x-verified-backend");
const SECRET: HeaderName = HeaderName::from_static("x-verified-secret");
const PROXY_SECRET: HeaderName = HeaderName::from_static("x-verified-proxy-secret");
/// The approximate memory use of a route, not counting its strings.
const FIXED_BYTES: usize = 512;

/// The backend that a token leads to, and the verified headers that its requests carry.
#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) backend: Arc<Backend>,
    /// The hash of the backend's key, which scopes the cookies that are set under `/TOKEN/`.
    pub(crate) key_id: String,
    /// The cluster's name, which is the host that requests must be sent to.
    pub(crate) cluster: String,
    /// If set, requests must be sent to this subdomain of the cluster.
    pub(crate) subdomain: Option<String>,
    /// Whether a route without a `subdomain` accepts only the cluster's own host, and no subdomain of it.
    pub(crate) exact_host: bool,
    /// For a key URL, the origins that may frame and call it.
    pub(crate) allowed_origins: Vec<String>,
    /// The `x-verified-…` headers that are the same for all requests.
    pub(crate) headers: Vec<(HeaderName, HeaderValue)>,
    /// The backend whose files must be saved before a response is sent, if the route requires that.
    pub(crate) writer: Option<Arc<Writer>>,
    /// Whether reads and upgraded connections also wait for file saves, and not only writes.
    pub(crate) saves_always: bool,
    /// The token's revocation signal, set by the route table. `None` if the token cannot be revoked.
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
        // Set the header even if empty, to overwrite the previous backend's secret when a request is retried.
        headers.push((PROXY_SECRET, header_value(info.proxy_secret.as_deref().unwrap_or_default())));
        // A controller of version 0.7 sends no key id, so derive one from the backend id instead.
        let of_backend =
            || KeyConfig { name: info.backend_id.clone(), namespace: "\0".into(), tag: String::new() };
        Self {
            backend,
            key_id: info.key_id.unwrap_or_else(|| label(&of_backend())),
            holder: None,
            cluster: info.cluster,
            subdomain: info.subdomain,
            exact_host: info.exact_host,
            allowed_origins: info.allowed_origins,
            headers,
            saves_always: info.saves_always,
            writer: info
                .save_token
                .map(|save_token| Arc::new(Writer { backend: info.backend_id, save_token })),
        }
    }

    /// Returns whether a request to `host` may use this route. The host must be the cluster or a subdomain of
    /// it, and must match the route's subdomain if it has one or [`Self::exact_host`] is set.
    ///
    /// Clients omit their scheme's default port, so the comparison ignores `:80` if the cluster's name ends
    /// with it. Otherwise it ignores `:443`, since a cluster without a port is reached by HTTPS.
    pub(crate) fn allows_host(&self, host: &HeaderValue) -> bool {
        self.allows_host_of(&self.cluster, host)
    }

    /// Like [`Self::allows_host`], but for the cluster name `cluster`, which may be an alias.
    pub(crate) fn allows_host_of(&self, cluster: &str, host: &HeaderValue) -> bool {
        let Ok(host) = host.to_str() else { return false };
        let implied = if cluster.ends_with(":80") { ":80" } else { ":443" };
        let without_port = |name: &str| name.strip_suffix(implied).unwrap_or(name).to_ascii_lowercase();
        let host = without_port(host);
        let cluster = without_port(cluster);
        let Some(before) = host.strip_suffix(&cluster) else { return false };
        match (before.strip_suffix('.'), &self.subdomain) {
            (None, None) => before.is_empty(),
            (None, Some(_)) => false,
            (Some(_), None) => !self.exact_host,
            (Some(named), Some(subdomain)) => named.eq_ignore_ascii_case(subdomain),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        let headers = self.headers.iter().map(|(_, value)| value.len());
        FIXED_BYTES + headers.chain(self.allowed_origins.iter().map(String::len)).sum::<usize>()
    }
}

/// Converts `text` to a header value. Control characters, which controllers should have rejected, become
/// spaces, since omitting the header could make a user anonymous.
fn header_value(text: &str) -> HeaderValue {
    HeaderValue::from_bytes(text.as_bytes()).unwrap_or_else(|_| {
        let clean = text.replace(char::is_control, " ");
        HeaderValue::from_bytes(clean.as_bytes()).unwrap_or_else(|_| HeaderValue::from_static(""))
    })
}

/// Escapes the non-ASCII characters in `json`, so that no backend has to guess a header's encoding.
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
pub(crate) mod tests {
    use super::*;
    use serde_json::json;

    /// The plainest route to a backend.
    pub(crate) fn info(backend: &str) -> RouteInfo {
        RouteInfo {
            backend_id: backend.into(),
            address: "127.0.0.1:1".parse().unwrap(),
            secret_token: "secret".into(),
            cluster: "c".into(),
            user: None,
            user_data: None,
            subdomain: None,
            ttl_ms: None,
            exact_host: false,
            save_token: None,
            saves_always: false,
            proxy_secret: None,
            allowed_origins: Vec::new(),
            key_id: None,
            holder: None,
        }
    }

    pub(crate) fn route_of(info: RouteInfo) -> Route {
        let backend = Arc::new(Backend::new(info.backend_id.clone(), info.address));
        Route::new(info, backend)
    }

    fn route(cluster: &str, subdomain: Option<&str>) -> Route {
        route_of(RouteInfo {
            cluster: cluster.into(),
            subdomain: subdomain.map(str::to_owned),
            ..info("ba-1")
        })
    }

    fn headers(user: &str, data: serde_json::Value) -> Vec<(HeaderName, HeaderValue)> {
        route_of(RouteInfo { user: Some(user.into()), user_data: Some(data), ..info("ba-1") }).headers
    }

    #[test]
    fn a_route_is_valid_for_its_cluster_and_subdomain_alone() {
        for (host, cluster, subdomain, allowed) in [
            ("c.example", "c.example", None, true),
            ("C.Example:443", "c.example", None, true),
            ("c.example", "c.example:443", None, true),
            ("c.example", "c.example:80", None, true),
            ("s.c.example:80", "c.example:80", Some("s"), true),
            ("c.example:80", "c.example", None, false),
            ("c.example:443", "c.example:80", None, false),
            ("any.c.example", "c.example", None, true),
            ("evilc.example", "c.example", None, false),
            ("c.example:81", "c.example", None, false),
            ("c.example", "c.example:81", None, false),
            ("s.c.example:81", "c.example:81", Some("s"), true),
            ("S.c.example", "c.example", Some("s"), true),
            ("c.example", "c.example", Some("s"), false),
            ("t.c.example", "c.example", Some("s"), false),
            ("a.s.c.example", "c.example", Some("s"), false),
            ("", "c.example", None, false),
        ] {
            let host = HeaderValue::from_static(host);
            assert_eq!(
                route(cluster, subdomain).allows_host(&host),
                allowed,
                "{host:?} {cluster} {subdomain:?}"
            );
        }
    }

    #[test]
    fn a_tenants_backend_cannot_be_opened_under_the_subdomain_of_another() {
        let route = Route { exact_host: true, ..route("c.example", None) };
        let allows = |host| route.allows_host(&HeaderValue::from_static(host));
        assert!(allows("c.example") && !allows("shop.c.example"));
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
