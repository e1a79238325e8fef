//! Caches which of the keys' host names need a token.

use parking_lot::Mutex;
use std::collections::HashMap;
use std::time::Duration;
use tokio::time::Instant;

const REMEMBERED_FOR: Duration = Duration::from_secs(5);
const REMEMBERED_MAX: usize = 20_000;

/// The hosts that are known to need a token, each with the time when a controller confirmed that.
#[derive(Default)]
pub(crate) struct PrivateHosts(Mutex<HashMap<String, Instant>>);

impl PrivateHosts {
    pub(crate) fn has(&self, host: &str, is_connected: bool) -> bool {
        self.0.lock().get(host).is_some_and(|at| !is_connected || at.elapsed() < REMEMBERED_FOR)
    }

    pub(crate) fn set(&self, host: &str, is_private: bool) {
        let hosts = &mut *self.0.lock();
        hosts.remove(host);
        if is_private {
            if hosts.len() >= REMEMBERED_MAX {
                hosts.clear();
            }
            hosts.insert(host.to_owned(), Instant::now());
        }
    }
}
