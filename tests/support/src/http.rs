//! HTTP clients for servers on this machine. They ignore proxy variables, and trust no CA.

use holdfast_tls::ClientTls;

/// A builder, for a test that needs other settings.
#[expect(clippy::disallowed_methods, reason = "it sets the TLS configuration")]
pub fn builder() -> reqwest::ClientBuilder {
    reqwest::Client::builder().tls_backend_preconfigured(ClientTls::without_cas().config()).no_proxy()
}

/// A client with its own connections.
pub fn client() -> reqwest::Client {
    builder().build().expect("an HTTP client")
}
