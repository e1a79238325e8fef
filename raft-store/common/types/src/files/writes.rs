//! Whether a backend's writes may be acknowledged.

use super::{FilesRecord, Generation};

/// What the log knows of everything that one backend has written so far.
///
/// `Saved` is final, so a replica that lags may say it. Any other result may be out of date, and is never a reason to acknowledge.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Writes {
    /// The backend has ended, and a committed save has them all.
    Saved,
    /// The home's working copy has them. They are saved once the home has committed a capture that began
    /// after it was asked for one under this token, which is the backend's own or that of a successor on the
    /// same working copy.
    AtHome { token: u64 },
    /// The record does not know the backend yet.
    Unknown,
    /// Some may be lost.
    Lost,
}

impl FilesRecord {
    /// `token` is that of a backend whose program has started, and `epoch` is the one in which the cluster owns the store, or 0.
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
