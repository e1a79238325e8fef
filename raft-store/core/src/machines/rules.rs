//! Join tokens, and the machines that join with them.

use super::commands::{Join, MachineCommand};
use super::limits::JOIN_TOKENS_MAX;
use super::reads::Admission;
use super::records::JoinTokenRecord;
use crate::access::AccessTokenRecord;
use crate::entry::{Applier, Outcome, Refusal, Wakeup};
use crate::tables::{ReadState, StateError, Table};
use holdfast_types::AccessRole;
use holdfast_types::machine::{ProgramToken, token_prefix};
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    pub(crate) fn machine(&mut self, command: &MachineCommand) -> Result<Outcome, StateError> {
        match command {
            MachineCommand::CreateJoinToken { digest, name, roles, controllers, expires_in_ms } => {
                let token = JoinTokenRecord {
                    name: name.clone(),
                    roles: roles.clone(),
                    controllers_left: *controllers,
                    expires_at_ms: self.now_ms.saturating_add(*expires_in_ms),
                };
                self.create_join_token(digest, &token)
            }
            MachineCommand::RevokeJoinToken { name } => self.revoke_join_token(name),
            MachineCommand::Join(join) => self.join(join),
            MachineCommand::Remove { digest } => self.remove_machine(digest),
            MachineCommand::Retire { digest } => self.retire_machine(digest),
            MachineCommand::RevokeKeyUrls { name } => self.revoke_key_urls(name),
        }
    }

    fn create_join_token(&mut self, digest: &str, token: &JoinTokenRecord) -> Result<Outcome, StateError> {
        let known = self.view().join_tokens()?.into_iter();
        let (valid, expired): (Vec<_>, Vec<_>) =
            known.partition(|(_, known)| known.expires_at_ms > self.now_ms);
        if valid.iter().any(|(other, known)| known.name == token.name || other == digest) {
            return Ok(Outcome::Refused(Refusal::JoinTokenExists(token.name.clone())));
        }
        if valid.len() >= JOIN_TOKENS_MAX {
            return Ok(Outcome::Refused(Refusal::Full("the number of join tokens".to_owned())));
        }
        for (digest, _) in expired {
            self.txn.delete(Table::JoinTokens, digest.into_bytes());
        }
        self.txn.put(Table::JoinTokens, digest.as_bytes().to_vec(), self.encode(token));
        Ok(Outcome::Updated(true))
    }

    fn revoke_join_token(&mut self, name: &str) -> Result<Outcome, StateError> {
        let Some((digest, _)) = self.view().join_tokens()?.into_iter().find(|(_, token)| token.name == name)
        else {
            return Ok(Outcome::Refused(Refusal::NoSuchJoinToken(name.to_owned())));
        };
        self.txn.delete(Table::JoinTokens, digest.into_bytes());
        Ok(Outcome::Updated(true))
    }

    fn join(&mut self, join: &Join) -> Result<Outcome, StateError> {
        let (machine, token) = match self.view().admission(join, self.now_ms)? {
            Admission::New(machine, token) => (machine, token),
            Admission::Repeated => return Ok(Outcome::Updated(false)),
            Admission::Refused(refusal) => return Ok(Outcome::Refused(refusal)),
        };
        self.txn.put(Table::JoinTokens, join.join_token.as_bytes().to_vec(), self.encode(&token));
        self.txn.put(Table::Machines, join.digest.as_bytes().to_vec(), self.encode(&machine));
        for kind in ProgramToken::ALL.into_iter().filter(|kind| machine.roles.contains(&kind.role())) {
            let Some((_, digest)) = join.tokens.iter().find(|(given, _)| *given == kind) else { continue };
            // A joiner may have given one digest twice.
            if self.view().access_token(digest)?.is_some() {
                continue;
            }
            let record = AccessTokenRecord {
                name: token_prefix(&machine.name) + kind.as_str(),
                grant: kind.grant(&machine.name),
                created_at_ms: self.now_ms,
                expires_at_ms: None,
                templates: None,
            };
            self.put_access_token(digest, &record)?;
        }
        // A drain outlasts its drone, and an earlier machine of this name may have left.
        if let Some(drone) = machine.drone() {
            self.drain(&machine.cluster, &drone, false, None)?;
        }
        Ok(Outcome::Updated(true))
    }

    fn remove_machine(&mut self, digest: &str) -> Result<Outcome, StateError> {
        let Some(machine) = self.view().machine(digest)? else { return Ok(Outcome::Updated(false)) };
        if !planted(Bug::RemovalKeepsTokens)
            && let Err(refusal) = self.revoke_access_tokens(|token| machine.owns(token))?
        {
            return Ok(Outcome::Refused(refusal));
        }
        self.txn.delete(Table::Machines, digest.as_bytes().to_vec());
        Ok(Outcome::Updated(true))
    }

    /// Only controllers' machines leave rows behind, since no other gets a token that can issue key URLs.
    fn retire_machine(&mut self, digest: &str) -> Result<Outcome, StateError> {
        let Some(machine) = self.view().machine(digest)? else { return Ok(Outcome::Updated(false)) };
        let mut issuers = self.view().access_tokens()?;
        // The key URLs of a token that expires must still end with it.
        issuers.retain(|(_, token)| {
            machine.owns(token) && token.grant.role == AccessRole::Admin && token.expires_at_ms.is_none()
        });
        let outcome = self.remove_machine(digest)?;
        if outcome == Outcome::Updated(true) {
            for (issuer, _) in issuers {
                self.txn.put(Table::RetiredIssuers, issuer.into_bytes(), machine.name.clone().into_bytes());
            }
        }
        Ok(outcome)
    }

    fn revoke_key_urls(&mut self, machine: &str) -> Result<Outcome, StateError> {
        let issuers = self.view().retired_issuers_of(machine)?;
        for issuer in &issuers {
            self.txn.delete(Table::RetiredIssuers, issuer.clone());
            self.wake(Wakeup::AccessTokens);
        }
        Ok(Outcome::Updated(!issuers.is_empty()))
    }
}
