//! Reads a data directory of [`format0`] as a backup, without changing it.

use crate::log::tables::{CF_LOG, CF_META, KEY_COMMITTED, table};
use crate::raft::encoding::WireLogId;
use crate::rocksdb::database::Database;
use crate::state::bulk::is_position;
use crate::state::directory::POINTER;
use crate::state::read_only::open_read_only;
use crate::system::boot_clock::wall_ms;
use crate::system::files::io_error;
use holdfast_backup::{Writer, format0};
use holdfast_tables::codec::decode;
use holdfast_tables::{StateError, Table};
use rocksdb::{Direction, IteratorMode};
use std::fs::{File, TryLockError};
use std::io;
use std::path::Path;

const NOT_OLD: &str = "this directory is not a data directory of format 0. A controller opens later ones as they are; to restore \
                       one, make a backup of it with \"holdfast snapshot save\"";
const NOT_STOPPED: &str = "its log has entries that its state lacks: its controller was not stopped cleanly. Restore from another \
                           member's directory; or start the cluster with the version that wrote it, and run \
                           \"holdfast snapshot save\" or stop it with SIGTERM";

fn get(db: &Database, name: &str, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
    db.get_cf(table(db, name)?, key).map_err(io_error)
}

/// Returns the log's database and the member's id, if `dir` has format 0.
fn open_log(dir: &Path) -> io::Result<Option<(Database, Vec<u8>)>> {
    if dir.join("format").try_exists()? || !dir.join("log/CURRENT").try_exists()? {
        return Ok(None);
    }
    let log = open_read_only(&dir.join("log"))?;
    Ok(get(&log, CF_META, format0::MEMBER)?.map(|member| (log, member)))
}

/// Fails if `dir` has format 0. Corruption is left to later checks.
pub fn refuse(dir: &Path) -> io::Result<()> {
    let Ok(Some(_)) = open_log(dir) else { return Ok(()) };
    Err(io_error(format!(
        "it has format 0, which must be migrated; nothing was changed. Stop all controllers. With the directory of the one \
         that led last, run \
         \"holdfast snapshot restore {} --data-dir NEW_DIR --advertise-peer HOST:PORT\" (docs/reference/migrate-from-0.1.md)",
        dir.display()
    )))
}

pub fn backup(dir: &Path) -> io::Result<Vec<u8>> {
    // The lock file is optional, because a copied directory may lack it.
    let lock = File::open(dir.join("LOCK")).ok();
    if let Some(Err(TryLockError::WouldBlock)) = lock.as_ref().map(File::try_lock_shared) {
        return Err(io_error("its controller is running: stop it with SIGTERM first"));
    }
    let (log, member) = open_log(dir)?.ok_or_else(|| io_error(NOT_OLD))?;
    let pointer = dir.join("state").join(POINTER);
    let number =
        std::fs::read_to_string(&pointer).map_err(|e| io_error(format!("{}: {e}", pointer.display())))?;
    let state = open_read_only(&dir.join(format!("state/db-{}", number.trim())))?;
    let meta = |key: &[u8]| get(&state, Table::Meta.name(), key);
    check_stopped(&log, index(meta(b"applied")?)?)?;
    let known = |key: &[u8]| match meta(key) {
        Ok(value) => {
            value.ok_or_else(|| StateError::Read("it does not belong to a formed cluster".to_owned()))
        }
        Err(error) => Err(StateError::Read(error.to_string())),
    };
    let header = format0::header_of_state(&member, known, wall_ms()).map_err(io_error)?;
    let (mut writer, mut bytes) = Writer::new(&header);
    for of in format0::TABLES {
        for row in state.iterator_cf(table(&state, of.name())?, IteratorMode::Start) {
            let (key, value) = row.map_err(io_error)?;
            if !is_position(*of, &key) {
                bytes.extend(writer.row(*of, &key, &value).map_err(io_error)?.unwrap_or_default());
            }
        }
    }
    bytes.extend(writer.finish());
    Ok(bytes)
}

fn index(log_id: Option<Vec<u8>>) -> io::Result<u64> {
    log_id.map_or(Ok(0), |bytes| Ok(decode::<WireLogId>(&bytes).map_err(io_error)?.index))
}

/// Fails if the log has unapplied entries, since this version cannot apply entries of format 0.
fn check_stopped(log: &Database, applied: u64) -> io::Result<()> {
    if index(get(log, CF_META, KEY_COMMITTED)?)? > applied {
        return Err(io_error(NOT_STOPPED));
    }
    let after = applied.saturating_add(1).to_be_bytes();
    for entry in log.iterator_cf(table(log, CF_LOG)?, IteratorMode::From(&after, Direction::Forward)) {
        if !format0::is_dispensable(&entry.map_err(io_error)?.1) {
            return Err(io_error(NOT_STOPPED));
        }
    }
    Ok(())
}
