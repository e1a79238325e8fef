//! No key is held for nothing: a drone asks for no renewal of a key whose backend has not run for the whole ttl.

use std::collections::BTreeMap;

#[derive(Default)]
pub struct HeldForSomething {
    /// Since when nothing of each backend runs, in real time. A backend that runs is missing.
    idle_since_ns: BTreeMap<String, u64>,
}

impl HeldForSomething {
    /// A backend is to be started, or has ended.
    pub fn idle(&mut self, backend: &str, now_ns: u64) {
        self.idle_since_ns.insert(backend.to_owned(), now_ns);
    }

    pub fn runs(&mut self, backend: &str) {
        self.idle_since_ns.remove(backend);
    }

    pub fn renewal(&self, backend: &str, now_ns: u64, expiry_ms: u64) -> Result<(), String> {
        match self.idle_since_ns.get(backend).map(|since_ns| (now_ns - since_ns) / crate::world::MS) {
            Some(ms) if ms > expiry_ms => {
                Err(format!("the key of {backend} is renewed, and nothing has run for {ms} ms"))
            }
            _ => Ok(()),
        }
    }
}
