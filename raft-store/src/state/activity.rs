use crate::system::io_timing::histogram;
use holdfast_keys::Tally;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::Histogram;

/// The metrics of applying entries. Clones share the counters.
#[derive(Debug, Clone)]
pub struct Activity {
    /// How long it took to apply the entries of each batch, in seconds.
    pub batches: Histogram,
    /// Keys that expired instead of being released.
    pub expired_keys: Counter,
    pub late_renewals: Counter,
}

impl Default for Activity {
    fn default() -> Self {
        Self { batches: histogram(), expired_keys: Counter::default(), late_renewals: Counter::default() }
    }
}

impl Activity {
    /// Adds an entry's counts. Only the leader that proposed it calls this, so no two replicas count it.
    pub fn count(&self, tally: Tally) {
        self.expired_keys.inc_by(tally.expired_keys);
        self.late_renewals.inc_by(tally.late_renewals);
    }
}
