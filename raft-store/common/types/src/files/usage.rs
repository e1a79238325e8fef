use super::Save;

/// The assumed block size. On average a file wastes half of its last block, and a small file nearly all.
const BLOCK_BYTES: u64 = 4_096;

/// An amount of disk space, in bytes and inodes, either of which can run out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub bytes: u64,
    pub files: u64,
}

impl Usage {
    pub fn of_save(save: &Save) -> Self {
        let blocks = save.files.saturating_mul(BLOCK_BYTES);
        Self { bytes: save.bytes.saturating_add(blocks / 2).max(blocks), files: save.files }
    }

    #[must_use]
    pub fn map(self, change: impl Fn(u64) -> u64) -> Self {
        Self { bytes: change(self.bytes), files: change(self.files) }
    }

    #[must_use]
    pub fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self { bytes: combine(self.bytes, other.bytes), files: combine(self.files, other.files) }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_add)
    }

    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        self.zip(other, u64::saturating_sub)
    }

    pub fn exceeds(self, other: Self) -> bool {
        self.bytes > other.bytes || self.files > other.files
    }
}
