//! Reads and writes the small files of the data directory.

use holdfast_agent::Content;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Reads a file, or enough of an oversized one to show that it is damaged. Never blocks on a special file.
pub(crate) fn read(path: &Path, bytes_max: u64) -> io::Result<Content> {
    let file =
        match OpenOptions::new().read(true).custom_flags(libc::O_NONBLOCK | libc::O_NOFOLLOW).open(path) {
            Ok(file) => file,
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Content::None),
            // `ELOOP` means a symlink and `ENXIO` a socket.
            Err(e) if matches!(e.raw_os_error(), Some(libc::ELOOP | libc::ENXIO)) => {
                return Ok(Content::NoFile);
            }
            Err(e) => return Err(e),
        };
    if !file.metadata()?.is_file() {
        return Ok(Content::NoFile);
    }
    let mut content = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut content)?;
    Ok(Content::Bytes(content))
}

/// Writes and fsyncs a file. Never blocks on a special file such as a FIFO.
pub(crate) fn write_synced(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = OpenOptions::new()
        .create(true)
        .truncate(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)?;
    file.write_all(bytes)?;
    file.sync_all()
}

/// Replaces the file `name` in `dir`, durably and atomically.
pub(crate) fn replace(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let aside = dir.join(format!("{name}.new"));
    write_synced(&aside, bytes)?;
    fs::rename(&aside, dir.join(name))?;
    File::open(dir)?.sync_all()
}
