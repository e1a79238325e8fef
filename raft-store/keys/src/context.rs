//! The context in which one log entry is applied.

use crate::outcome::{KeyNotice, Tally};
use holdfast_tables::codec::{Format, encode_at};
use holdfast_tables::{
    ChecksumsRecord, ClusterRecord, Head, Position, ProgressRecord, StateError, Table, Txn, View, damaged,
    row_keys, seal,
};

/// What applying a log entry needs: the transaction, the entry's position and time, and cluster-wide records.
pub struct EntryContext<'s, 'b, P> {
    pub txn: &'s mut Txn<'b>,
    pub at: Position,
    /// Cluster time of this entry, in milliseconds.
    pub now_ms: u64,
    /// The format level in force ([`holdfast_tables::codec`]).
    pub format_level: u32,
    /// `None` until the cluster is formed.
    pub cluster: Option<ClusterRecord>,
    /// The cluster's counters and time, which [`Self::finish`] writes back.
    pub progress: ProgressRecord,
    pub checksums: ChecksumsRecord,
    /// The restored cluster that has replaced this one. While set, no key is acquired or renewed.
    pub superseded_by: Option<String>,
    /// True if the entry is a retry, and only repeats the outcome of an earlier attempt of the same request.
    pub replayed: bool,
    pub platform: P,
    pub(crate) tally: Tally,
    pub(crate) notices: Vec<KeyNotice>,
    pub(crate) next_event: u32,
}

impl<'s, 'b, P> EntryContext<'s, 'b, P> {
    /// Begins an entry. `head` comes from [`Txn::take_head`] and must carry the entry's cluster time.
    pub fn begin(txn: &'s mut Txn<'b>, at: Position, head: Head, platform: P) -> Self {
        let Head { format_level, cluster, progress, checksums, superseded_by } = head;
        Self {
            txn,
            at,
            now_ms: progress.cluster_time_ms,
            format_level,
            cluster,
            progress,
            checksums,
            superseded_by,
            replayed: false,
            platform,
            tally: Tally::default(),
            notices: Vec::new(),
            next_event: 0,
        }
    }

    /// Ends the entry, and adds its writes to the running checksum.
    pub fn finish(self) -> (P, Vec<KeyNotice>, Tally) {
        let Self { txn, at, format_level, cluster, progress, checksums, superseded_by, .. } = self;
        seal(txn, at, Head { format_level, cluster, progress, checksums, superseded_by });
        (self.platform, self.notices, self.tally)
    }

    /// Returns a view of the state that includes this entry's writes.
    pub fn view(&self) -> View<&Txn<'b>> {
        View(&*self.txn)
    }

    /// Writes `record` in the layout of the format level in force.
    pub fn put(&mut self, table: Table, row: impl Into<Vec<u8>>, record: &impl Format) {
        self.txn.put(table, row.into(), encode_at(record, self.format_level));
    }

    pub fn put_or_delete(&mut self, table: Table, row: Vec<u8>, record: Option<&impl Format>) {
        match record {
            Some(record) => self.put(table, row, record),
            None => self.txn.delete(table, row),
        }
    }

    /// Writes a counter for [`View::count`]. A count of 0 has no row.
    pub fn put_count(&mut self, table: Table, row: Vec<u8>, count: u64) {
        match count {
            0 => self.txn.delete(table, row),
            _ => self.txn.put(table, row, count.to_be_bytes().into()),
        }
    }

    /// Returns the cluster's record, which exists for every entry after the one that forms the cluster.
    pub fn cluster(&self) -> Result<&ClusterRecord, StateError> {
        self.cluster.as_ref().ok_or_else(|| damaged("a command ran before the cluster was formed"))
    }

    /// Moves `row` from `from_ms` to `to_ms` in the time index `table`. `None` means not indexed.
    pub fn reindex(&mut self, table: Table, row: &[u8], from_ms: Option<u64>, to_ms: Option<u64>) {
        if from_ms == to_ms {
            return;
        }
        if let Some(at_ms) = from_ms {
            self.txn.delete(table, row_keys::timed(at_ms, row));
        }
        if let Some(at_ms) = to_ms {
            self.txn.put(table, row_keys::timed(at_ms, row), Vec::new());
        }
    }
}
