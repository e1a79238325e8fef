//! Buffers a save's new chunks until they are uploaded, so that a paused backend never waits for the store.

use crate::format::chunk::Hash;
use crate::store::error::{FilesError, Result};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use tempfile::SpooledTempFile;

/// A spool above this size spills to an unnamed temporary file.
const MEMORY_BYTES_MAX: usize = 1 << 20;
/// A spool leaves 5 % of the disk free for other keys, but no more than this.
const SPARED_BYTES_MAX: u64 = 512 << 20;
const CHECK_EVERY_BYTES: u64 = 256 << 10;

pub(crate) struct Spool {
    folder: PathBuf,
    file: SpooledTempFile,
    starts: HashMap<Hash, u64>,
    bytes: u64,
}

impl Spool {
    /// Creates a spool that spills to the parent directory of `dir`.
    pub fn beside(dir: &Path) -> Self {
        let folder = dir.parent().unwrap_or(dir).to_owned();
        let file = tempfile::spooled_tempfile_in(MEMORY_BYTES_MAX, &folder);
        Self { folder, file, starts: HashMap::new(), bytes: 0 }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Appends a chunk unless the spool has it. Must not be called after [`Self::read`].
    pub fn add(&mut self, hash: Hash, data: &[u8]) -> Result<()> {
        if let Entry::Vacant(vacant) = self.starts.entry(hash) {
            let end = self.bytes + data.len() as u64;
            if end > MEMORY_BYTES_MAX as u64 && end / CHECK_EVERY_BYTES > self.bytes / CHECK_EVERY_BYTES {
                check_room(&self.folder).map_err(failed)?;
            }
            self.file.write_all(data).map_err(failed)?;
            vacant.insert(self.bytes);
            self.bytes = end;
        }
        Ok(())
    }

    pub fn read(&mut self, hash: &Hash, len: usize) -> Result<Vec<u8>> {
        let start = *self.starts.get(hash).ok_or_else(|| failed(io::ErrorKind::NotFound.into()))?;
        let mut data = vec![0; len];
        self.file
            .seek(SeekFrom::Start(start))
            .and_then(|_| self.file.read_exact(&mut data))
            .map_err(failed)?;
        Ok(data)
    }
}

fn check_room(folder: &Path) -> io::Result<()> {
    let disk = rustix::fs::statvfs(folder)?;
    let [size, free] = [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
    if free < SPARED_BYTES_MAX.min(size / 20) {
        let why = "the drone's disk is nearly full; enlarge it, or terminate the backend, since a final save needs no room";
        return Err(io::Error::new(io::ErrorKind::StorageFull, why));
    }
    Ok(())
}

fn failed(error: io::Error) -> FilesError {
    FilesError::Disk(format!("cannot keep the changed blocks until they are uploaded: {error}"))
}
