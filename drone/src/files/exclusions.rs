//! Stores `files.exclude` beside a working copy, for saves after a drone restart. All functions block.

use super::slot::KeySlot;
use super::working_copies::{read_json, sync_dir};
use crate::disk::small_files::write_synced;
use holdfast_files::Exclude;
use std::path::Path;
use std::{fs, io};

const FILE: &str = "exclude";
const FILE_BYTES_MAX: u64 = 64 * 1024;

/// Reads the exclude patterns of the working copy's last backend. If they are lost, nothing is excluded.
pub(super) fn read(slot: &KeySlot) -> io::Result<Exclude> {
    if !slot.note().is_some_and(|note| note.excludes) {
        return Ok(Exclude::default());
    }
    let patterns: Vec<String> = read_json(&slot.dir.join(FILE), FILE_BYTES_MAX)?.unwrap_or_default();
    Ok(Exclude::new(&patterns).unwrap_or_default())
}

/// Stores the exclude patterns durably. Returns true if they replace different ones, in which case the last
/// save may lack files that were excluded then.
pub(super) fn replace(dir: &Path, patterns: &[String]) -> io::Result<bool> {
    let path = dir.join(FILE);
    let had_file = path.try_exists()?;
    let is_same = match had_file {
        true => read_json::<Vec<String>>(&path, FILE_BYTES_MAX)?.is_some_and(|stored| stored == patterns),
        false => patterns.is_empty(),
    };
    if is_same {
        return Ok(false);
    }
    if had_file {
        fs::remove_file(&path)?;
    }
    if !patterns.is_empty() {
        write_synced(&path, &serde_json::to_vec(patterns)?)?;
    }
    sync_dir(dir).map(|()| had_file)
}
