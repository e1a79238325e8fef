//! Applies a stopped replica's unapplied log entries in memory.
//!
//! A lone replica cannot tell which of its last entries were committed, so all of them are applied. Their
//! writes stay in memory, because the old cluster may start again and truncate them.

use crate::log::tables::{CF_LOG, KEY_PURGED, index_key, last_on_disk, read_meta, table};
use crate::raft::encoding::{WireLogId, decode_entry};
use crate::raft::types::{LogEntry, LogId, Membership, Payload};
use crate::rocksdb::wal_check::{Wal, check_db};
use crate::state::entry::apply_entry;
use crate::state::read_only::open_read_only;
use crate::system::files::io_error;
use bytes::Bytes;
use holdfast_tables::{ReadState, Txn};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

pub struct Replayed<'a> {
    pub txn: Txn<'a>,
    /// The last entry that `txn` reflects.
    pub last: Option<LogId>,
    /// The memberships among the replayed entries, in log order.
    pub memberships: Vec<Membership>,
    /// A message that says which entries were skipped and why.
    pub left_out: Option<String>,
}

fn index_after(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index + 1)
}

/// Replays the log after `applied` onto `state`, up to the first entry that cannot be read or applied.
pub fn replay<'a>(state: &'a dyn ReadState, applied: Option<LogId>, log_dir: &Path) -> Replayed<'a> {
    let mut end = u64::MAX;
    let mut left_out = None;
    loop {
        let mut replayed =
            Replayed { txn: Txn::new(state), last: applied, memberships: Vec::new(), left_out };
        let apply = |entry: LogEntry| -> io::Result<()> {
            apply_entry(&mut replayed.txn, &entry)?;
            replayed.last = Some(entry.log_id);
            if let Payload::Membership(membership) = entry.payload {
                replayed.memberships.push(membership);
            }
            Ok(())
        };
        // Catch panics, since an entry that crashes every controller may be the reason for the restore.
        let error = match catch_unwind(AssertUnwindSafe(|| each_entry(log_dir, applied, end, apply))) {
            Ok(Ok(())) => return replayed,
            Ok(Err(error)) => error.to_string(),
            Err(_) => "applying that entry panicked".to_owned(),
        };
        // The failed entry may have made partial writes, so replay from the start and stop before that entry.
        end = index_after(replayed.last);
        left_out = Some(format!("the log's entries from index {end} on are left out: {error}"));
    }
}

/// Calls `visit` on each log entry after `applied` and before index `end`. Entries from `end` on are not
/// needed, so a corrupt or missing one there is not an error.
fn each_entry(
    log_dir: &Path,
    applied: Option<LogId>,
    end: u64,
    mut visit: impl FnMut(LogEntry) -> io::Result<()>,
) -> io::Result<()> {
    let first = index_after(applied);
    if first >= end {
        return Ok(());
    }
    // Check the WAL separately: a read-only database silently stops at the first corrupt record.
    let checked = check_db(log_dir, Wal::Synced);
    let db = match open_read_only(log_dir) {
        Ok(db) => db,
        Err(error) => return checked.and(Err(error)),
    };
    let rows = table(&db, CF_LOG)?;
    let entry_at = |index: u64| -> io::Result<Option<LogEntry>> {
        let row = db.get_cf(rows, index_key(index)).map_err(io_error)?;
        row.map(|row| decode_entry(index, &Bytes::from(row)).map_err(io_error)).transpose()
    };
    let purged = read_meta::<WireLogId>(&db, KEY_PURGED)?.map(LogId::from);
    let begins_at = index_after(purged);
    if begins_at > first {
        return Err(io_error(format!("the log begins only at index {begins_at}")));
    }
    // Refuse a log that contradicts the applied state, as left by a crash while installing a snapshot.
    if let Some(applied) = applied
        && applied.index >= begins_at
        && entry_at(applied.index)?.is_some_and(|entry| entry.log_id != applied)
    {
        return Err(io_error("they follow an entry that a later leader has replaced"));
    }
    for index in first..end {
        let Some(entry) = entry_at(index)? else {
            checked?;
            return match last_on_disk(&db, purged)? {
                Some(last) if last.log_id.index > index => Err(io_error("the log has a hole there")),
                _ => Ok(()),
            };
        };
        visit(entry)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::tables::{open_db, write_meta};
    use crate::raft::encoding::encode_entry;
    use holdfast_tables::MemState;
    use std::fs;
    use std::path::PathBuf;
    use tempfile::TempDir;

    fn id(term: u64, index: u64) -> LogId {
        WireLogId { term, index }.into()
    }

    fn blank(index: u64) -> (u64, Vec<u8>) {
        (index, encode_entry(&LogEntry { log_id: id(1, index), payload: Payload::Blank }).unwrap())
    }

    /// A log that is purged up to index 2.
    fn log_of(rows: impl IntoIterator<Item = (u64, Vec<u8>)>) -> TempDir {
        let dir = TempDir::new().unwrap();
        let db = open_db(dir.path()).unwrap();
        write_meta(&db, KEY_PURGED, &WireLogId { term: 1, index: 2 }).unwrap();
        for (index, bytes) in rows {
            db.put_cf(table(&db, CF_LOG).unwrap(), index_key(index), bytes).unwrap();
        }
        dir
    }

    /// The last index that was applied, and what was left out.
    fn outcome(log_dir: &Path, applied: LogId) -> (u64, String) {
        let state = MemState::default();
        let replayed = replay(&state, Some(applied), log_dir);
        (replayed.last.unwrap().index, replayed.left_out.unwrap_or_default())
    }

    fn wal(dir: &TempDir) -> PathBuf {
        let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        files.filter(|file| file.extension().is_some_and(|it| it == "log")).max().unwrap()
    }

    #[test]
    fn a_replay_ends_where_the_log_stops_continuing_the_state_and_says_why() {
        let whole = || log_of((1..=6).map(blank));
        let of_later_version = (5, vec![9; 10]);
        for (log, applied, last, why) in [
            (whole(), id(1, 2), 6, ""),
            (whole(), id(1, 4), 6, ""),
            (whole(), id(2, 9), 9, ""),
            (whole(), id(1, 1), 1, "begins only at index 3"),
            (whole(), id(2, 4), 4, "a later leader has replaced"),
            (log_of([3, 4, 6].map(blank)), id(1, 2), 4, "has a hole"),
            (log_of([blank(3), blank(4), of_later_version, blank(6)]), id(1, 2), 4, "from index 5 on"),
            (TempDir::new().unwrap(), id(1, 2), 2, "from index 3 on"),
        ] {
            let (reached, left_out) = outcome(log.path(), applied);
            assert_eq!((reached, left_out.is_empty()), (last, why.is_empty()), "{left_out}");
            assert!(left_out.contains(why), "{left_out}");
        }
    }

    #[test]
    fn a_torn_end_is_no_loss_and_the_entries_before_damage_are_used() {
        let torn = log_of((3..=100).map(blank));
        let bytes = fs::read(wal(&torn)).unwrap();
        fs::write(wal(&torn), &bytes[..bytes.len() - 3]).unwrap();
        assert_eq!(outcome(torn.path(), id(1, 2)), (99, String::new()));

        let damaged = log_of((3..=100).map(blank));
        let mut bytes = fs::read(wal(&damaged)).unwrap();
        // The key of entry 50.
        let key = [&[8][..], &index_key(50)[..]].concat();
        let at = bytes.windows(key.len()).position(|window| window == key).unwrap();
        bytes[at + 1] ^= 0xff;
        fs::write(wal(&damaged), bytes).unwrap();
        let (reached, left_out) = outcome(damaged.path(), id(1, 2));
        assert!(reached == 49 && left_out.contains("from index 50 on"), "{reached}: {left_out}");
    }
}
