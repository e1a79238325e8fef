/// Caps RocksDB's memtables, because each snapshot must flush them.
const WRITE_BUFFERS_BYTES_MAX: usize = 256 << 20;

/// The memory budget of the state's cache and write buffers. Each grows to its share as it is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateMemory {
    bytes: u64,
}

impl StateMemory {
    /// The default budget, which is enough to cache the expiry times of three million held keys.
    pub const BYTES_DEFAULT: u64 = 192 << 20;
    /// The smallest budget. With less, RocksDB would write a file for nearly every batch.
    pub const BYTES_MIN: u64 = 128 << 20;
    /// The largest budget. It exceeds any controller's memory, so a larger value is a mistake.
    pub const BYTES_MAX: u64 = 1 << 40;

    pub fn new(bytes: u64) -> Option<Self> {
        (Self::BYTES_MIN..=Self::BYTES_MAX).contains(&bytes).then_some(Self { bytes })
    }

    pub(crate) fn block_cache_bytes(self) -> usize {
        usize::try_from(self.bytes).unwrap_or(usize::MAX) - self.write_buffers_bytes()
    }

    /// Returns the total size of RocksDB's memtables.
    pub(crate) fn write_buffers_bytes(self) -> usize {
        usize::try_from(self.bytes / 3).unwrap_or(usize::MAX).min(WRITE_BUFFERS_BYTES_MAX)
    }
}

impl Default for StateMemory {
    fn default() -> Self {
        Self { bytes: Self::BYTES_DEFAULT }
    }
}
