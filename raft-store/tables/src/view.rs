use crate::codec::{Format, decode};
use crate::kv::{ReadState, Table, format_level};
use crate::meta::{ChecksumsRecord, ClusterRecord, ProgressRecord, RestoredRecord};
use crate::row_keys;
use crate::state_error::{StateError, damaged};
use crate::successors::SuccessorsRecord;
use holdfast_types::KeyConfig;

/// Typed reads of a state. Each feature adds its own reads with an extension trait.
pub struct View<R: ReadState>(pub R);

impl<R: ReadState> View<R> {
    pub fn read<T: Format>(&self, table: Table, key: &[u8]) -> Result<Option<T>, StateError> {
        self.0.get(table, key)?.map(|bytes| decode(&bytes)).transpose()
    }

    /// Returns up to `limit` records in `start..end`, each with its row key as `parse_key` reads it.
    pub fn records<K, T: Format>(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
        parse_key: impl Fn(Vec<u8>) -> Result<K, StateError>,
    ) -> Result<Vec<(K, T)>, StateError> {
        let rows = self.0.scan(table, start, end, limit)?;
        rows.into_iter().map(|(key, record)| Ok((parse_key(key)?, decode(&record)?))).collect()
    }

    /// Returns the first `limit` records of a table whose row keys are text.
    pub fn named_rows<T: Format>(&self, table: Table, limit: usize) -> Result<Vec<(String, T)>, StateError> {
        self.records(table, &[], None, limit, text)
    }

    /// Reads a row that holds one big-endian `u64`. `what` is the error message if the row is malformed.
    pub fn number(&self, table: Table, key: &[u8], what: &str) -> Result<Option<u64>, StateError> {
        let Some(row) = self.0.get(table, key)? else { return Ok(None) };
        row.try_into().map(u64::from_be_bytes).map(Some).map_err(|_| damaged(what))
    }

    /// Reads a counter like [`Self::number`]. A missing row counts as 0.
    pub fn count(&self, table: Table, key: &[u8], what: &str) -> Result<u64, StateError> {
        Ok(self.number(table, key, what)?.unwrap_or(0))
    }

    pub fn format_level(&self) -> Result<u32, StateError> {
        format_level(self.0.get(Table::Meta, row_keys::FORMAT)?.as_deref())
    }

    /// Returns the index of the entry that last raised the format level, or 0 if none has.
    pub fn format_since(&self) -> Result<u64, StateError> {
        self.count(Table::Meta, row_keys::FORMAT_SINCE, "the index of a format level is no number")
    }

    pub fn cluster(&self) -> Result<Option<ClusterRecord>, StateError> {
        self.read(Table::Meta, row_keys::CLUSTER)
    }

    pub fn progress(&self) -> Result<ProgressRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::PROGRESS)?.unwrap_or_default())
    }

    pub fn restored(&self) -> Result<Option<RestoredRecord>, StateError> {
        self.read(Table::Meta, row_keys::RESTORED)
    }

    /// Returns how much longer a restored cluster refuses acquisitions, or `None` if it does not.
    pub fn quarantine_left_ms(&self, now_ms: u64) -> Result<Option<u64>, StateError> {
        let from_ms = self.restored()?.and_then(|restored| restored.acquisitions_from_ms).unwrap_or(0);
        Ok(from_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0))
    }

    pub fn checksums(&self) -> Result<ChecksumsRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::CHECKSUMS)?.unwrap_or_default())
    }

    pub fn successors(&self) -> Result<SuccessorsRecord, StateError> {
        Ok(self.read(Table::Meta, row_keys::SUCCESSORS)?.unwrap_or_default())
    }

    /// Returns whether the time index `table` has an entry at or before `until_ms`.
    pub fn is_due(&self, table: Table, until_ms: u64) -> Result<bool, StateError> {
        Ok(!self.0.scan(table, &[], Some(&row_keys::after_time(until_ms)), 1)?.is_empty())
    }
}

pub fn text(bytes: Vec<u8>) -> Result<String, StateError> {
    String::from_utf8(bytes).map_err(|_| damaged("a name is not UTF-8"))
}

/// Parses a row key `{namespace}\0{name}`. Row keys do not store the key's tag, so the result's is empty.
pub fn key_of(row: impl AsRef<[u8]>) -> Result<KeyConfig, StateError> {
    Ok(row_keys::split_key(row.as_ref()).ok_or_else(|| damaged("the name of a key"))?.with_tag(""))
}
