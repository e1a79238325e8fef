use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

/// The processes that write to a directory during a live save. All methods block.
pub trait Writers: Send + Sync {
    /// Pauses all writers and runs `work` with the pause's deadline. Fails if they resumed before it ended.
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()>;

    /// Returns true if a writer may have an `O_DIRECT` write in flight, which continues while it is paused.
    fn may_write_directly(&self) -> bool;

    /// Returns the inodes in the writers' shared mappings, or `None` if unknown. Does not stop them.
    fn mapped(&self) -> Option<BTreeSet<u64>> {
        None
    }
}
