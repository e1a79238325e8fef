//! Tracks which names have or need a certificate, and schedules their next checks. See also `orders.rs`.

use super::limits::{
    CERTIFICATE_NAMES_MAX, OWN_CERTIFICATE_NAMES_MAX, PEM_BYTES_MAX, TLS_REVIEW_HOSTS_MAX, TLS_WAIT_MS_MAX,
};
use super::reads::CertificateReads;
use super::records::{
    AcmeAccount, AcmeConfig, OrderProgress, TlsDue, TlsName, TlsPems, TlsSettings, Validity,
    covering_wildcard,
};
use crate::entry::{Accepted, Changed, CommandError, CommandResult, Context, Wakeup, full, wake};
use crate::hosts::HostReads;
use holdfast_tables::{StateError, Table, WEEK_MS, count_down, row_keys};
use holdfast_types::SecretText;
use holdfast_types::backend::message;
use std::collections::BTreeSet;

pub(super) fn too_large() -> CommandError {
    full("the size of a certificate or of its order")
}

pub(super) fn tls_now_ms(cx: &Context) -> Result<u64, StateError> {
    cx.view().leader_wall_ms(cx.now_ms)
}

fn put_tls_settings(cx: &mut Context, settings: &TlsSettings) {
    cx.put(Table::Meta, row_keys::TLS, settings);
    wake(cx, Wakeup::Tls);
}

pub(super) fn configure_acme(cx: &mut Context, acme: Option<AcmeConfig>) -> CommandResult<Changed> {
    if acme.as_ref().is_some_and(|acme| acme.names.len() > CERTIFICATE_NAMES_MAX) {
        return Err(full("the number of the cluster's names"));
    }
    let mut settings = cx.view().tls_settings()?;
    let names: BTreeSet<_> = acme.iter().chain(&settings.acme).flat_map(|it| it.names.clone()).collect();
    let is_new = settings.acme != acme;
    if is_new {
        if let Some(acme) = &acme {
            settings.account.take_if(|account| account.directory != acme.directory);
        }
        put_tls_settings(cx, &TlsSettings { acme, review_after: Some(String::new()), ..settings });
    }
    names.iter().try_for_each(|name| retry_tls_name(cx, name))?;
    Ok(Changed(is_new))
}

pub(super) fn review_hosts(cx: &mut Context) -> Result<Changed, StateError> {
    let mut settings = cx.view().tls_settings()?;
    let Some(after) = settings.review_after.take() else { return Ok(Changed(false)) };
    let hosts = cx.view().hosts(&after, TLS_REVIEW_HOSTS_MAX)?;
    settings.review_after = hosts.get(TLS_REVIEW_HOSTS_MAX - 1).map(|(last, _)| last.clone());
    put_tls_settings(cx, &settings);
    let of_cluster = settings.acme.iter().flat_map(|acme| &acme.names);
    for name in hosts.iter().map(|(host, _)| host).chain(of_cluster) {
        reschedule_tls_name(cx, name)?;
    }
    Ok(Changed(true))
}

pub(super) fn set_account(
    cx: &mut Context,
    previous: Option<&String>,
    account: &AcmeAccount,
) -> CommandResult<Accepted> {
    if account.credentials.expose().len() > PEM_BYTES_MAX {
        return Err(too_large());
    }
    let settings = cx.view().tls_settings()?;
    let present = settings.account.as_ref();
    let is_accepted = settings.acme.as_ref().is_some_and(|acme| acme.directory == account.directory)
        && (present.map(|it| &it.thumbprint) == previous || present == Some(account));
    if is_accepted {
        put_tls_settings(cx, &TlsSettings { account: Some(account.clone()), ..settings });
    }
    Ok(Accepted(is_accepted))
}

pub(super) fn install_certificate(
    cx: &mut Context,
    names: &BTreeSet<String>,
    pem: &SecretText,
    validity: Validity,
) -> CommandResult<Changed> {
    if names.len() > CERTIFICATE_NAMES_MAX || pem.expose().len() > PEM_BYTES_MAX {
        return Err(too_large());
    }
    let mut own_names = cx.view().tls_settings()?.own_names;
    for name in names {
        own_names += u64::from(cx.view().tls_name(name)?.is_none_or(|record| record.own.is_none()));
    }
    if own_names > OWN_CERTIFICATE_NAMES_MAX {
        let what = format!("the number of names with own certificates ({OWN_CERTIFICATE_NAMES_MAX})");
        return Err(full(what));
    }
    let mut is_new = false;
    for name in names {
        is_new |= set_own(cx, name, Some((pem.clone(), validity)))?;
    }
    Ok(Changed(is_new))
}

/// Sets or removes the operator's own certificate for `name`. Returns true if it changed.
pub(super) fn set_own(
    cx: &mut Context,
    name: &str,
    own: Option<(SecretText, Validity)>,
) -> Result<bool, StateError> {
    let (pem, validity) = own.unzip();
    let mut record = load_tls_name(cx, name)?;
    if cx.view().tls_pems(&record)?.own == pem {
        return Ok(false);
    }
    let mut settings = cx.view().tls_settings()?;
    settings.own_names += u64::from(validity.is_some());
    if std::mem::replace(&mut record.own, validity).is_some() {
        count_down(&mut settings.own_names, "own certificates")?;
    }
    if name.starts_with('*') && settings.acme.is_some() {
        settings.review_after = Some(String::new());
    }
    put_tls_settings(cx, &settings);
    bump_pems_revision(cx, name, &mut record, |pems| pems.own = pem)?;
    put_tls_name(cx, name, record)?;
    Ok(true)
}

pub(super) fn note_dns(cx: &mut Context, name: &str, problem: Option<&str>) -> Result<Accepted, StateError> {
    let Some(record) = cx.view().tls_name(name)? else { return Ok(Accepted(false)) };
    let record = TlsName { dns_problem: problem.map(message), ..record };
    cx.put(Table::TlsNames, name, &record);
    Ok(Accepted(true))
}

/// Reschedules `name` after the host names or the settings changed. Writes nothing in a cluster that has
/// never had certificates, and so nothing below [`holdfast_tables::old_levels::FORMAT_LEVEL_TLS`].
pub(crate) fn reschedule_tls_name(cx: &mut Context, name: &str) -> Result<(), StateError> {
    put_tls_name(cx, name, load_tls_name(cx, name)?)
}

/// Like [`reschedule_tls_name`], but also ends a back-off. The rate limits on orders still apply.
pub(crate) fn retry_tls_name(cx: &mut Context, name: &str) -> Result<(), StateError> {
    let mut record = load_tls_name(cx, name)?;
    let progress = &mut record.progress;
    if progress.failure.is_some() && progress.lease.is_none() {
        progress.next_at_ms = progress.next_at_ms.min(tls_now_ms(cx)?).max(progress.not_before_ms);
        progress.setbacks = 0;
    }
    put_tls_name(cx, name, record)
}

/// Returns the name's record, or a new one, with expired rate-limit entries removed.
pub(super) fn load_tls_name(cx: &Context, name: &str) -> Result<TlsName, StateError> {
    let now_ms = tls_now_ms(cx)?;
    let mut record = cx.view().tls_name(name)?.unwrap_or_default();
    if let Some(AcmeConfig { directory, .. }) = cx.view().tls_settings()?.acme
        && directory != record.progress.directory
    {
        record.progress = OrderProgress { directory, next_at_ms: now_ms, ..OrderProgress::default() };
    }
    // Discard times beyond this horizon: they were written while the leader's clock was far ahead.
    let horizon_ms = now_ms.saturating_add(2 * TLS_WAIT_MS_MAX);
    let still_counts = |until_ms: &u64| now_ms < *until_ms && *until_ms <= horizon_ms;
    record.issuances.retain(|(_, until_ms)| still_counts(until_ms));
    record.progress.attempts.retain(still_counts);
    if record.progress.next_at_ms > horizon_ms {
        record.progress.next_at_ms = now_ms;
        record.progress.not_before_ms = 0;
    }
    Ok(record)
}

/// Returns when a controller may next order the name's certificate, or `None` if the cluster orders none.
pub(super) fn order_time_ms(cx: &Context, name: &str, record: &TlsName) -> Result<Option<u64>, StateError> {
    let view = cx.view();
    if !view.is_ordered(&view.tls_settings()?, name)? {
        return Ok(None);
    }
    let wildcard = covering_wildcard(name);
    let above = if wildcard == name { None } else { view.tls_name(&wildcard)?.and_then(|it| it.own) };
    Ok(record
        .own
        .into_iter()
        .chain(above)
        .map(Validity::succession_ms)
        .chain([record.progress.next_at_ms])
        .max())
}

/// Returns when the certificate of `name` is next checked, or `None` if proxies should stop serving the name.
fn served_due_ms(cx: &Context, name: &str, record: &TlsName) -> Result<Option<u64>, StateError> {
    if let Some(at_ms) = order_time_ms(cx, name, record)? {
        return Ok(Some(at_ms));
    }
    if record.own.is_some() {
        return Ok(Some(u64::MAX));
    }
    // A certificate that is not being renewed is served until it expires.
    let expiry_ms = record.issued.as_ref().map_or(0, |issued| issued.validity.not_after_ms);
    let is_in_use = record.namespace.is_none() || cx.view().host(name)?.is_some();
    Ok((is_in_use && expiry_ms > tls_now_ms(cx)?).then_some(expiry_ms))
}

/// Stores a name's record and schedules its next check. Retires or deletes a name that is not served.
pub(super) fn put_tls_name(cx: &mut Context, name: &str, mut record: TlsName) -> Result<(), StateError> {
    let now_ms = tls_now_ms(cx)?;
    if let Some(host) = cx.view().host(name)? {
        record.namespace = Some(host.key.namespace);
    }
    let served_due_ms = served_due_ms(cx, name, &record)?;
    let is_retired = served_due_ms.is_none();
    if is_retired != record.retired_at_ms.is_some() {
        record.retired_at_ms = is_retired.then_some(now_ms);
        if record.revision > 0 {
            bump_pems_revision(cx, name, &mut record, |_| ())?;
        }
    }
    let old = cx.view().tls_name(name)?;
    if let Some(old) = &old {
        cx.txn.delete(Table::TlsDue, row_keys::timed(old.indexed_at_ms, name.as_bytes()));
        wake(cx, Wakeup::Tls);
    }
    let due_ms = served_due_ms.unwrap_or(record.retired_at_ms.unwrap_or(0).saturating_add(WEEK_MS));
    let has_history =
        record.revision > 0 || !record.progress.attempts.is_empty() || record.progress.not_before_ms > now_ms;
    if is_retired && (!has_history || due_ms <= now_ms) {
        return old.map_or(Ok(()), |_| forget_tls_name(cx, name, record.revision));
    }
    record.indexed_at_ms = due_ms.min(now_ms.saturating_add(TLS_WAIT_MS_MAX));
    let failed_on = record.progress.failure.as_ref().map(|failure| failure.controller);
    let due = TlsDue { namespace: record.namespace.clone(), failed_on };
    cx.put(Table::TlsDue, row_keys::timed(record.indexed_at_ms, name.as_bytes()), &due);
    cx.put(Table::TlsNames, name, &record);
    wake(cx, Wakeup::Tls);
    Ok(())
}

fn forget_tls_name(cx: &mut Context, name: &str, revision: u64) -> Result<(), StateError> {
    cx.txn.delete(Table::TlsNames, name.as_bytes().to_vec());
    if revision > 0 {
        cx.txn.delete(Table::TlsPems, revision.to_be_bytes().into());
        let mut settings = cx.view().tls_settings()?;
        settings.forgotten_revision = settings.forgotten_revision.max(revision);
        put_tls_settings(cx, &settings);
    }
    Ok(())
}

/// Applies `change` to a name's certificates, as a new revision for proxies. The caller stores `record`.
pub(super) fn bump_pems_revision(
    cx: &mut Context,
    name: &str,
    record: &mut TlsName,
    change: impl FnOnce(&mut TlsPems),
) -> Result<(), StateError> {
    let is_retired = record.retired_at_ms.is_some();
    let mut pems = TlsPems { name: name.to_owned(), is_retired, ..cx.view().tls_pems(record)? };
    change(&mut pems);
    if record.revision > 0 {
        cx.txn.delete(Table::TlsPems, record.revision.to_be_bytes().into());
    }
    let mut settings = cx.view().tls_settings()?;
    settings.revision += 1;
    record.revision = settings.revision;
    cx.put(Table::TlsPems, record.revision.to_be_bytes(), &pems);
    put_tls_settings(cx, &settings);
    Ok(())
}
