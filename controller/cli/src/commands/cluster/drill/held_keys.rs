//! Finds other programs' keys whose holders may have given up during a write pause: a period in which no
//! write succeeded, so that no lease could be renewed. No IO and no clock.
//!
//! The cluster cannot detect such a loss: cluster time stops in an outage, and a holder that gives up
//! releases its key normally. The drill therefore compares each pause with the leases held during it.

use holdfast_api::LeaseConfig;
use holdfast_api::http::KeyInfo;
use holdfast_api::lease::BACKEND_TTL_MS_MIN;
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// Limit on tracked keys. It also bounds memory, since names and namespaces have a maximum length.
pub(super) const TRACKED_KEYS_MAX: usize = 100_000;
/// Pauses up to this length are ignored: they are indistinguishable from the gaps between requests.
const PACE_MS_MAX: u64 = 100;
/// Longest interval between a holder's renewal retries.
const RETRY_MS_MAX: u64 = 2_000;

/// Returns the longest write pause that a healthy holder is sure to survive.
///
/// At worst the pause begins just as a renewal is due, and the holder has until its soft deadline. A margin
/// is subtracted from that window, since the holder's next retry may come some time after writes resume.
fn safe_pause_ms(lease: LeaseConfig) -> u64 {
    let window_ms = lease.soft_terminate_ms.saturating_sub(lease.renew_ms);
    window_ms - (window_ms / 3).min(RETRY_MS_MAX)
}

/// One holder's acquisition of a key, ordered by token.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyTenure {
    pub(super) token: u64,
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Debug, Clone, Copy)]
struct TrackedKey {
    since_ms: u64,
    ttl_ms: u64,
}

/// A key that was held through a longer write pause than its holder is sure to survive.
#[derive(Debug)]
pub(super) struct KeyAtRisk {
    pub(super) tenure: KeyTenure,
    pub(super) ttl_ms: u64,
    pub(super) pause_ms: u64,
    pub(super) safe_pause_ms: u64,
}

#[derive(Debug, Default)]
pub(super) struct HeldKeys {
    /// The cluster's default lease durations.
    formed: LeaseConfig,
    known: BTreeMap<KeyTenure, TrackedKey>,
    /// The acquisition time of each key whose ttl has not been read yet. Watch events carry no ttl.
    unread: BTreeMap<KeyTenure, u64>,
    /// Whether some held keys are untracked, because `TRACKED_KEYS_MAX` was reached.
    pub(super) is_partial: bool,
    /// The at-risk key with the shortest ttl.
    pub(super) at_risk: Option<KeyAtRisk>,
    /// The longest gap between successful writes during which a key was held whose ttl the drill had not
    /// read. The drill cannot tell whether that key's holder survived the gap.
    pub(super) unchecked_pause_ms: u64,
}

impl HeldKeys {
    pub(super) fn new(formed: LeaseConfig) -> Self {
        Self { formed, ..Self::default() }
    }

    /// Returns the longest gap in writes that is safe both for keys with the cluster's default ttl and for
    /// keys with the shortest ttl that a backend may have.
    pub(super) fn assumed_safe_pause_ms(&self) -> u64 {
        safe_pause_ms(LeaseConfig::of_ttl(BACKEND_TTL_MS_MIN)).min(safe_pause_ms(self.formed))
    }

    /// Records a key that was held before the drill.
    pub(super) fn listed(&mut self, key: KeyInfo) {
        self.track(key, 0);
    }

    pub(super) fn acquired(&mut self, at_ms: u64, tenure: KeyTenure) {
        // Skip duplicates: the watch replays acquisitions that later pages of the listing already showed.
        if self.known.contains_key(&tenure) {
            return;
        }
        if self.known.len() + self.unread.len() < TRACKED_KEYS_MAX {
            self.unread.insert(tenure, at_ms);
        } else {
            self.is_partial = true;
        }
    }

    /// Returns the next key whose ttl is still unread: the one with the lowest fencing token above `token`.
    pub(super) fn unread_after(&self, token: u64) -> Option<KeyTenure> {
        self.unread.keys().find(|tenure| tenure.token > token).cloned()
    }

    /// Records the ttl of an acquired key, unless the key has changed hands since.
    pub(super) fn read(&mut self, key: KeyInfo) {
        let tenure = KeyTenure { token: key.token, namespace: key.namespace.clone(), name: key.name.clone() };
        if let Some(since_ms) = self.unread.remove(&tenure) {
            self.track(key, since_ms);
        }
    }

    fn track(&mut self, key: KeyInfo, since_ms: u64) {
        // Skip keys that are expired or cannot be renewed: they end whether or not writes pause.
        if !key.allow_renew || key.expires_in_ms <= 0 {
            return;
        }
        let ttl_ms = key.ttl_ms.unwrap_or(self.formed.expiry_ms);
        let tenure = KeyTenure { token: key.token, namespace: key.namespace, name: key.name };
        self.known.insert(tenure, TrackedKey { since_ms, ttl_ms });
    }

    /// Stops tracking a released or expired key. First checks if the gap in writes since `last_write_ms` put
    /// it at risk, since a holder that gave up may release its key before the drill's next write succeeds.
    pub(super) fn freed(&mut self, last_write_ms: u64, at_ms: u64, tenure: &KeyTenure) {
        if let Some(since_ms) = self.unread.remove(tenure) {
            self.record_unchecked(overlap_ms(since_ms, last_write_ms, at_ms));
        }
        if let Some(key) = self.known.remove(tenure) {
            self.record_risk(self.risk(tenure, key, last_write_ms, at_ms));
        }
    }

    /// Records an interval without a successful write, and updates the key most at risk.
    pub(super) fn paused(&mut self, from_ms: u64, to_ms: u64) {
        if to_ms.saturating_sub(from_ms) <= PACE_MS_MAX {
            return;
        }
        let unknown_since_ms = if self.is_partial { Some(0) } else { self.unread.values().copied().min() };
        if let Some(since_ms) = unknown_since_ms {
            self.record_unchecked(overlap_ms(since_ms, from_ms, to_ms));
        }
        let risks = self.known.iter().filter_map(|(tenure, key)| self.risk(tenure, *key, from_ms, to_ms));
        let worst = risks.min_by_key(worst_first);
        self.record_risk(worst);
    }

    fn risk(&self, tenure: &KeyTenure, key: TrackedKey, from_ms: u64, to_ms: u64) -> Option<KeyAtRisk> {
        let TrackedKey { since_ms, ttl_ms } = key;
        let lease = if ttl_ms == self.formed.expiry_ms { self.formed } else { LeaseConfig::of_ttl(ttl_ms) };
        let safe_pause_ms = safe_pause_ms(lease);
        let pause_ms = overlap_ms(since_ms, from_ms, to_ms);
        if pause_ms <= safe_pause_ms.max(PACE_MS_MAX) {
            return None;
        }
        Some(KeyAtRisk { tenure: tenure.clone(), ttl_ms, pause_ms, safe_pause_ms })
    }

    fn record_risk(&mut self, risk: Option<KeyAtRisk>) {
        self.at_risk = self.at_risk.take().into_iter().chain(risk).min_by_key(worst_first);
    }

    fn record_unchecked(&mut self, pause_ms: u64) {
        self.unchecked_pause_ms = self.unchecked_pause_ms.max(pause_ms);
    }
}

/// Returns how much of the pause `from_ms..to_ms` lies after the key's acquisition at `since_ms`.
fn overlap_ms(since_ms: u64, from_ms: u64, to_ms: u64) -> u64 {
    to_ms.saturating_sub(from_ms.max(since_ms))
}

fn worst_first(risk: &KeyAtRisk) -> (u64, Reverse<u64>) {
    (risk.ttl_ms, Reverse(risk.pause_ms))
}
