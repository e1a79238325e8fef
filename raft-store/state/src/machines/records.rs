use crate::access::AccessTokenRecord;
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::machine::{MachineRole, drone_name, token_prefix};
use std::collections::BTreeSet;

impl OneVersion for JoinTokenRecord {}
impl OneVersion for MachineRecord {}

/// `join_tokens/{SHA-256 of the secret, hexadecimal}`: a join token. Expired rows go when a token is created.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct JoinTokenRecord {
    /// The token's unique name.
    pub name: String,
    pub roles: BTreeSet<MachineRole>,
    pub controllers_left: u32,
    pub expires_at_ms: u64,
}

/// `machines/{SHA-256 of the machine's token, hexadecimal}`: a machine that has joined.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct MachineRecord {
    /// The machine's unique name.
    pub name: String,
    /// The IP address that the machine reported.
    pub address: String,
    /// The cluster that the machine's drone and proxy serve.
    pub cluster: String,
    pub roles: BTreeSet<MachineRole>,
    /// The name of the join token that admitted the machine.
    pub join_token: String,
    pub joined_at_ms: u64,
}

impl MachineRecord {
    pub fn drone(&self) -> Option<String> {
        self.roles.contains(&MachineRole::Drone).then(|| drone_name(&self.name))
    }

    /// Returns true if `token` has the machine's name prefix or is for its drone, so removal revokes it.
    pub fn owns(&self, token: &AccessTokenRecord) -> bool {
        token.name.starts_with(&token_prefix(&self.name))
            || (token.grant.drone.is_some() && token.grant.drone == self.drone())
    }
}
