use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

/// The processes that write to a directory during a live save. All methods block.
pub trait Writers: Send + Sync {
    /// Stops all writers and runs `work` with the stop's deadline. Fails if the stop ended first.
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()>;

    /// Returns true if a writer may have a direct write in flight, which continues during a stop.
    fn may_write_directly(&self) -> bool;

    /// Returns the inodes in the writers' shared mappings, or `None` if unknown. Does not stop them.
    fn mapped(&self) -> Option<BTreeSet<u64>> {
        None
    }
}
