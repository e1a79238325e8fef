//! What a save of a directory in use needs from the processes that use it.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

/// The processes that write to a directory. All methods block.
pub trait Writers: Send + Sync {
    /// Runs `work` while all of them are stopped, and fails unless the stop has outlasted it. `work` gets the
    /// time at which the stop ends by itself.
    fn while_stopped(&self, work: &mut dyn FnMut(Instant)) -> io::Result<()>;

    /// Whether any of them may have a direct write in flight, which goes on during a stop.
    fn may_write_directly(&self) -> bool;

    /// The inodes that the writers have mapped shared, or `None` if unknown. Does not stop the writers.
    fn mapped(&self) -> Option<BTreeSet<u64>> {
        None
    }
}
