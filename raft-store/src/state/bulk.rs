//! Bulk access to the state: reading it for a backup, and writing it for a restore.

use super::database::{KEY_APPLIED, KEY_MEMBERSHIP, cf, decode_applied, decode_membership, read_error};
use super::handle::StateHandle;
use crate::raft::encoding::{WireLogId, WireStoredMembership};
use crate::raft::types::{LogId, StoredMembership};
use crate::system::files::io_error;
use holdfast_tables::codec::encode;
use holdfast_tables::{ConsistentState, ReadState, Row, StateError, Table};
use rocksdb::{DB, Direction, FlushOptions, IteratorMode, ReadOptions, Snapshot, WriteBatch, WriteOptions};
use std::io;

pub type TableRow = (Table, Vec<u8>, Vec<u8>);
type RawRow = (Box<[u8]>, Box<[u8]>);

pub struct Frozen<'a> {
    db: &'a DB,
    snapshot: Snapshot<'a>,
}

impl StateHandle {
    /// Runs `work` on a point-in-time view of the state. Overwritten values stay on disk until it returns.
    pub fn frozen<T>(&self, work: impl FnOnce(&Frozen<'_>) -> T) -> io::Result<T> {
        let current = self.current();
        current.flush()?;
        Ok(work(&Frozen { db: &current.db, snapshot: current.db.snapshot() }))
    }

    /// Bulk-loads rows, bypassing the WAL. They are durable only after [`Self::finish_load`].
    pub fn load(&self, rows: impl IntoIterator<Item = TableRow>) -> io::Result<()> {
        let current = self.current();
        let _alone = current.flushing.lock();
        let mut batch = WriteBatch::default();
        let rows: Vec<TableRow> = rows.into_iter().collect();
        for (table, key, value) in &rows {
            batch.put_cf(cf(&current.db, *table).map_err(io_error)?, key, value);
        }
        let _bounds = current.bounds.write(rows.iter().map(|(table, key, _)| (*table, key.as_slice())));
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = current.db.write_opt(batch, &options);
        current.layers_mut().hot_rows.clear();
        written.map_err(io_error)
    }

    /// Finishes a bulk load: records the applied position and the membership, and flushes all tables.
    pub fn finish_load(&self, applied: LogId, membership: &StoredMembership) -> io::Result<()> {
        let applied = (Table::Meta, KEY_APPLIED.to_vec(), encode(&WireLogId::from(applied)));
        let membership = encode(&WireStoredMembership::from(membership));
        self.load([applied, (Table::Meta, KEY_MEMBERSHIP.to_vec(), membership)])?;
        let current = self.current();
        let tables = Table::ALL.map(|table| cf(&current.db, table));
        let tables = tables.into_iter().collect::<Result<Vec<_>, _>>().map_err(io_error)?;
        let mut options = FlushOptions::default();
        options.set_wait(true);
        current.db.flush_cfs_opt(&tables, &options).map_err(io_error)
    }
}

impl Frozen<'_> {
    pub fn rows(&self, table: Table) -> Result<impl Iterator<Item = io::Result<RawRow>>, StateError> {
        let cf = cf(self.db, table)?;
        let mut options = ReadOptions::default();
        // Bypass the block cache, so that this scan does not evict hot rows.
        options.fill_cache(false);
        let rows = self.snapshot.iterator_cf_opt(cf, options, IteratorMode::Start);
        Ok(rows.map(|row| row.map_err(io_error)))
    }

    pub fn applied(&self) -> Result<(Option<LogId>, StoredMembership), StateError> {
        let applied = decode_applied(self.get(Table::Meta, KEY_APPLIED)?)?;
        Ok((applied, decode_membership(self.get(Table::Meta, KEY_MEMBERSHIP)?)?))
    }
}

impl ConsistentState for Frozen<'_> {}

impl ReadState for Frozen<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        self.snapshot.get_cf(cf(self.db, table)?, key).map_err(read_error)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        let from = IteratorMode::From(start, Direction::Forward);
        let rows = self.snapshot.iterator_cf(cf(self.db, table)?, from);
        rows.take_while(|row| !row.as_ref().is_ok_and(|(key, _)| end.is_some_and(|end| **key >= *end)))
            .take(limit)
            .map(|row| row.map(|(key, value)| (key.into_vec(), value.into_vec())).map_err(read_error))
            .collect()
    }
}

/// Returns whether a row records this replica's log position or membership, which backups omit.
pub fn is_position(table: Table, key: &[u8]) -> bool {
    table == Table::Meta && (key == KEY_APPLIED || key == KEY_MEMBERSHIP)
}
