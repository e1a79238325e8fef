//! Invariant 1. Exclusion: at every instant at most one backend of a key is running. Judged by the processes that run on the
//! simulated machines, in real time. Also, nothing of a backend may run when its key can be another's, whether anyone asks for
//! the key or not.

use std::collections::BTreeMap;

/// Cluster time and real time are rounded to milliseconds in several places.
const ROUNDING_NS: u64 = 5_000_000;

#[derive(Default)]
pub struct Exclusion {
    /// By key: the backend that runs, with its token.
    running: BTreeMap<String, (String, u64)>,
    /// By backend: when its key expires, in cluster time.
    expires_at_ms: BTreeMap<String, u64>,
    /// The newest cluster time, with the real time at which a leader gave it to an entry.
    stamped: (u64, u64),
}

impl Exclusion {
    pub fn started(&mut self, key: &str, backend: &str, token: u64) -> Result<(), String> {
        match self.running.insert(key.to_owned(), (backend.to_owned(), token)) {
            Some((other, its_token)) => Err(format!(
                "key {key} has two running backends: {other} (token {its_token}) and {backend} (token {token})"
            )),
            None => Ok(()),
        }
    }

    pub fn ended(&mut self, key: &str, backend: &str) {
        if self.running.get(key).is_some_and(|(running, _)| running == backend) {
            self.running.remove(key);
        }
    }

    /// An entry was committed.
    pub fn stamped(&mut self, cluster_time_ms: u64, appended_ns: u64) {
        // Changes of membership have no time.
        if cluster_time_ms > self.stamped.0 {
            self.stamped = (cluster_time_ms, appended_ns);
        }
    }

    /// A backend has got its key, or has renewed it.
    pub fn extended(&mut self, backend: &str, expires_at_ms: u64) {
        self.expires_at_ms.insert(backend.to_owned(), expires_at_ms);
    }

    /// Something of a backend may run until then. The cluster's clock is at most 5 % faster than real time.
    pub fn may_run(&self, backend: &str, until_ns: u64) -> Result<(), String> {
        let Some(expires_at_ms) = self.expires_at_ms.get(backend) else { return Ok(()) };
        let (stamp_ms, stamped_ns) = self.stamped;
        let free_ns =
            stamped_ns + expires_at_ms.saturating_sub(stamp_ms) * 1_000_000 * 100 / 105 + ROUNDING_NS;
        if until_ns <= free_ns {
            return Ok(());
        }
        let late_ms = (until_ns - free_ns) / 1_000_000;
        Err(format!("{backend} may run {late_ms} ms longer than its key is certainly held"))
    }

    /// All backends that run.
    pub fn backends(&self) -> Vec<String> {
        self.running.values().map(|(backend, _)| backend.clone()).collect()
    }

    pub fn running(&self, key: &str) -> Option<&str> {
        self.running.get(key).map(|(backend, _)| backend.as_str())
    }
}
