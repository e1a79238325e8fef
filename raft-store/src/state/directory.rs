//! The directories of the state's databases, of which one is current.
//!
//! ```text
//! state/CURRENT-STATE     names the live directory; replaced by rename
//! state/db-7/             the live database
//! state/db-8/             being built from a snapshot, or left over from a crash (deleted at start)
//! ```

use crate::system::files::{damage, remove_dir_if_there, sync_dir};
use std::io;
use std::path::Path;

/// The file that holds the number of the current database.
pub const POINTER: &str = "CURRENT-STATE";

/// Returns the numbers of the non-empty database directories in `root`.
fn databases(root: &Path) -> io::Result<Vec<u64>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let number = entry.file_name().to_string_lossy().strip_prefix("db-").and_then(|n| n.parse().ok());
        if let Some(number) = number
            && std::fs::read_dir(entry.path())?.next().is_some()
        {
            found.push(number);
        }
    }
    found.sort_unstable();
    Ok(found)
}

/// Deletes every database in `root` but the current one, and returns the current one's number, if any.
pub fn tidy(root: &Path) -> io::Result<Option<u64>> {
    // Sync `CURRENT-STATE` first, or after a power loss it could name a database that this function deletes.
    sync_dir(root)?;
    let pointer = root.join(POINTER);
    let there = databases(root)?;
    let number = match std::fs::read_to_string(&pointer) {
        Ok(text) => text
            .trim()
            .parse::<u64>()
            .map_err(|_| damage(&pointer, format!("it holds {text:?}, not a number")))?,
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            return Err(damage(&pointer, "it is not text"));
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return match there.first() {
                Some(other) => Err(damage(&pointer, format!("it is missing, though there is db-{other}"))),
                None => Ok(None),
            };
        }
        Err(error) => return Err(error),
    };
    // Fail if the current database is missing, unless the first start was interrupted before creating it.
    if !there.contains(&number) && (number != 1 || !there.is_empty()) {
        return Err(damage(&pointer, format!("it names db-{number}, which is not there (but {there:?})")));
    }
    // Delete the other databases, which were never made current or were replaced.
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        let name = entry.file_name();
        if name.to_string_lossy().starts_with("db-") && name.to_string_lossy() != format!("db-{number}") {
            remove_dir_if_there(&entry.path())?;
        }
    }
    Ok(Some(number))
}
