//! Invariant 1. Exclusion: at every instant at most one backend of a key is running. Judged by the processes that run on the
//! simulated machines, in real time.

use std::collections::BTreeMap;

#[derive(Default)]
pub struct Exclusion {
    /// By key: the backend that runs, with its token.
    running: BTreeMap<String, (String, u64)>,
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

    /// All backends that run.
    pub fn backends(&self) -> Vec<String> {
        self.running.values().map(|(backend, _)| backend.clone()).collect()
    }

    pub fn running(&self, key: &str) -> Option<&str> {
        self.running.get(key).map(|(backend, _)| backend.as_str())
    }
}
