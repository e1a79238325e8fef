//! Creates, revokes and expires the access tokens for the controllers' API.

use super::limits::ACCESS_TOKENS_MAX;
use super::reads::AccessReads;
use super::records::AccessTokenRecord;
use crate::entry::{
    Changed, CommandResult, Context, Refusal, SWEEP_RECORDS_MAX, Wakeup, full, take_due, wake,
};
use holdfast_tables::old_levels::FORMAT_LEVEL_TOKEN_NAMES;
use holdfast_tables::{StateError, Table, count_down, row_keys};
use holdfast_types::{AccessGrant, AccessRole};

pub(crate) fn create_access_token(
    cx: &mut Context,
    digest: &str,
    name: &str,
    grant: &AccessGrant,
    expires_in_ms: Option<u64>,
    templates: Option<Vec<String>>,
) -> CommandResult<()> {
    if cx.view().access_token_named(name)?.is_some() || cx.view().access_token(digest)?.is_some() {
        return Err(Refusal::AccessTokenExists(name.to_owned()).into());
    }
    let count = match cx.view().indexed_access_tokens()? {
        Some(count) => usize::try_from(count).unwrap_or(usize::MAX),
        None => cx.view().access_tokens()?.len(),
    };
    if count >= ACCESS_TOKENS_MAX {
        return Err(full("the number of access tokens"));
    }
    let record = AccessTokenRecord {
        name: name.to_owned(),
        grant: grant.clone(),
        created_at_ms: cx.now_ms,
        expires_at_ms: expires_in_ms.map(|ms| cx.now_ms.saturating_add(ms)),
        templates,
    };
    put_access_token(cx, digest, &record)?;
    Ok(())
}

/// Stores a token whose name and digest are unused. If the index by name is missing, as after a raise of the
/// format level or a restore, builds it for all tokens.
pub(crate) fn put_access_token(
    cx: &mut Context,
    digest: &str,
    token: &AccessTokenRecord,
) -> Result<(), StateError> {
    if let Some(at_ms) = token.expires_at_ms {
        cx.txn.put(Table::AccessTokenEnds, row_keys::timed(at_ms, digest.as_bytes()), Vec::new());
    }
    cx.put(Table::AccessTokens, digest, token);
    if cx.format_level < FORMAT_LEVEL_TOKEN_NAMES {
        return Ok(());
    }
    let (mut count, added) = match cx.view().indexed_access_tokens()? {
        Some(count) => (count, vec![(digest.to_owned(), token.clone())]),
        None => (0, cx.view().access_tokens()?),
    };
    for (digest, token) in added {
        cx.txn.put(Table::AccessTokenNames, token.name.into_bytes(), digest.into_bytes());
        count += 1;
    }
    put_access_token_count(cx, count);
    Ok(())
}

fn delete_access_token(cx: &mut Context, digest: &str, token: &AccessTokenRecord) -> Result<(), StateError> {
    if let Some(at_ms) = token.expires_at_ms {
        cx.txn.delete(Table::AccessTokenEnds, row_keys::timed(at_ms, digest.as_bytes()));
    }
    cx.txn.delete(Table::AccessTokens, digest.as_bytes().to_vec());
    if let Some(mut count) = cx.view().indexed_access_tokens()? {
        cx.txn.delete(Table::AccessTokenNames, token.name.as_bytes().to_vec());
        count_down(&mut count, "access tokens")?;
        put_access_token_count(cx, count);
    }
    wake(cx, Wakeup::AccessTokens);
    Ok(())
}

fn put_access_token_count(cx: &mut Context, count: u64) {
    cx.txn.put(Table::Meta, row_keys::ACCESS_TOKEN_COUNT.to_vec(), count.to_be_bytes().to_vec());
}

pub(crate) fn revoke_access_token(cx: &mut Context, name: &str) -> CommandResult<Changed> {
    let found = cx.view().access_token_named(name)?;
    let (digest, token) = found.ok_or_else(|| Refusal::NoSuchAccessToken(name.to_owned()))?;
    // Only an administrator's token needs the check that another administrator remains.
    if is_admin(&token) {
        revoke_access_tokens(cx, |token| token.name == name)?;
    } else {
        delete_access_token(cx, &digest, &token)?;
    }
    Ok(Changed(true))
}

/// Revokes all matching tokens, or none if that would leave no permanent administrator.
pub(crate) fn revoke_access_tokens(
    cx: &mut Context,
    matches: impl Fn(&AccessTokenRecord) -> bool,
) -> CommandResult<()> {
    let known = cx.view().access_tokens()?.into_iter();
    let (revoked, others): (Vec<_>, Vec<_>) = known.partition(|(_, token)| matches(token));
    // An admin token must remain. One that expires does not count, as it would leave no administrator later.
    if revoked.iter().any(|(_, token)| is_admin(token))
        && !others.iter().any(|(_, token)| is_admin(token) && token.expires_at_ms.is_none())
    {
        return Err(Refusal::LastAdmin.into());
    }
    for (digest, token) in &revoked {
        delete_access_token(cx, digest, token)?;
    }
    Ok(())
}

pub(crate) fn sweep_access_tokens(cx: &mut Context) -> Result<(), StateError> {
    for digest in take_due(cx, Table::AccessTokenEnds, cx.now_ms, SWEEP_RECORDS_MAX)? {
        if let Some(token) = cx.view().access_token(&digest)? {
            delete_access_token(cx, &digest, &token)?;
        }
    }
    Ok(())
}

fn is_admin(token: &AccessTokenRecord) -> bool {
    token.grant.role == AccessRole::Admin
}
