//! TLS for all connections of Holdfast.
//!
//! This crate is internal. Its items may change, unless `holdfast-client` re-exports them.
//!
//! ```text
//!   PEM files ──▶ Reloading ──┬──▶ ServerTls    serves clients: the API, the proxy
//!        ▲                    └──▶ PeerTls      connects controllers; both sides show a certificate
//!        └─ read again when they change, and on SIGHUP
//!   PEM files ──────────────────▶ ClientTls    connects to controllers; reads its CAs again at a handshake
//! ```
//!
//! Invariants:
//!
//! 1. Unusable certificates never replace the current ones, and a reload leaves open connections alone.
//! 2. A [`Stream`] without TLS adds no copy, allocation or system call to its socket.
//! 3. The same problem always has the same text, so that logs can suppress repeats.

#[cfg(any(test, feature = "authority"))]
pub mod authority;
mod bundle;
mod client;
mod error;
mod files;
mod peer;
mod presented;
mod reload;
mod server;
mod stream;
pub mod tcp;
mod trust;

pub use bundle::{Bundle, wildcard_of};
pub use client::ClientTls;
pub use error::{TlsError, explain, failure_reason, root_cause};
pub use files::expiry;
pub use peer::{PeerFiles, PeerTls, check_names};
pub use presented::presented_chain;
pub use reload::{Reload, Reread, keep_fresh, reload_interval};
pub use server::{ClientHello, ServerFiles, ServerTls};
pub use stream::Stream;
pub use tokio_rustls::rustls::pki_types::CertificateDer;
pub use trust::{certificates_in, check_chain};
