//! Revoking the key URLs and connection tokens of a key.

use super::limits::{
    ISSUER_REVOCATIONS_MAX, KEY_REVOCATION_KEEP_MS, KEY_REVOCATIONS_MAX, REVOCATIONS_PER_ISSUER_MAX,
};
use super::records::KeyRevocation;
use super::revocation_reads::RevocationReads;
use crate::entry::{Changed, CommandResult, Context, SWEEP_RECORDS_MAX, full, take_due};
use crate::templates::{TemplateReads, put_counts};
use holdfast_keys::KeyReads;
use holdfast_tables::old_levels::FORMAT_LEVEL_KEY_OUTPUT;
use holdfast_tables::{StateError, Table, count_down, damaged, row_keys};
use holdfast_types::KeyName;

pub(crate) fn revoke_key_tokens(
    cx: &mut Context,
    key: KeyName,
    user: Option<&str>,
    issuer: Option<&str>,
    closes: bool,
) -> CommandResult<Changed> {
    let row = row_keys::key_revocation(key, user, issuer);
    let earlier = if let Some(earlier) = cx.view().key_revocation(&row)? {
        cx.txn.delete(Table::KeyRevocationEnds, row_keys::timed(earlier.forget_at_ms, &row));
        earlier
    } else {
        take_revocation_quota(cx, issuer)?;
        KeyRevocation { issuer: issuer.map(str::to_owned), ..KeyRevocation::default() }
    };
    let index = cx.at.index;
    let closes_below = if closes { index } else { earlier.closes_below };
    put_key_revocation(cx, row, KeyRevocation { index, closes_below, ..earlier });
    Ok(Changed(true))
}

/// Records the log index of a key's deletion in its revocation row. The API hides the output of backends that
/// started before that index.
pub(crate) fn remember_deletion(cx: &mut Context, key: KeyName) -> Result<(), StateError> {
    let row = row_keys::key_revocation(key, None, None);
    let revocation = cx.view().key_revocation(&row)?;
    if cx.format_level >= FORMAT_LEVEL_KEY_OUTPUT
        && let Some(revocation) = revocation
    {
        let deleted_at_index = cx.at.index;
        put_key_revocation(cx, row, KeyRevocation { deleted_at_index, ..revocation });
    }
    Ok(())
}

/// Counts a new revocation against its quota, or refuses it if the quota is used up.
fn take_revocation_quota(cx: &mut Context, issuer: Option<&str>) -> CommandResult<()> {
    let used_up =
        |whose: &str, max: u64| Err(full(format!("the number of revocations{whose} in 31 days ({max})")));
    let mut counts = cx.view().template_counts()?;
    if let Some(issuer) = issuer {
        let own = cx.view().issuer_revocations(issuer)?;
        if own >= REVOCATIONS_PER_ISSUER_MAX {
            return used_up(" by this access token", REVOCATIONS_PER_ISSUER_MAX);
        }
        if counts.issuer_revocations >= ISSUER_REVOCATIONS_MAX {
            return used_up(" by all connect tokens", ISSUER_REVOCATIONS_MAX);
        }
        counts.issuer_revocations += 1;
        cx.put_count(Table::IssuerRevocations, issuer.into(), own + 1);
    } else if counts.key_revocations >= KEY_REVOCATIONS_MAX {
        return used_up("", KEY_REVOCATIONS_MAX);
    } else {
        counts.key_revocations += 1;
    }
    put_counts(cx, &counts);
    Ok(())
}

fn return_revocation_quota(cx: &mut Context, issuer: Option<&str>) -> Result<(), StateError> {
    let mut counts = cx.view().template_counts()?;
    if let Some(issuer) = issuer {
        let mut own = cx.view().issuer_revocations(issuer)?;
        count_down(&mut own, "revocations of an issuer")?;
        count_down(&mut counts.issuer_revocations, "revocations of issuers")?;
        cx.put_count(Table::IssuerRevocations, issuer.into(), own);
    } else {
        count_down(&mut counts.key_revocations, "revocations of keys")?;
    }
    put_counts(cx, &counts);
    Ok(())
}

/// Stores a revocation and restarts its retention period.
fn put_key_revocation(cx: &mut Context, row: Vec<u8>, revocation: KeyRevocation) {
    let forget_at_ms = cx.now_ms.saturating_add(KEY_REVOCATION_KEEP_MS);
    cx.txn.put(Table::KeyRevocationEnds, row_keys::timed(forget_at_ms, &row), Vec::new());
    cx.put(Table::KeyRevocations, row, &KeyRevocation { forget_at_ms, ..revocation });
}

pub(crate) fn sweep_key_revocations(cx: &mut Context) -> Result<(), StateError> {
    for row in take_due(cx, Table::KeyRevocationEnds, cx.now_ms, SWEEP_RECORDS_MAX)? {
        let mut parts = row.split('\0');
        let (Some(namespace), Some(name), Some(revocation)) =
            (parts.next(), parts.next(), cx.view().key_revocation(row.as_bytes())?)
        else {
            return Err(damaged("an entry of key_revocation_ends"));
        };
        let held = cx.view().key_row(KeyName { namespace, name })?;
        // Keep the revocation while a backend that predates it holds the key: a connection token can be valid
        // for a year, and a connection can stay open indefinitely. Neither outlives its backend, and a
        // revoked token cannot reach a backend that started after the revocation.
        if held.is_some_and(|key| key.token.index() < revocation.index) {
            put_key_revocation(cx, row.into_bytes(), revocation);
        } else {
            return_revocation_quota(cx, revocation.issuer.as_deref())?;
            cx.txn.delete(Table::KeyRevocations, row.into_bytes());
        }
    }
    Ok(())
}
