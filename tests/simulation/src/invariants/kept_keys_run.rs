//! Invariant 13. A kept key runs again within its lease and 5 s, whenever a majority and a fitting drone are there; within 5 s
//! if nothing holds it. `world::kept_keys` polls whether they are there.
//!
//! A broken drone may cost the key one failed start: the time until that has ended, and its back-off. The bound then counts anew.
//! A second failed start there in a row breaks the invariant, unless the leader saw no sound drone.

use super::Check;
use crate::controller::TERMINATED_KEEP_MS;
use crate::world::{MS, SECOND};
use std::collections::BTreeMap;

/// How long a start may take once the key is free.
const START_NS_MAX: u64 = 5 * SECOND;

/// The leader knows of a failed start for at least this long, even on a fast clock. Then its record may be swept.
const FAILURE_KNOWN_NS: u64 = TERMINATED_KEEP_MS * MS * 9 / 10;

/// A key's last start on the broken drone.
struct FailedStart {
    at_ns: u64,
    /// How often the leader has started the key since.
    later_starts: u64,
}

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
    failed: BTreeMap<String, FailedStart>,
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

    /// The key's drone has asked a busy machine to start it, which takes this long whatever Holdfast does.
    pub fn starts_slowly(&mut self, key: &str, ms: u64) {
        if let Some(wait) = self.waits.get_mut(key) {
            wait.lease_ms += ms;
        }
    }

    /// A start of the key is about to fail on the broken drone.
    pub fn fails_on_broken_drone(&mut self, key: &str, now_ns: u64) -> Check {
        self.excuse(key);
        match self.failed.insert(key.to_owned(), FailedStart { at_ns: now_ns, later_starts: 0 }) {
            Some(FailedStart { at_ns, later_starts: 1 }) if now_ns - at_ns < FAILURE_KNOWN_NS => Err(
                format!("{key} is kept and fails on the broken drone again, as it did at {} ms", at_ns / MS),
            ),
            _ => Ok(()),
        }
    }

    /// There is no able leader, or no sound drone, so the key's next start may go to the broken one.
    pub fn may_fail_again(&mut self, key: &str) {
        self.failed.remove(key);
    }

    pub fn acquired(&mut self, key: &str, is_by_leader: bool) {
        if !is_by_leader {
            // Another proposer may have placed it on a stale replica.
            self.may_fail_again(key);
        } else if let Some(failed) = self.failed.get_mut(key) {
            failed.later_starts += 1;
        }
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
