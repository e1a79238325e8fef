//! Commands about the clusters that restores have made from this one.

use crate::records::{Outage, RestoreOrigin};
use bincode::{Decode, Encode};

/// Changes the [`crate::records::SuccessorsRecord`].
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum SuccessorCommand {
    /// This outage has ended.
    NoteOutage(Outage),
    /// A successor has responded to the leader at a voter's address, over TLS.
    Judge {
        successor: RestoreOrigin,
        /// The leader's wall clock.
        wall_ms: u64,
    },
    /// An operator lets a superseded cluster grant and renew keys again.
    Resume,
}
