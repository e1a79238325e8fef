//! The file `format` in a data directory, which records its highest format level and the program's version.
//!
//! The file is synced before the state gets data of that level, so a program that is too old is refused
//! before it opens a database. Its layout never changes: one line for the level, then one for the version.

use crate::system::files::{io_error, write_durably};
use holdfast_tables::codec::{PROGRAM, check_level};
use holdfast_types::if_there;
use std::io;
use std::path::Path;

const NAME: &str = "format";

/// Returns the recorded level and program version, or `None` if the file is missing.
fn read(dir: &Path) -> io::Result<Option<(u32, String)>> {
    let Some(text) = if_there(std::fs::read_to_string(dir.join(NAME)))? else { return Ok(None) };
    let mut lines = text.lines();
    let level = lines.next().and_then(|level| level.parse().ok());
    let level =
        level.ok_or_else(|| io_error(format!("the file {NAME} holds {text:?}, not a format level")))?;
    Ok(Some((level, lines.next().unwrap_or("an unknown version").to_owned())))
}

/// Fails if `dir` has a format level that this program does not support.
pub fn check(dir: &Path) -> io::Result<()> {
    let Some((level, program)) = read(dir)? else { return Ok(()) };
    check_level(level, || format!("written at format level {level} by holdfast {program}")).map_err(io_error)
}

/// Durably records `level`, unless the same or a higher one is recorded.
pub fn note(dir: &Path, level: u32) -> io::Result<()> {
    if read(dir)?.is_some_and(|(noted, _)| noted >= level) {
        return Ok(());
    }
    write_durably(&dir.join(NAME), format!("{level}\n{PROGRAM}\n").as_bytes())
}

/// Removes the file, when the databases are deleted too. The caller must sync the directory.
pub fn remove(dir: &Path) -> io::Result<()> {
    if_there(std::fs::remove_file(dir.join(NAME))).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;
    use holdfast_tables::codec::FORMAT_LEVEL_MAX;

    #[test]
    fn a_directory_of_a_newer_program_is_refused_by_name() {
        let dir = tempfile::tempdir().unwrap();
        check(dir.path()).unwrap();
        note(dir.path(), FORMAT_LEVEL_MAX).unwrap();
        note(dir.path(), 1).unwrap();
        assert_eq!(read(dir.path()).unwrap(), Some((FORMAT_LEVEL_MAX, PROGRAM.to_owned())), "it never falls");
        check(dir.path()).unwrap();
        std::fs::write(dir.path().join(NAME), "99\n0.9.0\n").unwrap();
        let refused = check(dir.path()).unwrap_err().to_string();
        let wanted = format!(
            "written at format level 99 by holdfast 0.9.0; this is holdfast {PROGRAM}, which reads up to {FORMAT_LEVEL_MAX}"
        );
        assert!(refused.ends_with(&wanted), "{refused}");
    }
}
