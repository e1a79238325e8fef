//! What a save of a directory in use needs from the processes that use it.

use std::collections::BTreeSet;
use std::io;
use std::time::Instant;

/// The work during a stop. It gets the time by which it must be done, and the inode numbers of the files that the writers have mapped
/// shared; `None` if any file may be.
pub type StoppedWork<'a> = &'a mut dyn FnMut(Instant, Option<&BTreeSet<u64>>);

/// The processes that write to a directory.
pub trait Writers: Send + Sync {
    /// Runs `work` while all of them are stopped, and fails unless the stop has outlasted it. It blocks.
    fn while_stopped(&self, work: StoppedWork<'_>) -> io::Result<()>;

    /// Whether any of them may have a direct write in flight, which goes on during a stop. It blocks.
    fn may_write_directly(&self) -> bool;
}
