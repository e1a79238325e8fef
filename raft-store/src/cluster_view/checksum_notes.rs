//! Marker files for checksum mismatches, which must be readable without a database or a leader.

use crate::system::files::{sync_dir, write_durably};
use holdfast_tables::ChecksumSplit;
use holdfast_tables::codec::{decode, encode};
use holdfast_types::if_there;
use std::io;
use std::path::Path;

/// The marker file of a permanently stopped replica. It contains the reason.
const STOPPED: &str = "STOPPED-FOR-GOOD";
const NOTE: &str = "CHECKSUMS-DIFFER";

/// A replica's local record that the members' checksums differ and none has a majority.
pub type Note = ChecksumSplit;

/// Returns the reason if the replica in `dir` was stopped permanently. Even an empty marker file counts.
pub fn stopped(dir: &Path) -> io::Result<Option<String>> {
    let why = if_there(std::fs::read(dir.join(STOPPED)))?;
    Ok(why.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()))
}

pub fn mark_stopped(dir: &Path, why: &str) -> io::Result<()> {
    let mark = dir.join(STOPPED);
    // On a full disk, fall back to an empty marker file, which may still fit.
    write_durably(&mark, format!("{why}\n").as_bytes()).or_else(|_| {
        std::fs::File::create(&mark).and_then(|file| file.sync_all()).and_then(|()| sync_dir(dir))
    })
}

pub fn read_note(dir: &Path) -> io::Result<Option<Note>> {
    let path = dir.join(NOTE);
    let Some(bytes) = if_there(std::fs::read(&path))? else { return Ok(None) };
    let note = decode(&bytes).map_err(|error| {
        let what = format!("{}: {error}; remove it to let this replica acquire keys again", path.display());
        io::Error::new(io::ErrorKind::InvalidData, what)
    })?;
    Ok(Some(note))
}

pub fn write_note(dir: &Path, note: Option<&Note>) -> io::Result<()> {
    let path = dir.join(NOTE);
    match note {
        Some(note) => write_durably(&path, &encode(note)),
        None => if_there(std::fs::remove_file(&path)).and_then(|_| sync_dir(dir)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_and_a_mark_are_read_back_and_a_note_can_be_removed() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!((read_note(dir.path()).unwrap(), stopped(dir.path()).unwrap()), (None, None));
        let note = Note { index: 64, values: vec![(1, 7), (2, 8)] };
        write_note(dir.path(), Some(&note)).unwrap();
        assert_eq!(read_note(dir.path()).unwrap(), Some(note));
        write_note(dir.path(), None).unwrap();
        write_note(dir.path(), None).unwrap();
        assert_eq!(read_note(dir.path()).unwrap(), None);
        mark_stopped(dir.path(), "why").unwrap();
        assert_eq!(stopped(dir.path()).unwrap().as_deref(), Some("why"));
    }

    #[test]
    fn a_damaged_note_names_its_file() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(NOTE), b"x").unwrap();
        let error = read_note(dir.path()).unwrap_err().to_string();
        assert!(error.contains(NOTE), "{error}");
    }
}
