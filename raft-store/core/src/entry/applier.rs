//! One entry while it is applied: typed reads and writes, and what is kept until its end.

use super::wakeup::Wakeup;
use crate::keys::Tally;
use crate::tables::codec::{Format, encode_at};
use crate::tables::{
    ChecksumsRecord, ClusterRecord, Head, Position, ProgressRecord, ReadState, StateError, Table, Txn, View,
    damaged, name_of, row_keys,
};
use holdfast_types::planted::{Bug, planted, wall_ms};
use std::collections::BTreeSet;

/// Number of the `Spawn` action within its entry. `Terminate` actions are numbered from 1.
pub(crate) const SPAWN_SUB: u32 = 0;

/// One entry while it is applied. Every rule takes it as `cx`.
pub(crate) struct Applier<'s, 'b> {
    pub(crate) txn: &'s mut Txn<'b>,
    pub(crate) at: Position,
    /// Cluster time of this entry, in milliseconds.
    pub(crate) now_ms: u64,
    /// See [`crate::tables::clock::Stamp::own_term_only`].
    pub(crate) own_term_only: bool,
    /// The format level in force ([`crate::tables::codec`]).
    pub(crate) format_level: u32,
    /// Written back when the entry ends.
    pub(crate) progress: ProgressRecord,
    /// Read by every entry that publishes a checksum; [`put_checksums`] writes it.
    pub(crate) checksums: ChecksumsRecord,
    /// While it is set, no key is acquired or renewed ([`crate::tables::SuccessorsRecord`]).
    pub(crate) superseded_by: Option<String>,
    /// `None` until the cluster is formed.
    pub(crate) cluster: Option<ClusterRecord>,
    pub(crate) tally: Tally,
    /// See [`crate::log::Applied::replayed`].
    pub(crate) replayed: bool,
    pub(crate) wakeups: BTreeSet<Wakeup>,
    pub(crate) next_terminate_sub: u32,
    pub(crate) next_key_event: u32,
}

impl<'s, 'b> Applier<'s, 'b> {
    pub(crate) fn new(
        txn: &'s mut Txn<'b>,
        at: Position,
        own_term_only: bool,
        Head { format_level, cluster, progress, checksums, superseded_by }: Head,
    ) -> Self {
        Self {
            txn,
            at,
            now_ms: if planted(Bug::ApplyReadsTheClock) { wall_ms() } else { progress.cluster_time_ms },
            own_term_only,
            format_level,
            progress,
            checksums,
            superseded_by,
            cluster,
            tally: Tally::default(),
            replayed: false,
            wakeups: BTreeSet::new(),
            next_terminate_sub: SPAWN_SUB + 1,
            next_key_event: 0,
        }
    }

    pub(crate) fn finish(self) -> (Head, Vec<Wakeup>, Tally) {
        let Self { format_level, cluster, progress, checksums, superseded_by, tally, .. } = self;
        let head = Head { format_level, cluster, progress, checksums, superseded_by };
        (head, self.wakeups.into_iter().collect(), tally)
    }

    pub(crate) fn view(&self) -> View<&Txn<'b>> {
        View(&*self.txn)
    }

    /// The bytes of a record at the level in force.
    pub(crate) fn encode(&self, record: &impl Format) -> Vec<u8> {
        encode_at(record, self.format_level)
    }
}

pub(crate) fn wake(cx: &mut Applier, wakeup: Wakeup) {
    cx.wakeups.insert(wakeup);
}

impl<'s, 'b> Applier<'s, 'b> {
    /// The cluster's record; only `FormCluster` runs without one.
    pub(crate) fn cluster(&self) -> Result<&ClusterRecord, StateError> {
        self.cluster.as_ref().ok_or_else(|| damaged("a command ran before the cluster was formed"))
    }
}

pub(crate) fn put_cluster(cx: &mut Applier, record: ClusterRecord) {
    cx.txn.put(Table::Meta, row_keys::CLUSTER.to_vec(), cx.encode(&record));
    cx.cluster = Some(record);
}

pub(crate) fn put_checksums(cx: &mut Applier, record: ChecksumsRecord) {
    cx.txn.put(Table::Meta, row_keys::CHECKSUMS.to_vec(), cx.encode(&record));
    cx.checksums = record;
}

impl<'s, 'b> Applier<'s, 'b> {
    /// Moves the entry of `row` in an index by time. `None` stands for no entry.
    pub(crate) fn reindex(&mut self, table: Table, row: &[u8], from_ms: Option<u64>, to_ms: Option<u64>) {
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

/// Deletes the first `limit` entries of a time index up to `until_ms`, and returns their names.
pub(crate) fn take_due(
    cx: &mut Applier,
    table: Table,
    until_ms: u64,
    limit: usize,
) -> Result<Vec<String>, StateError> {
    let rows = cx.txn.scan(table, &[], Some(&row_keys::after_time(until_ms)), limit)?;
    let mut due = Vec::with_capacity(rows.len());
    for (entry, _) in rows {
        due.push(name_of(table, &entry)?);
        cx.txn.delete(table, entry);
    }
    Ok(due)
}

/// Stops the replica if an invariant is broken.
pub(crate) fn ensure(holds: bool, otherwise: impl FnOnce() -> String) -> Result<(), StateError> {
    if holds { Ok(()) } else { Err(damaged(otherwise())) }
}

/// Takes one from a count of records.
pub(crate) fn count_down(count: &mut u64, what: &str) -> Result<(), StateError> {
    *count = count.checked_sub(1).ok_or_else(|| damaged(format!("there are fewer than no {what}")))?;
    Ok(())
}
