//! The resolver for HTTP clients, and lookups by URL.

use crate::cache::{Entry, SYSTEM};
use holdfast_tls::ClientTls;
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::{ClientBuilder, Url};
use std::sync::Arc;
use std::time::Duration;

const PREFETCH_INTERVAL: Duration = Duration::from_secs(30);

struct Cached;

impl Resolve for Cached {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(SYSTEM.resolve(name.as_str()).await?.into_iter()) as Addrs) })
    }
}

/// Returns a builder for an HTTP client that uses this resolver. The client tries a family's addresses in
/// turn, dividing `connect_timeout` among them so that a dead address cannot hide the others.
#[expect(clippy::disallowed_methods, reason = "it sets the TLS configuration")]
pub fn client(tls: &ClientTls, connect_timeout: Duration) -> ClientBuilder {
    reqwest::Client::builder()
        .tls_backend_preconfigured(tls.config())
        .dns_resolver(Arc::new(Cached))
        .connect_timeout(connect_timeout)
}

fn name_in(url: &str) -> Option<String> {
    Url::parse(url).ok()?.domain().map(str::to_owned)
}

/// Looks up the name in a URL in the background, unless that was done in the last 30 s. Call it regularly for every URL that may
/// be needed when the name server is down.
pub fn prefetch_dns(url: &str) {
    if let Some(name) = name_in(url)
        && SYSTEM.inspect(&name, |entry| entry.began.elapsed() >= PREFETCH_INTERVAL).unwrap_or(true)
    {
        SYSTEM.refresh(&name);
    }
}

/// Returns whether the first lookup of `url`'s host is still running, which would explain a failed connect.
pub fn awaits_first_lookup(url: &str) -> bool {
    let is_first = |entry: &Entry| entry.addresses.is_empty() && entry.error.is_none();
    name_in(url).and_then(|name| SYSTEM.inspect(&name, is_first)).unwrap_or(false)
}
