//! Invariant 13. A kept key runs again within its lease and 5 s, whenever a majority and a fitting drone are there; within 5 s
//! if nothing holds it. `world::kept_keys` polls whether they are there.

use super::Check;
use crate::world::{MS, SECOND};
use std::collections::BTreeMap;

/// How long a start may take once the key is free.
const START_NS_MAX: u64 = 5 * SECOND;

/// The time for which a key could have run, and has not.
struct Wait {
    since_ns: u64,
    /// The longest lease of its holders meanwhile, in cluster time.
    lease_ms: u64,
    has_expired: bool,
}

#[derive(Default)]
pub struct KeptKeysRun {
    waits: BTreeMap<String, Wait>,
    /// Waits that lasted through the key's expiry to its next start.
    pub taken_over: u64,
}

impl KeptKeysRun {
    /// A key could run and does not. `lease_ms` is that of its holder, or 0.
    pub fn waits(&mut self, key: &str, lease_ms: u64, now_ns: u64) -> Check {
        let wait = self.waits.entry(key.to_owned()).or_insert(Wait {
            since_ns: now_ns,
            lease_ms,
            has_expired: false,
        });
        wait.lease_ms = wait.lease_ms.max(lease_ms);
        // The leader's clock may be 5 % slow.
        if now_ns - wait.since_ns <= wait.lease_ms * MS * 100 / 95 + START_NS_MAX {
            return Ok(());
        }
        Err(format!(
            "{key} is kept and has not run since {} ms; its lease is {} ms",
            wait.since_ns / MS,
            wait.lease_ms
        ))
    }

    /// The key need not run now, or its lease begins again.
    pub fn excuse(&mut self, key: &str) {
        self.waits.remove(key);
    }

    pub fn expired(&mut self, key: &str) {
        if let Some(wait) = self.waits.get_mut(key) {
            wait.has_expired = true;
        }
    }

    pub fn started(&mut self, key: &str) {
        self.taken_over += u64::from(self.waits.remove(key).is_some_and(|wait| wait.has_expired));
    }

    /// A key that could run and does not.
    pub fn awaited(&self) -> Option<String> {
        self.waits.keys().next().cloned()
    }
}
