//! How the memory for the state is divided among its caches and buffers.

/// RocksDB's write buffers grow no further, because each snapshot must write them.
const WRITE_BUFFERS_BYTES_MAX: usize = 256 << 20;

/// The memory for caches and write buffers of the state together. Each part grows to its share as it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateMemory {
    bytes: u64,
}

impl StateMemory {
    /// Enough for the rows of a million held keys.
    pub const BYTES_DEFAULT: u64 = 512 << 20;
    /// With less, RocksDB would write a file for nearly every batch.
    pub const BYTES_MIN: u64 = 128 << 20;
    /// More than any machine that runs a controller has: a larger value is a mistake.
    pub const BYTES_MAX: u64 = 1 << 40;

    /// None unless `bytes` is within [`Self::BYTES_MIN`] and [`Self::BYTES_MAX`].
    pub fn new(bytes: u64) -> Option<Self> {
        (Self::BYTES_MIN..=Self::BYTES_MAX).contains(&bytes).then_some(Self { bytes })
    }

    /// For blocks that RocksDB has read from its files, over all tables.
    pub(crate) fn block_cache_bytes(self) -> usize {
        usize::try_from(self.bytes / 8).unwrap_or(usize::MAX)
    }

    /// For what RocksDB has in none of its files yet, over all tables.
    pub(crate) fn write_buffers_bytes(self) -> usize {
        self.block_cache_bytes().min(WRITE_BUFFERS_BYTES_MAX)
    }

    /// For the rows that renewals read: about 300 bytes for each held key.
    pub(crate) fn row_cache_bytes(self) -> u64 {
        self.bytes - self.block_cache_bytes() as u64 - self.write_buffers_bytes() as u64
    }
}

impl Default for StateMemory {
    fn default() -> Self {
        Self { bytes: Self::BYTES_DEFAULT }
    }
}
