use super::commands::{Join, MachineCommand};
use super::limits::JOIN_TOKENS_MAX;
use super::reads::{Admission, MachineReads};
use super::records::JoinTokenRecord;
use crate::access::{AccessReads, AccessTokenRecord, put_access_token, revoke_access_tokens};
use crate::drones::drain_drone;
use crate::entry::{Context, Outcome, Refusal, Wakeup, wake};
use holdfast_tables::{StateError, Table};
use holdfast_types::AccessRole;
use holdfast_types::machine::{ProgramToken, token_prefix};

pub(crate) fn apply_machine(cx: &mut Context, command: &MachineCommand) -> Result<Outcome, StateError> {
    match command {
        MachineCommand::CreateJoinToken { digest, name, roles, controllers, expires_in_ms } => {
            let token = JoinTokenRecord {
                name: name.clone(),
                roles: roles.clone(),
                controllers_left: *controllers,
                expires_at_ms: cx.now_ms.saturating_add(*expires_in_ms),
            };
            create_join_token(cx, digest, &token)
        }
        MachineCommand::RevokeJoinToken { name } => revoke_join_token(cx, name),
        MachineCommand::Join(join) => join_machine(cx, join),
        MachineCommand::Remove { digest } => remove_machine(cx, digest),
        MachineCommand::Retire { digest } => retire_machine(cx, digest),
        MachineCommand::RevokeKeyUrls { name } => revoke_key_urls(cx, name),
    }
}

fn create_join_token(cx: &mut Context, digest: &str, token: &JoinTokenRecord) -> Result<Outcome, StateError> {
    let known = cx.view().join_tokens()?.into_iter();
    let (valid, expired): (Vec<_>, Vec<_>) = known.partition(|(_, known)| known.expires_at_ms > cx.now_ms);
    if valid.iter().any(|(other, known)| known.name == token.name || other == digest) {
        return Ok(Outcome::Refused(Refusal::JoinTokenExists(token.name.clone())));
    }
    if valid.len() >= JOIN_TOKENS_MAX {
        return Ok(Outcome::Refused(Refusal::Full("the number of join tokens".to_owned())));
    }
    for (digest, _) in expired {
        cx.txn.delete(Table::JoinTokens, digest.into_bytes());
    }
    cx.txn.put(Table::JoinTokens, digest.as_bytes().to_vec(), cx.encode(token));
    Ok(Outcome::Updated(true))
}

fn revoke_join_token(cx: &mut Context, name: &str) -> Result<Outcome, StateError> {
    let Some((digest, _)) = cx.view().join_tokens()?.into_iter().find(|(_, token)| token.name == name) else {
        return Ok(Outcome::Refused(Refusal::NoSuchJoinToken(name.to_owned())));
    };
    cx.txn.delete(Table::JoinTokens, digest.into_bytes());
    Ok(Outcome::Updated(true))
}

fn join_machine(cx: &mut Context, join: &Join) -> Result<Outcome, StateError> {
    let (machine, token) = match cx.view().admission(join, cx.now_ms)? {
        Admission::New(machine, token) => (machine, token),
        Admission::Repeated => return Ok(Outcome::Updated(false)),
        Admission::Refused(refusal) => return Ok(Outcome::Refused(refusal)),
    };
    cx.txn.put(Table::JoinTokens, join.join_token.as_bytes().to_vec(), cx.encode(&token));
    cx.txn.put(Table::Machines, join.digest.as_bytes().to_vec(), cx.encode(&machine));
    for kind in ProgramToken::ALL.into_iter().filter(|kind| machine.roles.contains(&kind.role())) {
        let Some((_, digest)) = join.tokens.iter().find(|(given, _)| *given == kind) else { continue };
        // Skip an access token whose digest is already stored, as when the machine sent it twice.
        if cx.view().access_token(digest)?.is_some() {
            continue;
        }
        let record = AccessTokenRecord {
            name: token_prefix(&machine.name) + kind.as_str(),
            grant: kind.grant(&machine.name),
            created_at_ms: cx.now_ms,
            expires_at_ms: None,
            templates: None,
        };
        put_access_token(cx, digest, &record)?;
    }
    // Clear any drain left by an earlier machine of this name, since a drain outlasts its drone.
    if let Some(drone) = machine.drone() {
        drain_drone(cx, &machine.cluster, &drone, false, None)?;
    }
    Ok(Outcome::Updated(true))
}

fn remove_machine(cx: &mut Context, digest: &str) -> Result<Outcome, StateError> {
    let Some(machine) = cx.view().machine(digest)? else { return Ok(Outcome::Updated(false)) };
    if let Err(refusal) = revoke_access_tokens(cx, |token| machine.owns(token))? {
        return Ok(Outcome::Refused(refusal));
    }
    cx.txn.delete(Table::Machines, digest.as_bytes().to_vec());
    Ok(Outcome::Updated(true))
}

/// Removes a machine, but keeps the key URLs of its admin tokens valid. Only controllers have such tokens.
fn retire_machine(cx: &mut Context, digest: &str) -> Result<Outcome, StateError> {
    let Some(machine) = cx.view().machine(digest)? else { return Ok(Outcome::Updated(false)) };
    let mut issuers = cx.view().access_tokens()?;
    // Do not retire expiring access tokens this way: the key URLs that they issued must not outlive them.
    issuers.retain(|(_, token)| {
        machine.owns(token) && token.grant.role == AccessRole::Admin && token.expires_at_ms.is_none()
    });
    let outcome = remove_machine(cx, digest)?;
    if outcome == Outcome::Updated(true) {
        for (issuer, _) in issuers {
            cx.txn.put(Table::RetiredIssuers, issuer.into_bytes(), machine.name.clone().into_bytes());
        }
    }
    Ok(outcome)
}

fn revoke_key_urls(cx: &mut Context, machine: &str) -> Result<Outcome, StateError> {
    let issuers = cx.view().retired_issuers_of(machine)?;
    for issuer in &issuers {
        cx.txn.delete(Table::RetiredIssuers, issuer.clone());
        wake(cx, Wakeup::AccessTokens);
    }
    Ok(Outcome::Updated(!issuers.is_empty()))
}
