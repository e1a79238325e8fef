//! Frees expired keys in bounded batches, to reclaim space and wake waiters. An acquisition does not depend
//! on this sweep, since it frees an expired key itself.

use crate::commands::SweepKey;
use crate::context::EntryContext;
use crate::index::{index_key, put_key};
use crate::limits::{
    PAGES_PER_DRONE, SWEEP_EXPIRED_ROUNDS_MAX, SWEEP_KEYS_MAX, SWEEP_PAGES_MAX, SWEEP_ROUNDS_MAX,
};
use crate::page_record::{LeasePage, PagedLease, Renewable};
use crate::pages::{index_page, store_page};
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::release::expire;
use crate::renewer::Renewer;
use crate::round_record::Rounds;
use crate::rounds::{leave_round, store_rounds};
use holdfast_tables::{ReadState, StateError, Table, damaged, row_keys};
use holdfast_types::KeyName;

/// Frees expired keys: those in lease pages and renewal rounds, and those in `seen`, which the proposing
/// controller found due in the expiry index.
pub fn sweep(cx: &mut EntryContext<impl Platform>, seen: &[SweepKey]) -> Result<(), StateError> {
    for key in seen.iter().take(SWEEP_KEYS_MAX) {
        sweep_key(cx, key)?;
    }
    sweep_rounds(cx)?;
    sweep_pages(cx)
}

fn sweep_key(cx: &mut EntryContext<impl Platform>, seen: &SweepKey) -> Result<(), StateError> {
    let name = KeyName { namespace: &seen.namespace, name: &seen.name };
    let entry = row_keys::timed(seen.indexed_at_ms, &row_keys::key(name));
    if cx.txn.get(Table::KeyExpiry, &entry)? != Some(seen.token.0.to_be_bytes().to_vec()) {
        return Ok(());
    }
    let key = cx.view().key(name)?;
    match key.filter(|key| key.token == seen.token && key.indexed_at_ms == seen.indexed_at_ms) {
        // The key was freed or acquired again.
        None => cx.txn.delete(Table::KeyExpiry, entry),
        Some(key) if key.expires_at_ms <= cx.now_ms => expire(cx, name, &key)?,
        // The key was renewed since it was indexed, so reindex it.
        Some(mut key) => {
            cx.txn.delete(Table::KeyExpiry, entry);
            key.indexed_at_ms = key.expires_at_ms;
            put_key(cx, name, &key);
            index_key(cx, name, &key);
        }
    }
    Ok(())
}

/// Dissolves expired renewal rounds, and reindexes the remaining rounds of the same drones and clients.
fn sweep_rounds(cx: &mut EntryContext<impl Platform>) -> Result<(), StateError> {
    let end = row_keys::after_time(cx.now_ms);
    let pages = usize::from(PAGES_PER_DRONE);
    let mut rewritten = 0;
    for (entry, _) in cx.txn.scan(Table::RoundExpiry, &[], Some(&end), SWEEP_ROUNDS_MAX)? {
        let renewer = row_keys::split_timed(&entry).and_then(|(_, row)| Renewer::of_row(row));
        let renewer = renewer.ok_or_else(|| damaged("an entry of round_expiry"))?;
        let mut rounds = Rounds { indexed_at_ms: None, ..cx.view().rounds(renewer)? };
        let members = rounds.rounds.iter().map(|round| round.members as usize).sum();
        let mut expired = Vec::new();
        for round in rounds.rounds.iter().filter(|round| round.expires_at_ms <= cx.now_ms) {
            expired.push(Renewable::InRound(round.own_ttl_ms));
            rewritten += match renewer {
                Renewer::Drone(_) => pages,
                // A client with few locks has few pages. Charge it less, so one sweep covers many clients.
                Renewer::Client { .. } => pages.min(members),
            };
        }
        if !expired.is_empty() {
            dissolve(cx, renewer, &mut rounds, &expired)?;
        }
        cx.txn.delete(Table::RoundExpiry, entry.clone());
        store_rounds(cx, renewer, rounds);
        if rewritten >= SWEEP_EXPIRED_ROUNDS_MAX * pages {
            break;
        }
    }
    Ok(())
}

fn dissolve(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    rounds: &mut Rounds,
    expired: &[Renewable],
) -> Result<(), StateError> {
    for (row_key, mut page) in cx.view().lease_pages(renewer)? {
        if page.leases.iter().any(|lease| expired.contains(&lease.renewable)) {
            for lease in page.leases.iter_mut().filter(|lease| expired.contains(&lease.renewable)) {
                leave_round(cx, rounds, lease)?;
            }
            store_page(cx, row_key, page);
        }
    }
    Ok(())
}

/// Frees the expired keys of the pages that are due, and indexes those pages under their next expiry.
fn sweep_pages(cx: &mut EntryContext<impl Platform>) -> Result<(), StateError> {
    let end = row_keys::after_time(cx.now_ms);
    let mut freed = 0;
    for (entry, _) in cx.txn.scan(Table::PageExpiry, &[], Some(&end), SWEEP_PAGES_MAX)? {
        let no_page = || damaged("an entry of page_expiry leads to no page");
        let (_, row_key) = row_keys::split_timed(&entry).ok_or_else(no_page)?;
        let page = cx.view().lease_page(row_key)?.ok_or_else(no_page)?;
        let (expired, held): (Vec<_>, Vec<_>) = page
            .leases
            .into_iter()
            .partition(|lease| lease.expires_at_ms <= cx.now_ms && !lease.is_in_round());
        freed += expired.len();
        if freed > SWEEP_KEYS_MAX {
            break;
        }
        let renewer = Renewer::of_page(row_key).ok_or_else(no_page)?;
        for lease in &expired {
            expire_lease(cx, renewer, lease)?;
        }
        let mut page = LeasePage { leases: held, indexed_at_ms: None };
        if page.leases.is_empty() {
            cx.txn.delete(Table::LeasePages, row_key.to_vec());
        } else {
            let due_at_ms = page.due_at_ms();
            index_page(cx, row_key, &mut page, due_at_ms);
            if page.indexed_at_ms.is_some() {
                cx.put(Table::LeasePages, row_key, &page);
            }
        }
        cx.txn.delete(Table::PageExpiry, entry);
    }
    Ok(())
}

fn expire_lease<P: Platform>(
    cx: &mut EntryContext<P>,
    renewer: Renewer,
    lease: &PagedLease,
) -> Result<(), StateError> {
    let id = lease.id.as_str();
    let of_backend;
    let name = match renewer {
        Renewer::Drone(_) => {
            let unknown = || damaged(format!("a record leads to the unknown backend {id}"));
            of_backend = P::backend_lease(cx, id)?.ok_or_else(unknown)?.key;
            of_backend.as_name()
        }
        Renewer::Client { namespace, .. } => KeyName { namespace, name: id },
    };
    let key = cx.view().key(name)?.filter(|key| key.token == lease.token);
    let key = key.ok_or_else(|| damaged(format!("{id:?} has a lease and no key")))?;
    expire(cx, name, &key)
}
