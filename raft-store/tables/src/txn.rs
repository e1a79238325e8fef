//! The transaction in which entries are applied.

use crate::codec::encode_at;
use crate::kv::{ConsistentState, ReadState, Row, Table, Writes};
use crate::meta::{ChecksumsRecord, ClusterRecord, ProgressRecord};
use crate::old_levels::FORMAT_LEVEL_SUCCESSORS;
use crate::row_keys;
use crate::state_error::StateError;
use crate::view::View;
use std::cell::RefCell;
use std::collections::BTreeMap;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub term: u64,
    pub index: u64,
}

/// The records that every entry reads. A transaction keeps them decoded from one entry to the next.
#[derive(Debug, Clone)]
pub struct Head {
    pub format_level: u32,
    pub cluster: Option<ClusterRecord>,
    pub progress: ProgressRecord,
    pub checksums: ChecksumsRecord,
    /// The cluster that has replaced this one ([`crate::SuccessorsRecord::superseded_by`]).
    pub superseded_by: Option<String>,
}

/// Buffers writes over a base state. Reads see the buffered writes, and the caller commits them.
///
/// The base must not change while the transaction exists. On a replica, only the thread that applies
/// entries writes the state.
pub struct Txn<'a> {
    base: &'a dyn ReadState,
    writes: Writes,
    /// Writes since [`Txn::begin_entry`], for the checksum.
    entry_writes: Writes,
    /// The cached cluster-wide records. `progress` is written on commit, and the others when they change.
    head: Option<Head>,
    tells_renewals: bool,
    /// A reusable lookup key, so that reads do not allocate one.
    wanted: RefCell<(Table, Vec<u8>)>,
}

impl<'a> Txn<'a> {
    pub fn new(base: &'a dyn ReadState) -> Self {
        let writes = Writes::new();
        let entry_writes = Writes::new();
        let wanted = RefCell::new((Table::Meta, Vec::new()));
        Self { base, writes, entry_writes, head: None, tells_renewals: false, wanted }
    }

    pub fn begin_entry(&mut self) {
        let done = std::mem::take(&mut self.entry_writes);
        if self.writes.is_empty() {
            self.writes = done;
        } else {
            self.writes.extend(done);
        }
    }

    pub fn entry_writes(&self) -> &Writes {
        &self.entry_writes
    }

    pub fn put(&mut self, table: Table, key: Vec<u8>, value: Vec<u8>) {
        self.entry_writes.insert((table, key), Some(value));
    }

    pub fn delete(&mut self, table: Table, key: Vec<u8>) {
        self.entry_writes.insert((table, key), None);
    }

    /// Begins a transaction that reuses `head` from the previous one, whose writes must already be in `base`.
    pub fn after(base: &'a dyn ReadState, head: Option<Head>) -> Self {
        Self { head, ..Self::new(base) }
    }

    /// Makes every renewal emit a `Wakeup::Renewed`. Renewals are frequent, so this is enabled only while
    /// someone watches them. It does not affect the writes.
    pub fn emit_renewals(&mut self) {
        self.tells_renewals = true;
    }

    pub fn tells_renewals(&self) -> bool {
        self.tells_renewals
    }

    /// Returns a copy of the cached cluster-wide records, for [`Self::after`].
    pub fn head(&self) -> Option<Head> {
        self.head.clone()
    }

    /// Takes the cluster-wide records for one entry, reading them if needed. [`Self::put_head`] returns them.
    pub fn take_head(&mut self) -> Result<Head, StateError> {
        if let Some(head) = self.head.take() {
            return Ok(head);
        }
        let view = View(&*self);
        let format_level = view.format_level()?;
        let has_successors = format_level >= FORMAT_LEVEL_SUCCESSORS;
        Ok(Head {
            format_level,
            cluster: view.cluster()?,
            progress: view.progress()?,
            checksums: view.checksums()?,
            superseded_by: if has_successors { view.successors()?.superseded_by } else { None },
        })
    }

    pub fn put_head(&mut self, head: Head) {
        self.head = Some(head);
    }

    /// Returns the buffered write of a row: `Some(None)` for a deletion, `None` if it was not written.
    fn written(&self, table: Table, key: &[u8]) -> Option<Option<Vec<u8>>> {
        let at = &mut *self.wanted.borrow_mut();
        at.0 = table;
        key.clone_into(&mut at.1);
        self.entry_writes.get(at).or_else(|| self.writes.get(at)).cloned()
    }

    fn progress_row(&self) -> Option<Vec<u8>> {
        self.head.as_ref().map(|head| encode_at(&head.progress, head.format_level))
    }

    pub fn into_writes(mut self) -> Writes {
        self.begin_entry();
        if let Some(progress) = self.progress_row() {
            self.writes.insert((Table::Meta, row_keys::PROGRESS.to_vec()), Some(progress));
        }
        self.writes
    }
}

impl ConsistentState for Txn<'_> {}

impl ReadState for Txn<'_> {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        if table == Table::Meta && key == row_keys::PROGRESS && self.head.is_some() {
            return Ok(self.progress_row());
        }
        self.written(table, key).map_or_else(|| self.base.get(table, key), Ok)
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        if end.is_some_and(|end| end <= start) || limit == 0 {
            return Ok(Vec::new());
        }
        let lower = (table, start.to_vec());
        let in_range =
            |key: &(Table, Vec<u8>)| key.0 == table && end.is_none_or(|end| key.1.as_slice() < end);
        let mut overlay: BTreeMap<&[u8], Option<&Vec<u8>>> = BTreeMap::new();
        for writes in [&self.writes, &self.entry_writes] {
            for (key, value) in writes.range(lower.clone()..).take_while(|(key, _)| in_range(key)) {
                overlay.insert(&key.1, value.as_ref());
            }
        }
        let progress = if table == Table::Meta { self.progress_row() } else { None };
        if progress.is_some() && row_keys::PROGRESS >= start && end.is_none_or(|end| row_keys::PROGRESS < end)
        {
            overlay.insert(row_keys::PROGRESS, progress.as_ref());
        }
        // Each buffered deletion can hide one row of the base, so read that many more.
        let hidden = overlay.values().filter(|v| v.is_none()).count();
        let base = self.base.scan(table, start, end, limit.saturating_add(hidden))?;
        let base_full = base.len() == limit.saturating_add(hidden);
        let base_last = base.last().map(|(key, _)| key.clone());
        let mut rows: BTreeMap<Vec<u8>, Vec<u8>> = base.into_iter().collect();
        for (key, value) in overlay {
            // Skip buffered rows past the last row read from the base: they are beyond the limit.
            if base_full && base_last.as_deref().is_some_and(|last| key > last) {
                continue;
            }
            match value {
                Some(value) => rows.insert(key.to_vec(), value.clone()),
                None => rows.remove(key),
            };
        }
        Ok(rows.into_iter().take(limit).collect())
    }
}
