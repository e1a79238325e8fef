//! Decides whether a backend's writes are saved, and so may be acknowledged.

use super::{FilesRecord, Generation};

/// The state of all writes that one backend has made so far, according to the log.
///
/// `Saved` is final, so it can be trusted from a lagging replica. Any other result may be stale.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Writes {
    /// The backend has ended, and a committed save has all of its writes.
    Saved,
    /// The writes are still on the drone that last ran the key. `token` is the fencing token of this backend,
    /// or of a later one on the same working copy. A save requested with it will include the writes.
    AtHome { token: u64 },
    /// The backend has not opened the key's files yet, as far as the record shows.
    Unknown,
    /// Some of the writes may be lost.
    Lost,
}

impl FilesRecord {
    /// Returns whether the writes of the backend that started with fencing `token` are saved. `epoch` is the
    /// store's ownership epoch, or 0 if it has no owner.
    pub fn writes_of(&self, token: u64, epoch: u64) -> Writes {
        let written = Generation { epoch, token };
        if self.generation.token < token {
            Writes::Unknown
        } else if !self.is_current(epoch) || self.abandoned >= written {
            Writes::Lost
        } else if !self.is_open || self.head.is_some_and(|head| head.outdates(written)) {
            Writes::Saved
        } else {
            Writes::AtHome { token: self.generation.token }
        }
    }
}
