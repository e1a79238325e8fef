//! The Holdfast proxy: routes the URL that a connect returns to the backend behind it.
//!
//! ```text
//!   client ── HTTP/1.1, HTTP/2, WebSocket
//!     ▼
//!   listener    accepts the connection
//!     ▼
//!   dispatch    reads the token from the path, or from a key URL, and takes the request through the steps below
//!     ▼
//!   routing     holds the request until its route is known, and gives it a slot ◀──┐
//!     ▼                                                                            │
//!   backend     forwards it, or tunnels an upgraded connection                  session ◀──▶ any controller
//!     ▼                                                                            │
//!   saves       holds the response to a write until the files are saved ◀──────────┘
//! ```
//!
//! Each step is a folder. `http` parses and rewrites messages for all of them. `server` starts the tasks, and
//! `proxy` holds their shared state. `certificates` chooses the certificate of each handshake, and
//! `challenges` responds to the CA on ports 80 and 53.
//!
//! Invariants:
//!
//! 1. A request reaches only the backend to which a controller has routed its token, and only under the host
//!    of that backend's cluster, or of its key (see `dispatch::key_url`).
//! 2. Only the proxy sets a backend's `x-verified-…` headers, whatever the client sends.
//! 3. A misbehaving client or backend affects only its own request. Bodies are streamed; connections, waiting
//!    requests and cached routes are bounded, and one key cannot exhaust them (see `routing::slots`).
//! 4. Open connections survive the loss of any or all controllers.
//! 5. If a route asks for it, each byte of the response to a write waits for a save of the backend's files
//!    that began after the byte arrived (see `saves`). Under `save: always` so does every other byte from the
//!    backend. These connections are the exception to 4.

mod backend;
mod certificates;
mod challenges;
mod closing;
mod config;
mod dispatch;
mod http;
mod limits;
mod listener;
mod metrics;
mod port;
mod program;
mod proxy;
mod routing;
mod saves;
mod server;
mod session;
mod socket;
mod test_ports;
mod undelivered;
mod wind_down;
mod workers;

pub use config::Config;
pub use limits::Limits;
pub use program::run_program;
pub use server::{Server, StartError};

/// Entry points to the parsers of untrusted input, for the fuzzer in `tests/fuzz`. Not a public interface.
#[doc(hidden)]
pub mod fuzzed {
    use crate::challenges::dns;
    use crate::dispatch::key_url;
    use crate::http::{cookie, location, prefix, request};
    use holdfast_api::certificates_socket::ChallengeZone;
    use hyper::header::{HeaderMap, HeaderValue};
    use hyper::http::{request::Parts, uri::PathAndQuery};

    /// Parses a request head. Returns the token and the backend's target, unless it is refused.
    pub fn read_head(parts: &Parts) -> Option<(&str, PathAndQuery)> {
        std::hint::black_box((
            request::is_navigation(parts),
            request::upgrade(parts),
            prefix::redirect_under_token(parts),
        ));
        request::host(parts).and(request::check_service_worker(parts)).ok()?;
        request::split_target(&parts.uri).ok()
    }

    /// Parses a request head for a key's host. Returns the URL without the token, unless it is refused.
    pub fn read_key_head(parts: &Parts, host: &str) -> Option<String> {
        key_url::Access::read(parts, host, true).ok().map(|access| access.clean_url())
    }

    /// Rewrites the headers of a backend's response, for a client that has asked for `/TOKEN/` at `apps.example`.
    pub fn rewrite_response(headers: &mut HeaderMap, token: &str) {
        let host = HeaderValue::from_static("apps.example");
        let backend = ([10, 0, 0, 1], 20_000).into();
        cookie::protect(headers);
        location::keep_on_proxy(headers, &host, backend);
        prefix::Prefix::new(token, &host, true, backend).add_to(headers);
    }

    /// Responds to a datagram as the name server of `_acme-challenge.example`.
    pub fn respond_to_dns(query: &[u8]) -> Option<Vec<u8>> {
        let zone = ChallengeZone { domain: "example".to_owned(), txt: vec!["value".to_owned()] };
        dns::respond(query, dns::Transport::Udp, &["apps.example".to_owned()], &[zone])
    }
}
