use super::wakeup::Wakeup;
use holdfast_keys::EntryContext;
use holdfast_tables::clock::Stamp;
use holdfast_tables::{ChecksumsRecord, ClusterRecord, ReadState, StateError, Table, name_of, row_keys};
use std::collections::BTreeSet;

/// Number of the `Spawn` action within its entry. `Terminate` actions are numbered from 1.
pub(crate) const SPAWN_SUB: u32 = 0;

/// The context of the log entry that is being applied. Every rule takes it as `cx`.
pub(crate) type Context<'s, 'b> = EntryContext<'s, 'b, PlatformState>;

/// This crate's part of the context of the log entry that is being applied.
pub(crate) struct PlatformState {
    /// Only drones with a heartbeat in the current Raft term get backends ([`Stamp::own_term_only`]).
    pub(crate) own_term_only: bool,
    pub(crate) next_terminate_sub: u32,
    pub(crate) wakeups: BTreeSet<Wakeup>,
}

impl PlatformState {
    pub(crate) fn new(stamp: Stamp) -> Self {
        Self {
            own_term_only: stamp.own_term_only,
            next_terminate_sub: SPAWN_SUB + 1,
            wakeups: BTreeSet::new(),
        }
    }
}

pub(crate) fn put_cluster(cx: &mut Context, record: ClusterRecord) {
    cx.put(Table::Meta, row_keys::CLUSTER, &record);
    cx.cluster = Some(record);
}

pub(crate) fn put_checksums(cx: &mut Context, record: ChecksumsRecord) {
    cx.put(Table::Meta, row_keys::CHECKSUMS, &record);
    cx.checksums = record;
}

/// Deletes the first `limit` entries of a time index up to `until_ms`, and returns their names.
pub(crate) fn take_due(
    cx: &mut Context,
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

pub(crate) fn wake(cx: &mut Context, wakeup: Wakeup) {
    cx.platform.wakeups.insert(wakeup);
}
