//! A restored cluster acquires no key while a key of an earlier cluster may still be relied on. It cannot know which keys those
//! are, so this holds for all of them.

use super::ROUNDING_NS;
use std::collections::BTreeMap;

#[derive(Default)]
pub struct Quarantine {
    /// By holder: until when its key was certainly held when its cluster was stopped, in real time.
    held_until_ns: BTreeMap<String, u64>,
}

impl Quarantine {
    pub fn abandoned(&mut self, holder: String, held_until_ns: u64) {
        self.held_until_ns.insert(holder, held_until_ns);
    }

    /// `None` unless it held a key of an earlier cluster.
    pub fn held_until_ns(&self, holder: &str) -> Option<u64> {
        self.held_until_ns.get(holder).copied()
    }

    pub fn acquired(&self, key: &str, appended_ns: u64) -> Result<(), String> {
        match self.held_until_ns.iter().find(|(_, until_ns)| appended_ns + ROUNDING_NS < **until_ns) {
            Some((holder, until_ns)) => Err(format!(
                "{key} is acquired, and {holder} of an earlier cluster may rely on its key for {} ms more",
                (until_ns - appended_ns) / crate::world::MS
            )),
            None => Ok(()),
        }
    }
}
