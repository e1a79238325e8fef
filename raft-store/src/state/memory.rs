//! How the memory for the state is divided between its cache and its write buffers.

/// RocksDB's write buffers grow no further, because each snapshot must write them.
const WRITE_BUFFERS_BYTES_MAX: usize = 256 << 20;

/// The memory budget of the state's cache and write buffers. Each grows to its share as it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateMemory {
    bytes: u64,
}

impl StateMemory {
    /// Enough for the lease pages of three million held keys.
    pub const BYTES_DEFAULT: u64 = 192 << 20;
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
        usize::try_from(self.bytes).unwrap_or(usize::MAX) - self.write_buffers_bytes()
    }

    /// For what RocksDB has in none of its files yet, over all tables.
    pub(crate) fn write_buffers_bytes(self) -> usize {
        usize::try_from(self.bytes / 3).unwrap_or(usize::MAX).min(WRITE_BUFFERS_BYTES_MAX)
    }
}

impl Default for StateMemory {
    fn default() -> Self {
        Self { bytes: Self::BYTES_DEFAULT }
    }
}
