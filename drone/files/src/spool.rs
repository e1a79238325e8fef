//! Keeps the new chunks of a capture until they are uploaded, because a stop must not wait for the store.

use crate::chunk::Hash;
use crate::error::{FilesError, Result};
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::path::Path;
use tempfile::SpooledTempFile;

/// A larger spool is a file without a name.
const MEMORY_BYTES_MAX: usize = 1 << 20;

pub(crate) struct Spool {
    file: SpooledTempFile,
    starts: HashMap<Hash, u64>,
    bytes: u64,
}

impl Spool {
    /// A large one is created beside `dir`.
    pub fn beside(dir: &Path) -> Self {
        let file = tempfile::spooled_tempfile_in(MEMORY_BYTES_MAX, dir.parent().unwrap_or(dir));
        Self { file, starts: HashMap::new(), bytes: 0 }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Must not be called after [`Self::read`].
    pub fn add(&mut self, hash: Hash, data: &[u8]) -> Result<()> {
        if let Entry::Vacant(vacant) = self.starts.entry(hash) {
            self.file.write_all(data).map_err(failed)?;
            vacant.insert(self.bytes);
            self.bytes += data.len() as u64;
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

fn failed(error: io::Error) -> FilesError {
    FilesError::Disk(format!("cannot keep the changed blocks until they are uploaded: {error}"))
}
