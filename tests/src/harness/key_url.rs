//! Key URLs as a client other than a browser uses them, and what `test-backend` tells of its requests.

use super::http::{Answer, Http};
use super::wait::LONG;
use holdfast_api::key_url::PARAMETER;
use reqwest::{Method, RequestBuilder, Url};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use tokio::net::TcpStream;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::{WebSocketStream, client_async, tungstenite};

/// The `key_domain` of the tests' templates. It is never resolved: requests go to a proxy's address.
pub const KEY_DOMAIN: &str = "keys.test";
/// Lifetime of a key URL, which no run outlasts.
const TTL_MS: u64 = 30 * 24 * 3_600_000;

/// A WebSocket to a `test-backend`, through a proxy.
pub type KeySocket = WebSocketStream<TcpStream>;

/// The URL of a key.
#[derive(Debug, Clone)]
pub struct KeyUrl {
    /// The key's name.
    pub key: String,
    host: String,
    token: String,
}

impl KeyUrl {
    /// The body of a connect that asks for one.
    pub fn connect_body(key: &str, template: &str) -> Value {
        json!({"key": {"name": key}, "template": template, "key_url_ttl_ms": TTL_MS})
    }

    /// Reads the response to that connect.
    pub fn of(connected: &Answer) -> Self {
        let read = |body: Value| {
            let url = Url::parse(body["key_url"].as_str()?).ok()?;
            let token = url.query_pairs().find(|(name, _)| name == PARAMETER)?.1.into_owned();
            Some(Self {
                key: body["key"]["name"].as_str()?.to_owned(),
                host: url.authority().to_owned(),
                token,
            })
        };
        read(connected.ok()).unwrap_or_else(|| panic!("no key URL in {connected:?}"))
    }

    /// A POST gets a body, which the proxy must hold while the request waits.
    pub(crate) fn request(
        &self,
        http: &Http,
        proxy: SocketAddr,
        method: Method,
        path: &str,
    ) -> RequestBuilder {
        let has_body = method == Method::POST;
        let request = http.raw.request(method, format!("http://{proxy}{path}")).timeout(LONG);
        let request = request.header("host", &self.host).header("x-holdfast-token", &self.token);
        if has_body { request.body("a body") } else { request }
    }

    pub(crate) async fn open_socket(self, proxy: SocketAddr) -> Result<KeySocket, String> {
        let failed = |error: tungstenite::Error| error.to_string();
        let mut request = format!("ws://{}/socket", self.host).into_client_request().map_err(failed)?;
        request.headers_mut().insert("x-holdfast-token", self.token.parse().expect("a token in ASCII"));
        let stream = TcpStream::connect(proxy).await.map_err(|error| error.to_string())?;
        Ok(client_async(request, stream).await.map_err(failed)?.0)
    }
}

/// The `test-backend` that has responded to a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Responder {
    /// Its key's name.
    pub key: String,
    /// Its fencing token.
    pub token: u64,
    /// Its variable `VERSION`; empty if it has none.
    pub version: String,
}

impl Responder {
    /// An error unless a backend has responded.
    pub fn of(response: Result<Answer, String>) -> Result<Self, String> {
        let env: Value = response?.success()?;
        let text = |name: &str| env[name].as_str().unwrap_or_default().to_owned();
        let token = text("SESSION_BACKEND_FENCING_TOKEN").parse().expect("a fencing token");
        Ok(Self { key: text("SESSION_BACKEND_KEY"), token, version: text("VERSION") })
    }
}

/// How often each path has reached the backends whose `REQUESTS` is this file. The drones' probes of `/` are left out.
pub fn deliveries(file: &Path) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    for path in std::fs::read_to_string(file).unwrap_or_default().lines().filter(|path| *path != "/") {
        *counts.entry(path.to_owned()).or_default() += 1;
    }
    counts
}
