use super::commands::{Join, MachineCommand};
use super::limits::JOIN_TOKENS_MAX;
use super::reads::MachineReads;
use super::records::JoinTokenRecord;
use crate::access::{AccessReads, AccessTokenRecord, put_access_token, revoke_access_tokens};
use crate::drones::drain_drone;
use crate::entry::{Changed, CommandResult, Context, Refusal, Wakeup, catch_refusal, full, wake};
use holdfast_tables::Table;
use holdfast_types::AccessRole;
use holdfast_types::machine::{ProgramToken, token_prefix};

pub(crate) fn apply_machine(cx: &mut Context, command: &MachineCommand) -> CommandResult<Changed> {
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

fn create_join_token(cx: &mut Context, digest: &str, token: &JoinTokenRecord) -> CommandResult<Changed> {
    let known = cx.view().join_tokens()?.into_iter();
    let (valid, expired): (Vec<_>, Vec<_>) = known.partition(|(_, known)| known.expires_at_ms > cx.now_ms);
    if valid.iter().any(|(other, known)| known.name == token.name || other == digest) {
        return Err(Refusal::JoinTokenExists(token.name.clone()).into());
    }
    if valid.len() >= JOIN_TOKENS_MAX {
        return Err(full("the number of join tokens"));
    }
    for (digest, _) in expired {
        cx.txn.delete(Table::JoinTokens, digest.into_bytes());
    }
    cx.put(Table::JoinTokens, digest, token);
    Ok(Changed(true))
}

fn revoke_join_token(cx: &mut Context, name: &str) -> CommandResult<Changed> {
    let found = cx.view().join_tokens()?.into_iter().find(|(_, token)| token.name == name);
    let (digest, _) = found.ok_or_else(|| Refusal::NoSuchJoinToken(name.to_owned()))?;
    cx.txn.delete(Table::JoinTokens, digest.into_bytes());
    Ok(Changed(true))
}

fn join_machine(cx: &mut Context, join: &Join) -> CommandResult<Changed> {
    let Some((machine, token)) = cx.view().admission(join, cx.now_ms)? else { return Ok(Changed(false)) };
    cx.put(Table::JoinTokens, join.join_token.as_str(), &token);
    cx.put(Table::Machines, join.digest.as_str(), &machine);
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
        // Ignore the refusal for a drone that has never registered.
        _ = catch_refusal(drain_drone(cx, &machine.cluster, &drone, false, None))?;
    }
    Ok(Changed(true))
}

fn remove_machine(cx: &mut Context, digest: &str) -> CommandResult<Changed> {
    let Some(machine) = cx.view().machine(digest)? else { return Ok(Changed(false)) };
    revoke_access_tokens(cx, |token| machine.owns(token))?;
    cx.txn.delete(Table::Machines, digest.as_bytes().to_vec());
    Ok(Changed(true))
}

/// Removes a machine, but keeps valid the key URLs that its admin tokens issued (only controllers have any).
fn retire_machine(cx: &mut Context, digest: &str) -> CommandResult<Changed> {
    let Some(machine) = cx.view().machine(digest)? else { return Ok(Changed(false)) };
    let mut issuers = cx.view().access_tokens()?;
    // Keep key URLs valid only for access tokens that never expire, as a URL must not outlive its issuer.
    issuers.retain(|(_, token)| {
        machine.owns(token) && token.grant.role == AccessRole::Admin && token.expires_at_ms.is_none()
    });
    remove_machine(cx, digest)?;
    for (issuer, _) in issuers {
        cx.txn.put(Table::RetiredIssuers, issuer.into_bytes(), machine.name.clone().into_bytes());
    }
    Ok(Changed(true))
}

fn revoke_key_urls(cx: &mut Context, machine: &str) -> CommandResult<Changed> {
    let issuers = cx.view().retired_issuers_of(machine)?;
    for issuer in &issuers {
        cx.txn.delete(Table::RetiredIssuers, issuer.clone());
        wake(cx, Wakeup::AccessTokens);
    }
    Ok(Changed(!issuers.is_empty()))
}
