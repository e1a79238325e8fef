//! Keeps each [`LeasePage`] consistent with the records of keys and backends.
//!
//! ```text
//!   acquired ──▶ expiry in `keys` ──first renewal──▶ in its page, renewable ◀──renewal is granted──┐
//!                      │                                  │        └──prevented, or leaving──▶ not renewable
//!                      └──────────▶ freed ◀───────────────┴────────────────────────────────────────┘
//! ```
//!
//! "Leaving" means that the cluster has given up the key's backend. The index `page_expiry` lists each page
//! once, no later than the first expiry of its keys outside renewal rounds. Renewals do not change that time,
//! an expiry sweep moves it forward, and a lease that expires sooner moves it back. Sweeps drop empty pages.
//! A page with only keys in rounds is never due for a sweep, so it is deleted when its last lease is removed.

use crate::context::EntryContext;
use crate::page_record::{LeasePage, PagedLease, Renewable};
use crate::platform::Platform;
use crate::reads::KeyReads;
use crate::record::KeyRecord;
use crate::renewer::Renewer;
use crate::rounds::{leave_round, store_rounds};
use holdfast_tables::old_levels::FORMAT_LEVEL_OWN_LEASES;
use holdfast_tables::{StateError, Table, row_keys};
use holdfast_types::KeyName;

/// Takes a key out of its page or out of the expiry index, whichever has it.
pub(crate) fn unindex_key(
    cx: &mut EntryContext<impl Platform>,
    name: KeyName,
    key: &KeyRecord,
) -> Result<(), StateError> {
    if let Some((renewer, id)) = key.paged(name) {
        return change_lease(cx, renewer, id, |leases, at| drop(leases.remove(at)));
    }
    cx.txn.delete(Table::KeyExpiry, row_keys::timed(key.indexed_at_ms, &row_keys::key(name)));
    Ok(())
}

/// Clears the cached `renewable` flag, so that the next renewal reads the key and its backend again. Every
/// change that forbids a renewal must call this.
pub fn invalidate_renewability(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    id: &str,
) -> Result<(), StateError> {
    change_lease(cx, renewer, id, |leases, at| leases[at].renewable = Renewable::NeedsCheck)
}

/// Takes lease `id` out of its renewal round and applies `change` to it. Does nothing if no page has it.
pub(crate) fn change_lease(
    cx: &mut EntryContext<impl Platform>,
    renewer: Renewer,
    id: &str,
    change: impl FnOnce(&mut Vec<PagedLease>, usize),
) -> Result<(), StateError> {
    let row_key = renewer.page(id);
    let mut page = cx.view().lease_page(&row_key)?.unwrap_or_default();
    let Ok(at) = page.find(id) else { return Ok(()) };
    if page.leases[at].is_in_round() {
        let mut rounds = cx.view().rounds(renewer)?;
        leave_round(cx, &mut rounds, &mut page.leases[at])?;
        store_rounds(cx, renewer, rounds);
    }
    change(&mut page.leases, at);
    store_page(cx, row_key, page);
    Ok(())
}

/// Writes a page of leases, and moves its entry in the expiry index if one of them now expires sooner.
pub(crate) fn store_page(cx: &mut EntryContext<impl Platform>, row_key: Vec<u8>, mut page: LeasePage) {
    if page.leases.is_empty() && page.indexed_at_ms == Some(LeasePage::NEVER) {
        cx.txn.delete(Table::PageExpiry, row_keys::timed(LeasePage::NEVER, &row_key));
        return cx.txn.delete(Table::LeasePages, row_key);
    }
    let due_at_ms = page.due_at_ms();
    if page.indexed_at_ms.is_some_and(|at_ms| due_at_ms < at_ms) {
        index_page(cx, &row_key, &mut page, due_at_ms);
    }
    cx.put(Table::LeasePages, row_key, &page);
}

pub(crate) fn store_new_page(cx: &mut EntryContext<impl Platform>, row_key: Vec<u8>, mut page: LeasePage) {
    let due_at_ms = page.due_at_ms();
    index_page(cx, &row_key, &mut page, due_at_ms);
    cx.put(Table::LeasePages, row_key, &page);
}

/// Moves a page's entry in `page_expiry` to `at_ms`. The caller must write the page.
pub(crate) fn index_page(
    cx: &mut EntryContext<impl Platform>,
    row_key: &[u8],
    page: &mut LeasePage,
    at_ms: u64,
) {
    if cx.format_level >= FORMAT_LEVEL_OWN_LEASES
        && let Some(before_ms) = page.indexed_at_ms.replace(at_ms)
    {
        cx.txn.delete(Table::PageExpiry, row_keys::timed(before_ms, row_key));
    }
    cx.txn.put(Table::PageExpiry, row_keys::timed(at_ms, row_key), Vec::new());
}
