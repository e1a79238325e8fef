//! Bounds the lookups of one key. A lookup outlives a request that was cancelled, so the proxy's own limits do not cover this.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

/// Hosts share this many counters, by a hash that no client can predict.
const COUNTERS: usize = 256;

/// Counts as one lookup of its host until it is dropped.
pub type Share = Arc<()>;

pub struct HostShares {
    counters: [Share; COUNTERS],
    hasher: RandomState,
    share_max: usize,
}

impl HostShares {
    pub fn new(share_max: usize) -> Self {
        Self { counters: std::array::from_fn(|_| Arc::new(())), hasher: RandomState::new(), share_max }
    }

    /// `None` if the host has its share already.
    pub fn take(&self, host: &str) -> Option<Share> {
        let counter = &self.counters[self.hasher.hash_one(host) as usize % COUNTERS];
        (Arc::strong_count(counter) <= self.share_max).then(|| Arc::clone(counter))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_that_has_its_share_keeps_no_other_out() {
        let shares = HostShares::new(3);
        let mut taken: Vec<_> = (0..10).filter_map(|_| shares.take("busy")).collect();
        assert_eq!(taken.len(), 3);
        assert!((0..100).filter(|other| shares.take(&other.to_string()).is_some()).count() > 90);
        taken.pop();
        assert!(shares.take("busy").is_some());
    }
}
