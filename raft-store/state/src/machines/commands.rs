//! The commands for machines. Secrets appear only as their SHA-256 digests.

use bincode::{Decode, Encode};
use holdfast_tables::old_levels::{FORMAT_LEVEL_MACHINES, FORMAT_LEVEL_RETIRED_ISSUERS};
use holdfast_types::machine::{MachineRole, ProgramToken};
use std::collections::BTreeSet;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum MachineCommand {
    CreateJoinToken {
        digest: String,
        name: String,
        roles: BTreeSet<MachineRole>,
        /// How many machines may join as controllers.
        controllers: u32,
        expires_in_ms: u64,
    },
    RevokeJoinToken {
        name: String,
    },
    /// Records a machine and creates its access tokens. Idempotent.
    Join(Join),
    /// Deletes the machine whose token has `digest`, and revokes its access tokens and their key URLs.
    Remove {
        digest: String,
    },
    /// Deletes a machine like [`Self::Remove`], but the key URLs that its access tokens issued stay valid.
    Retire {
        digest: String,
    },
    /// Revokes the key URLs that [`Self::Retire`] left valid, for all machines of this name.
    RevokeKeyUrls {
        name: String,
    },
}

impl MachineCommand {
    pub(crate) fn level(&self) -> u32 {
        match self {
            Self::Retire { .. } | Self::RevokeKeyUrls { .. } => FORMAT_LEVEL_RETIRED_ISSUERS,
            _ => FORMAT_LEVEL_MACHINES,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Join {
    /// Digest of the join token.
    pub join_token: String,
    /// Digest of the machine's own token.
    pub digest: String,
    pub name: String,
    pub address: String,
    /// The cluster that the machine's drone and proxy serve.
    pub cluster: String,
    pub roles: BTreeSet<MachineRole>,
    /// The digests of the machine's access tokens. Tokens for roles that it lacks are ignored.
    pub tokens: Vec<(ProgramToken, String)>,
}
