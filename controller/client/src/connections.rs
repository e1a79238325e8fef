//! The HTTP clients of a [`Transport`](crate::transport::Transport), whose timeouts grow on a slow link.
//!
//! reqwest fixes a client's timeouts when it is built, so each [`Patience`] level has its own client. A
//! connect timeout raises the level, and a quick response resets it.

use holdfast_tls::ClientTls;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

/// The factor by which each [`Patience`] level multiplies the connect, keep-alive and TCP user timeouts.
const FACTORS: [u32; 3] = [1, 4, 16];
/// Timeout of a TCP connect and its TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The connect timeout of [`Connections::patient`]. The attempt's own timeout still applies.
const PATIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(600);
/// A response within this time shows a fast link, and resets the timeouts to the first level.
const QUICK_RESPONSE: Duration = Duration::from_millis(250);
/// Idle time before a keep-alive probe, which detects a lost machine before a long attempt times out.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 3;
/// How long sent bytes may be unacknowledged before the connection is closed.
const TCP_USER_TIMEOUT: Duration = Duration::from_secs(5);
const POOL_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// A timeout level for slow links, as an index into [`FACTORS`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Patience(usize);

impl Patience {
    pub(crate) const MAX: Self = Self(FACTORS.len() - 1);

    /// Returns the highest timeout level whose connect timeout is at most `limit`, or else the lowest level.
    pub(crate) fn within(limit: Duration) -> Self {
        Self(FACTORS.iter().rposition(|factor| CONNECT_TIMEOUT * *factor <= limit).unwrap_or(0))
    }

    /// Returns the lowest timeout level whose connect timeout is at least `limit`, or else the highest level.
    pub(crate) fn covering(limit: Duration) -> Self {
        FACTORS.iter().position(|factor| CONNECT_TIMEOUT * *factor >= limit).map_or(Self::MAX, Self)
    }

    pub(crate) fn factor(self) -> u32 {
        FACTORS[self.0]
    }

    pub(crate) fn connect_timeout(self) -> Duration {
        CONNECT_TIMEOUT * self.factor()
    }

    /// Returns how much longer a request attempt may take at this timeout level than at the lowest.
    pub(crate) fn extra_time(self) -> Duration {
        self.connect_timeout() - CONNECT_TIMEOUT
    }
}

#[derive(Debug)]
pub(crate) struct Connections {
    by_level: Vec<reqwest::Client>,
    /// The HTTP client with a very long connect timeout, for calls that set `connects_patiently`.
    pub(crate) patient: reqwest::Client,
    level: AtomicUsize,
}

impl Connections {
    pub(crate) fn new(tls: &ClientTls) -> reqwest::Result<Self> {
        let by_level = FACTORS.iter().map(|factor| http_client(tls, CONNECT_TIMEOUT * *factor, *factor));
        Ok(Self {
            by_level: by_level.collect::<Result<_, _>>()?,
            patient: http_client(tls, PATIENT_CONNECT_TIMEOUT, 1)?,
            level: AtomicUsize::new(0),
        })
    }

    pub(crate) fn patience(&self) -> Patience {
        Patience(self.level.load(Ordering::Relaxed))
    }

    pub(crate) fn at(&self, patience: Patience) -> &reqwest::Client {
        &self.by_level[patience.0]
    }

    pub(crate) fn current(&self) -> &reqwest::Client {
        self.at(self.patience())
    }

    pub(crate) fn record_connect_timeout(&self, used: Patience) {
        self.level.fetch_max((used.0 + 1).min(Patience::MAX.0), Ordering::Relaxed);
    }

    pub(crate) fn record_response(&self, took: Duration) {
        if took < QUICK_RESPONSE {
            self.level.store(0, Ordering::Relaxed);
        }
    }
}

fn http_client(tls: &ClientTls, connect_timeout: Duration, factor: u32) -> reqwest::Result<reqwest::Client> {
    holdfast_resolver::http::client(tls, connect_timeout)
        // Bypass HTTP proxies, whose error responses would hide that a connection failed.
        .no_proxy()
        .redirect(reqwest::redirect::Policy::none())
        .tcp_nodelay(true)
        .tcp_keepalive(KEEPALIVE_IDLE * factor)
        .tcp_keepalive_interval(KEEPALIVE_INTERVAL * factor)
        .tcp_keepalive_retries(KEEPALIVE_PROBES)
        .tcp_user_timeout(TCP_USER_TIMEOUT * factor)
        .pool_idle_timeout(POOL_IDLE_TIMEOUT)
        .build()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_connect_timeout_grows_with_each_timeout_until_a_response_is_quick() {
        let connections = Connections::new(&ClientTls::new(None, None).unwrap()).unwrap();
        let time_out = || {
            let used = connections.patience();
            connections.record_connect_timeout(used);
            used.connect_timeout().as_secs()
        };
        assert_eq!([(); 4].map(|()| time_out()), [1, 4, 16, 16]);
        connections.record_response(Duration::from_secs(3));
        assert_eq!(time_out(), 16);
        connections.record_response(Duration::from_millis(10));
        assert_eq!(time_out(), 1);
    }

    #[test]
    fn a_connect_does_not_outlast_a_deadline_and_does_not_cut_a_probe_short() {
        let limits = [0, 3, 4, 15, 600].map(Duration::from_secs);
        assert_eq!(limits.map(|limit| Patience::within(limit).factor()), [1, 1, 4, 4, 16]);
        assert_eq!(limits.map(|limit| Patience::covering(limit).factor()), [1, 4, 4, 16, 16]);
    }
}
