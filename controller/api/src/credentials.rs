//! Which controllers a program talks to, and which access token each of them gets.
//!
//! A program is configured with some controller URLs, and learns the leader's and members' URLs from
//! responses. A response could be forged, so these rules apply:
//!
//! 1. A configured token is sent to the URL that it was configured with.
//! 2. A learned URL inherits the token of the controller that named it. That controller has the token
//!    already, so a forged response cannot steal any token. With `https` only the holder of the controller's
//!    certificate can respond. With `http` anyone on the path can read the token and alter the response, so
//!    use it only on trusted networks.
//! 3. An `https` controller cannot redirect to `http`. A wrongly advertised URL would otherwise expose the
//!    token and all later traffic.
//! 4. If tokens are in use, a learned URL that may not inherit one is not used at all.
//! 5. If an `http` URL responds with [`TLS_ONLY_HEADER`], the same host and port are added with `https`. The
//!    `http` URL stays in use, since the response may be forged, or TLS may be turned off again.

use crate::{AccessToken, ControllerUrl};
use std::collections::{BTreeMap, BTreeSet};

/// Response header with which a TLS-only controller rejects a plaintext request.
pub const TLS_ONLY_HEADER: &str = "x-holdfast-tls-only";
/// Maximum number of URLs whose token is remembered. A cluster has only a few, which rarely change.
const TOKENS_MAX: usize = 256;

/// The controllers that a program was given, and the access token for each URL.
#[derive(Debug, Clone, Default)]
pub struct Credentials {
    given: BTreeSet<String>,
    tokens: BTreeMap<String, AccessToken>,
}

impl Credentials {
    /// Collects the URLs and tokens of the configured controllers.
    pub fn new(given: &[ControllerUrl]) -> Self {
        let with_token = |url: &ControllerUrl| Some((url.as_str().to_owned(), url.token()?.clone()));
        Self {
            given: given.iter().map(|url| url.as_str().to_owned()).collect(),
            tokens: given.iter().filter_map(with_token).collect(),
        }
    }

    /// Returns the access token for the controller at `url`.
    pub fn token(&self, url: &str) -> Option<&AccessToken> {
        self.tokens.get(url)
    }

    /// Replaces the token `old` with `new` for every URL.
    pub fn replace(&mut self, old: &AccessToken, new: &AccessToken) {
        self.tokens.values_mut().filter(|token| *token == old).for_each(|token| token.clone_from(new));
    }

    /// Returns whether the URL `named`, learned from `from`, may be used. If so, it inherits `from`'s token.
    pub fn follow(&mut self, from: &str, named: &str) -> bool {
        if self.tokens.contains_key(named) {
            return true;
        }
        let is_downgrade = from.starts_with("https://") && !named.starts_with("https://");
        if !is_downgrade
            && self.tokens.len() < TOKENS_MAX
            && let Some(token) = self.tokens.get(from).cloned()
        {
            self.tokens.insert(named.to_owned(), token);
            return true;
        }
        self.given.contains(named) || (self.tokens.is_empty() && !is_downgrade)
    }

    /// Returns the `https` form of a `url` that sent [`TLS_ONLY_HEADER`], and gives it the same token.
    pub fn upgrade(&mut self, url: &str) -> Option<String> {
        let rest = url.strip_prefix("http://")?;
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        // Make port 80 explicit, since `https` has another default. An IPv6 host without a port ends in `]`.
        let port = if authority.contains(':') && !authority.ends_with(']') { "" } else { ":80" };
        let secure = format!("https://{authority}{port}{path}");
        self.follow(url, &secure).then_some(secure)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn given(urls: &[&str]) -> Credentials {
        let urls: Vec<_> = urls.iter().map(|url| ControllerUrl::parse("url", url).unwrap()).collect();
        Credentials::new(&urls)
    }

    fn secret<'a>(credentials: &'a Credentials, url: &str) -> Option<&'a str> {
        credentials.token(url).map(AccessToken::secret)
    }

    #[test]
    fn a_named_controller_gets_the_token_of_the_one_that_named_it() {
        let mut both = given(&["https://one@a", "https://two@b"]);
        assert!(both.follow("https://a", "https://c") && both.follow("https://c", "https://d"));
        assert_eq!((secret(&both, "https://c"), secret(&both, "https://d")), (Some("one"), Some("one")));
        assert!(both.follow("https://a", "https://b"));
        assert_eq!(secret(&both, "https://b"), Some("two"), "a false answer can't replace a token");
    }

    #[test]
    fn a_controller_without_the_token_can_send_it_nowhere() {
        let mut credentials = given(&["https://one@a", "https://b"]);
        assert!(!credentials.follow("https://b", "https://evil"));
        assert!(!credentials.follow("https://unknown", "https://evil"));
        assert_eq!(secret(&credentials, "https://evil"), None);
        assert!(credentials.follow("https://b", "https://a"));
        assert!(credentials.follow("https://a", "https://b"));
        assert_eq!(secret(&credentials, "https://b"), Some("one"));
    }

    #[test]
    fn https_never_leads_to_http() {
        for urls in [&["https://one@a"][..], &["https://a"]] {
            let mut credentials = given(urls);
            assert!(!credentials.follow("https://a", "http://a"));
            assert_eq!(secret(&credentials, "http://a"), None);
        }
        let mut plain = given(&["http://one@a"]);
        assert!(plain.follow("http://a", "https://a") && plain.follow("http://a", "http://c"));
        assert_eq!(secret(&plain, "https://a"), Some("one"));
    }

    #[test]
    fn an_upgrade_keeps_host_port_path_and_token() {
        for (plain, secure) in [
            ("a:1", "https://a:1"),
            ("a/b:c", "https://a:80/b:c"),
            ("[::1]", "https://[::1]:80"),
            ("[::1]:1", "https://[::1]:1"),
        ] {
            let mut credentials = given(&[&format!("http://one@{plain}")]);
            assert_eq!(credentials.upgrade(&format!("http://{plain}")).as_deref(), Some(secure));
            assert_eq!(secret(&credentials, secure), Some("one"));
            assert_eq!(credentials.upgrade(secure), None);
        }
        let mut mixed = given(&["http://one@a:1", "http://b:1"]);
        assert_eq!(mixed.upgrade("http://b:1"), None, "it has no token to pass on");
        assert_eq!(given(&["http://a:1"]).upgrade("http://a:1").as_deref(), Some("https://a:1"));
    }

    #[test]
    fn without_tokens_every_named_controller_is_used() {
        let mut open = given(&["http://a"]);
        assert!(open.follow("http://a", "http://b") && open.follow("http://b", "http://c"));
        assert_eq!(secret(&open, "http://b"), None);
    }

    #[test]
    fn a_hostile_controller_cannot_fill_the_memory() {
        let mut credentials = given(&["http://one@a"]);
        let followed =
            (0..=TOKENS_MAX).filter(|n| credentials.follow("http://a", &format!("http://{n}"))).count();
        assert_eq!(followed, TOKENS_MAX - 1);
    }
}
