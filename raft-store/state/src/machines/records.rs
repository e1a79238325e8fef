//! The records of join tokens and machines.

use crate::access::AccessTokenRecord;
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::machine::{MachineRole, drone_name, token_prefix};
use std::collections::BTreeSet;

impl OneVersion for JoinTokenRecord {}
impl OneVersion for MachineRecord {}

/// `join_tokens/{SHA-256 of the secret, hexadecimal}`. An expired one is deleted when the next is created.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinTokenRecord {
    /// Unique.
    pub name: String,
    pub roles: BTreeSet<MachineRole>,
    /// How many more machines may join as controllers.
    pub controllers_left: u32,
    pub expires_at_ms: u64,
}

/// `machines/{SHA-256 of the machine's token, hexadecimal}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MachineRecord {
    /// Unique.
    pub name: String,
    /// An IP address, as the machine has stated it.
    pub address: String,
    /// The cluster that its drone and its proxy serve.
    pub cluster: String,
    pub roles: BTreeSet<MachineRole>,
    /// Name of the join token that admitted it.
    pub join_token: String,
    pub joined_at_ms: u64,
}

impl MachineRecord {
    /// The name of its drone, if it has one.
    pub fn drone(&self) -> Option<String> {
        self.roles.contains(&MachineRole::Drone).then(|| drone_name(&self.name))
    }

    /// Whether the machine's removal revokes this token. That includes an operator's replacement tokens.
    pub fn owns(&self, token: &AccessTokenRecord) -> bool {
        token.name.starts_with(&token_prefix(&self.name))
            || (token.grant.drone.is_some() && token.grant.drone == self.drone())
    }
}
