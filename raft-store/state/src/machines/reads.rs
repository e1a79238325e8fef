//! Reads join tokens and machines, and decides whether a machine may join.

use super::commands::Join;
use super::limits::{JOIN_TOKENS_MAX, MACHINES_MAX, MACHINES_RESERVED};
use super::records::{JoinTokenRecord, MachineRecord};
use crate::access::{ACCESS_TOKENS_MAX, AccessReads};
use crate::entry::{CommandResult, Refusal};
use easy_ext::ext;
use holdfast_tables::{ReadState, StateError, Table, View};
use holdfast_types::machine::{MachineRole, ProgramToken, roles_text};

#[ext(MachineReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the join token whose secret has `digest`, unless it has expired.
    fn join_token(&self, digest: &str, now_ms: u64) -> Result<Option<JoinTokenRecord>, StateError> {
        let found: Option<JoinTokenRecord> = self.read(Table::JoinTokens, digest.as_bytes())?;
        Ok(found.filter(|token| token.expires_at_ms > now_ms))
    }

    /// Returns all join tokens with their digests, including expired tokens.
    fn join_tokens(&self) -> Result<Vec<(String, JoinTokenRecord)>, StateError> {
        self.named_rows(Table::JoinTokens, JOIN_TOKENS_MAX)
    }

    fn machine(&self, digest: &str) -> Result<Option<MachineRecord>, StateError> {
        self.read(Table::Machines, digest.as_bytes())
    }

    fn machines(&self) -> Result<Vec<(String, MachineRecord)>, StateError> {
        self.named_rows(Table::Machines, MACHINES_MAX)
    }

    /// Decides whether a machine may join. Used both before the proposal and when it is applied.
    /// Returns the machine to record and the updated join token, or `None` if the machine has joined already.
    fn admission(&self, join: &Join, now_ms: u64) -> CommandResult<Option<(MachineRecord, JoinTokenRecord)>> {
        let refused = |why: String| Err(Refusal::NotAdmitted(why).into());
        let mut token = self.join_token(&join.join_token, now_ms)?.ok_or(Refusal::JoinTokenUnknown)?;
        if !join.roles.is_subset(&token.roles) {
            let allowed = roles_text(&token.roles);
            let asked = roles_text(&join.roles);
            return refused(format!("this join token allows only the roles {allowed}, not {asked}"));
        }
        if let Some(known) = self.machine(&join.digest)? {
            if (&known.name, &known.address, &known.roles) == (&join.name, &join.address, &join.roles) {
                return Ok(None);
            }
            let MachineRecord { name, address, roles, .. } = known;
            return refused(format!(
                "this machine has begun to join with --name {name} --address {address} --roles {}; repeat those",
                roles_text(&roles)
            ));
        }
        if join.roles.contains(&MachineRole::Controller) {
            let Some(left) = token.controllers_left.checked_sub(1) else {
                return refused("this join token admits no more controllers".to_owned());
            };
            token.controllers_left = left;
        }
        let machine = MachineRecord {
            name: join.name.clone(),
            address: join.address.clone(),
            cluster: join.cluster.clone(),
            roles: join.roles.clone(),
            join_token: token.name.clone(),
            joined_at_ms: now_ms,
        };
        let machines = self.machines()?;
        let tokens = self.access_tokens()?;
        let name = &join.name;
        if machines.iter().any(|(_, other)| other.name == *name) {
            return refused(format!(
                "there is already a machine {name}; choose another --name, or if that one is dead, run \"holdfast machines \
                 remove {name}\" on a controller"
            ));
        }
        // Refuse a duplicate controller address: removal matches machines to members by address.
        let is_controller = |machine: &MachineRecord| machine.roles.contains(&MachineRole::Controller);
        if is_controller(&machine)
            && let Some((_, other)) =
                machines.iter().find(|(_, other)| is_controller(other) && other.address == join.address)
        {
            return refused(format!(
                "the machine {0} has a controller at {1}; if it is dead, run \"holdfast machines remove {0}\" on a controller",
                other.name, other.address
            ));
        }
        let machines_max = MACHINES_MAX - if is_controller(&machine) { 0 } else { MACHINES_RESERVED };
        // Refuse a name that has access tokens: the new machine could pose as their owner, or revoke them.
        if tokens
            .iter()
            .any(|(digest, token)| machine.owns(token) || join.tokens.iter().any(|(_, new)| new == digest))
        {
            return refused(format!(
                "an access token exists for a machine or drone {name}; choose another --name"
            ));
        }
        if machines.len() >= machines_max || tokens.len() + ProgramToken::ALL.len() > ACCESS_TOKENS_MAX {
            return refused("the cluster has too many machines or access tokens; remove some".to_owned());
        }
        Ok(Some((machine, token)))
    }
}
