//! The format of key URLs: `https://LABEL.KEY_DOMAIN/?holdfast-token=TOKEN`.

use holdfast_types::names::{check_cluster, check_subdomain};
use holdfast_types::{FieldError, KeyConfig};
use sha2::{Digest, Sha256};
use std::fmt;

/// The query parameter that carries the token.
pub const PARAMETER: &str = "holdfast-token";
/// Longest token, in bytes. Browsers drop a cookie whose name and value exceed 4096.
pub const TOKEN_BYTES_MAX: usize = 4000;
/// Length of the DNS label that identifies a key in its URL: 128 bits in base32.
pub const LABEL_BYTES: usize = 26;

/// Returns a key's label, which is also its backends' `HOLDFAST_KEY_ID`: 128 bits of the SHA-256 of namespace
/// and name, each prefixed by its length as a big-endian `u32`.
pub fn label(key: &KeyConfig) -> String {
    let mut hash = Sha256::new();
    for part in [&key.namespace, &key.name] {
        hash.update(u32::try_from(part.len()).unwrap_or(u32::MAX).to_be_bytes());
        hash.update(part);
    }
    data_encoding::BASE32_NOPAD.encode(&hash.finalize()[..16]).to_ascii_lowercase()
}

/// Returns whether `text` has the shape of a [`label`], ignoring case.
pub fn is_label(text: &str) -> bool {
    text.len() == LABEL_BYTES
        && text.bytes().all(|byte| matches!(byte.to_ascii_lowercase(), b'a'..=b'z' | b'2'..=b'7'))
}

/// Normalises `HOST[:PORT]` as browsers do for cookies: lower case, without the port or a trailing dot.
pub fn host_name(authority: &str) -> String {
    let with_port = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
    with_port.map_or(authority, |(name, _)| name).trim_end_matches('.').to_ascii_lowercase()
}

/// Checks `HOST[:PORT]`, where the host is a DNS name short enough to be prefixed with a key's label.
pub fn check_key_domain(field: &'static str, value: &str) -> Result<(), FieldError> {
    let host = host_name(value);
    let is_name = host.split('.').all(|label| check_subdomain(field, label).is_ok())
        && host.parse::<std::net::IpAddr>().is_err()
        && host.len() + LABEL_BYTES < 253;
    if is_name && check_cluster(field, value).is_ok() {
        return Ok(());
    }
    Err(FieldError::new(
        field,
        format!("must be a DNS name with an optional port, such as keys.example.com, got \"{value:.64}\""),
    ))
}

/// Returns whether `host` looks like a key URL's host: `LABEL.DOMAIN`, but not `cluster` or `LABEL.cluster`.
/// Any domain matches, so that a proxy refuses connection-token URLs on every host that could be a key's.
pub fn is_key_host(host: &str, cluster: &str) -> bool {
    let Some((label, domain)) = host.split_once('.') else { return false };
    is_label(label) && ![host_name(host), host_name(domain)].contains(&host_name(cluster))
}

/// A proxy's query about a key URL token. It is sent as `VERB/HOST/TOKEN` in the `token` field of a
/// [`crate::proxy::RouteInfoRequest`]. The slashes tell it apart from a connection token, which has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Question<'a> {
    /// The kind of lookup.
    pub verb: Verb,
    /// The [`host_name`] of the request.
    pub host: &'a str,
    /// The token as the client sent it. Empty to look up the key that owns `host`.
    pub token: &'a str,
}

/// The kind of lookup that a [`Question`] requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Returns the route, starting the key if it is free.
    Start,
    /// Returns the route, or [`crate::proxy::NoRoute::Asleep`] if the key would have to be started.
    Find,
    /// Only validates the token. The reply is [`crate::proxy::MessageToProxy::TokenValid`].
    Check,
}

impl Verb {
    fn text(self) -> &'static str {
        match self {
            Self::Start => "start",
            Self::Find => "find",
            Self::Check => "check",
        }
    }
}

impl<'a> Question<'a> {
    /// Parses `VERB/HOST/TOKEN`. Returns `None` if `text` is a plain connection token.
    pub fn parse(text: &'a str) -> Option<Self> {
        let (verb, rest) = text.split_once('/')?;
        let verb = [Verb::Start, Verb::Find, Verb::Check].into_iter().find(|known| known.text() == verb)?;
        let (host, token) = rest.split_once('/')?;
        Some(Self { verb, host, token })
    }
}

impl fmt::Display for Question<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.verb.text(), self.host, self.token)
    }
}
