//! See [`super::Command::Copies`].

use super::FilesCommand;
use bincode::{Decode, Encode};
use holdfast_types::files::{DirectoryId, ReplicaId};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
#[expect(
    clippy::large_enum_variant,
    reason = "the command has it in a box, and the large one is the usual one"
)]
pub enum ReplicasCommand {
    /// A member has another directory, or none any more.
    Directory {
        member: u64,
        directory: Option<DirectoryId>,
        /// The voter sets that the member had applied after the format level was raised. They are used only
        /// if none are on record, in which case they have not changed since.
        voters: Vec<Vec<u64>>,
    },
    /// An operator lets the promotion or removal of this member go ahead without waiting for the replicas.
    AcceptLoss { member: u64 },
    /// A command that names a save, with the replicas that have that save.
    Confirmed { copies: Vec<ReplicaId>, command: FilesCommand },
}
