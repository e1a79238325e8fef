//! What a replica counts while it applies entries.

use crate::system::io_timing::histogram;
use holdfast_keys::Tally;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

/// Clones share the counts.
#[derive(Debug, Clone)]
pub struct Activity {
    /// How long it took to apply the entries of each batch, in seconds.
    pub batches: Histogram,
    /// Keys that were held until they expired.
    pub expired_keys: Counter,
    /// Renewals that came late.
    pub late_renewals: Counter,
}

impl Default for Activity {
    fn default() -> Self {
        Self { batches: histogram(), expired_keys: Counter::default(), late_renewals: Counter::default() }
    }
}

impl Activity {
    /// Adds what an entry did. Only the leader that proposed the entry calls this, so the sum over all replicas counts nothing
    /// twice, and a replica that catches up counts nothing.
    pub fn count(&self, tally: Tally) {
        self.expired_keys.inc_by(tally.expired_keys);
        self.late_renewals.inc_by(tally.late_renewals);
    }
}
