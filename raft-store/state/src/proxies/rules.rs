//! Applies proxies' keep-alives, connection reports, addresses and certificate leases.

use super::commands::CertificateRequest;
use super::limits::{
    CERTIFICATE_KEEP_MS, CERTIFICATE_LEASE_MS, CERTIFICATES_MAX, KEEP_ALIVES_PER_ENTRY_MAX, PROXIES_KEEP_MS,
    PROXIES_PER_CONTROLLER_MAX, PROXY_ADDRESSES_MAX,
};
use super::reads::ProxyReads;
use super::records::{CertificateRecord, ConnectedProxy, ProxiesRecord, ProxyAddresses};
use crate::backends::{BackendReads, put_backend};
use crate::certificates::CertificateReads;
use crate::entry::{Accepted, CommandResult, Context, Wakeup, check_size, wake};
use holdfast_tables::{StateError, Table, row_keys};
use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

/// Records that backends with an idle limit are in use.
pub(crate) fn record_keep_alives(cx: &mut Context, backend_ids: &[String]) -> CommandResult<()> {
    check_size(backend_ids.len(), KEEP_ALIVES_PER_ENTRY_MAX, "the number of keep-alives in one entry")?;
    for id in backend_ids {
        let Some(mut backend) = cx.view().backend(id)? else { continue };
        if backend.limits.max_idle_seconds.is_some() && !backend.is_ending() {
            backend.activity.get_or_insert_default().kept_alive_at_ms = Some(cx.now_ms);
            put_backend(cx, id, &mut backend);
        }
    }
    Ok(())
}

/// Records the proxies that a controller serves, and forgets those of controllers that have stopped.
pub(crate) fn record_proxies(
    cx: &mut Context,
    controller: u64,
    proxies: &[ConnectedProxy],
) -> CommandResult<()> {
    check_size(proxies.len(), PROXIES_PER_CONTROLLER_MAX, "the number of proxies of a controller")?;
    for (id, record) in cx.view().proxies()? {
        if id == controller || cx.now_ms.saturating_sub(record.at_ms) > PROXIES_KEEP_MS {
            cx.txn.delete(Table::Proxies, row_keys::member(id));
        }
    }
    if !proxies.is_empty() {
        let record = ProxiesRecord { at_ms: cx.now_ms, proxies: proxies.to_vec() };
        cx.put(Table::Proxies, row_keys::member(controller), &record);
    }
    Ok(())
}

/// Records the addresses of a controller and its proxies. Keeps unlisted proxies, which may be reconnecting.
pub(crate) fn record_addresses(
    cx: &mut Context,
    controller: u64,
    own: &BTreeSet<IpAddr>,
    proxies: &BTreeSet<ProxyAddresses>,
) -> CommandResult<()> {
    check_size(proxies.len(), PROXIES_PER_CONTROLLER_MAX, "the number of proxies of a controller")?;
    let mut record = cx.view().addresses(cx.now_ms)?;
    record.controllers.insert(controller, own.clone());
    record.proxies.extend(proxies.iter().map(|proxy| (proxy.clone(), cx.now_ms)));
    let mut latest_first = Vec::from_iter(record.proxies);
    latest_first.sort_by_key(|(_, at_ms)| Reverse(*at_ms));
    record.proxies = latest_first.into_iter().take(PROXY_ADDRESSES_MAX).collect();
    cx.put(Table::Meta, row_keys::ADDRESSES, &record);
    wake(cx, Wakeup::Addresses);
    Ok(())
}

/// Applies a certificate request as Plane does. A second lease within a minute is refused, even to the
/// holder, and the holder may set the TXT record until another proxy takes the lease.
pub(crate) fn lease_certificate(
    cx: &mut Context,
    cluster: &str,
    proxy: &str,
    request: &CertificateRequest,
) -> Result<Accepted, StateError> {
    let known = cx.view().certificate(cluster)?;
    let accepted = match (request, known) {
        (CertificateRequest::Lease { id }, Some(known)) if known.lease_id == *id => true,
        (CertificateRequest::Lease { id }, known) => {
            let is_leased = known
                .as_ref()
                .is_some_and(|known| cx.now_ms <= known.leased_at_ms.saturating_add(CERTIFICATE_LEASE_MS));
            let is_free = !is_leased && (known.is_some() || has_room_for_a_certificate(cx)?);
            if is_free {
                let record = CertificateRecord {
                    proxy: proxy.to_owned(),
                    lease_id: id.clone(),
                    leased_at_ms: cx.now_ms,
                    txt_value: known.and_then(|known| known.txt_value),
                };
                cx.put(Table::Certificates, cluster, &record);
            }
            is_free
        }
        (CertificateRequest::SetTxtRecord { txt_value }, Some(known)) if known.proxy == proxy => {
            let record = CertificateRecord { txt_value: Some(txt_value.clone()), ..known };
            cx.put(Table::Certificates, cluster, &record);
            true
        }
        (CertificateRequest::Release, Some(known)) if known.proxy == proxy => {
            cx.txn.delete(Table::Certificates, cluster.as_bytes().to_vec());
            true
        }
        _ => false,
    };
    // Wake Holdfast's own proxies, which also serve the ACME challenge's TXT value over DNS.
    if accepted && cx.view().tls_settings()?.acme.is_some() {
        wake(cx, Wakeup::Tls);
    }
    Ok(Accepted(accepted))
}

/// Returns true if another certificate lease can be stored, after evicting old leases if the table is full.
fn has_room_for_a_certificate(cx: &mut Context) -> Result<bool, StateError> {
    let records = cx.view().certificates(CERTIFICATES_MAX)?;
    let old =
        |record: &CertificateRecord| cx.now_ms.saturating_sub(record.leased_at_ms) >= CERTIFICATE_KEEP_MS;
    let old: Vec<_> = records.iter().filter(|(_, record)| old(record)).map(|(cluster, _)| cluster).collect();
    if records.len() < CERTIFICATES_MAX {
        return Ok(true);
    }
    for cluster in &old {
        cx.txn.delete(Table::Certificates, cluster.as_bytes().to_vec());
    }
    Ok(!old.is_empty())
}
