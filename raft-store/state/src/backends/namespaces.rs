//! Indexes backends by namespace, and reserves their subdomains for that namespace.
//!
//! A subdomain is a browser origin, whose cookies and storage outlive the backend. It therefore stays
//! reserved while any backend's record has it, and for [`SUPPLIED_ID_KEEP_MS`] afterwards. Its row is in the
//! table of supplied backend ids, and shares that table's limit, expiry and sweep.
//!
//! Format level 1 has neither index. Raising the level to 2 indexes a first batch of the existing backends,
//! and each later sweep indexes another (the *backfill*).

use super::commands::Spawn;
use super::limits::{SUPPLIED_ID_KEEP_MS, SUPPLIED_IDS_MAX};
use super::reads::BackendReads;
use super::records::{BackendRecord, SubdomainRecord};
use super::writes::forget_supplied_ids;
use crate::entry::{CommandResult, Context, Refusal, SWEEP_RECORDS_MAX};
use holdfast_tables::old_levels::FORMAT_LEVEL_TENANTS;
use holdfast_tables::{ReadState, StateError, Table, count_down, damaged, row_keys};
use holdfast_types::FencingToken;

fn host_of(backend: &BackendRecord) -> Option<Vec<u8>> {
    backend.access.subdomain.as_ref().map(|subdomain| row_keys::host(subdomain, &backend.cluster))
}

/// Refuses a subdomain that another namespace owns, if either the owner or the caller is confined to one
/// namespace. Callers with access to all namespaces may share a subdomain between them.
pub(crate) fn check_subdomain(
    cx: &Context,
    namespace: &str,
    spawn: &Spawn,
    is_confined: bool,
) -> CommandResult<()> {
    let Some(subdomain) = &spawn.subdomain else { return Ok(()) };
    let owner = cx.view().subdomain(&row_keys::host(subdomain, &spawn.cluster))?;
    let is_taken =
        owner.is_some_and(|owner| owner.namespace != namespace && (is_confined || owner.is_confined));
    if is_taken { Err(Refusal::SubdomainTaken(subdomain.clone()).into()) } else { Ok(()) }
}

/// Adds a backend to the index of its namespace, and counts it for its subdomain.
pub(crate) fn index_backend(
    cx: &mut Context,
    id: &str,
    backend: &BackendRecord,
    is_confined: bool,
) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_TENANTS {
        return Ok(());
    }
    let namespace = &backend.key.namespace;
    cx.txn.put(Table::NamespaceBackends, row_keys::pair(namespace, id), Vec::new());
    let Some(host) = host_of(backend) else { return Ok(()) };
    let mut record = match cx.view().subdomain(&host)? {
        Some(record) => record,
        None => {
            if cx.progress.supplied_ids >= SUPPLIED_IDS_MAX {
                forget_supplied_ids(cx, u64::MAX, 1)?;
            }
            cx.progress.supplied_ids += 1;
            SubdomainRecord { first_token: FencingToken(u64::MAX), ..SubdomainRecord::default() }
        }
    };
    // Give the subdomain to the namespace of its oldest backend. Backends may be indexed out of order.
    if backend.token < record.first_token {
        record.is_confined &= record.namespace == *namespace;
        (record.namespace, record.first_token) = (namespace.clone(), backend.token);
    }
    if let Some(at_ms) = record.forget_at_ms.take() {
        cx.txn.delete(Table::SuppliedEnds, row_keys::timed(at_ms, &host));
    }
    record.is_confined |= is_confined;
    record.backends += 1;
    cx.put(Table::SuppliedIds, host, &record);
    Ok(())
}

pub(crate) fn unindex_backend(cx: &mut Context, id: &str, backend: &BackendRecord) -> Result<(), StateError> {
    if cx.format_level < FORMAT_LEVEL_TENANTS {
        return Ok(());
    }
    // A backend from format level 1 may not be indexed yet. Index it first, to reserve its subdomain.
    if backend.access.subdomain.is_some() {
        index_unless_indexed(cx, id, backend)?;
    }
    cx.txn.delete(Table::NamespaceBackends, row_keys::pair(&backend.key.namespace, id));
    let Some(host) = host_of(backend) else { return Ok(()) };
    let record = cx.view().subdomain(&host)?;
    let mut record = record.ok_or_else(|| damaged(format!("the subdomain of backend {id} has no record")))?;
    count_down(&mut record.backends, "backends of a subdomain")?;
    if record.backends == 0 {
        let at_ms = cx.now_ms.saturating_add(SUPPLIED_ID_KEEP_MS);
        record.forget_at_ms = Some(at_ms);
        cx.txn.put(Table::SuppliedEnds, row_keys::timed(at_ms, &host), Vec::new());
    }
    cx.put(Table::SuppliedIds, host, &record);
    Ok(())
}

fn index_unless_indexed(cx: &mut Context, id: &str, backend: &BackendRecord) -> Result<(), StateError> {
    match cx.txn.get(Table::NamespaceBackends, &row_keys::pair(&backend.key.namespace, id))? {
        Some(_) => Ok(()),
        None => index_backend(cx, id, backend, false),
    }
}

/// Adds the next batch of backends after the id `after` to the namespace index, and stores the cursor. Skips
/// backends that are already indexed, as in a state restored from a backup.
pub(crate) fn backfill(cx: &mut Context, after: Option<&str>) -> Result<(), StateError> {
    let (backends, next) = cx.view().backends("", after, SWEEP_RECORDS_MAX)?;
    for (id, backend) in &backends {
        index_unless_indexed(cx, id, backend)?;
    }
    match next {
        Some(id) => cx.txn.put(Table::Meta, row_keys::BACKFILL.to_vec(), id.into_bytes()),
        None if after.is_some() => cx.txn.delete(Table::Meta, row_keys::BACKFILL.to_vec()),
        None => {}
    }
    Ok(())
}
