//! What keeps a [`LeasePage`] in step with keys and backends, and its sweep.
//!
//! ```text
//!   acquired ──▶ expiry in `keys` ──first renewal──▶ in its page, renewable ◀──renewal is granted──┐
//!                      │                                  │        └──prevented, or leaving──▶ not renewable
//!                      └──────────▶ freed ◀───────────────┴────────────────────────────────────────┘
//! ```
//!
//! Each page has one entry in `page_expiry`, no later than the first expiry of its keys that are in no round. Renewals leave that
//! entry behind, and the sweep moves it on. A lease that expires sooner moves it back. The sweep deletes empty pages. One
//! that had only members of rounds is never due, so it is deleted with its last lease.

use super::limits::{SWEEP_KEYS_MAX, SWEEP_PAGES_MAX};
use super::page_record::{LeasePage, PagedLease, Renewable};
use super::record::KeyRecord;
use super::renewer::Renewer;
use crate::entry::Applier;
use crate::tables::codec::FORMAT_LEVEL_OWN_LEASES;
use crate::tables::{ReadState, StateError, Table, damaged, row_keys};
use holdfast_types::planted::{Bug, planted};

impl<R: ReadState + ?Sized> Applier<'_, '_, R> {
    /// Takes a key out of its page or out of the expiry index, whichever has it.
    pub(super) fn unfile_key(
        &mut self,
        namespace: &str,
        name: &str,
        key: &KeyRecord,
    ) -> Result<(), StateError> {
        match key.paged(namespace, name) {
            Some((renewer, id)) => self.change_lease(renewer, id, |leases, at| drop(leases.remove(at))),
            None => {
                self.txn.delete(
                    Table::KeyExpiry,
                    row_keys::timed(key.indexed_at_ms, &row_keys::pair(namespace, name)),
                );
                Ok(())
            }
        }
    }

    /// Has the next renewal of a key decided by its records. Whatever forbids a renewal must call this.
    pub(crate) fn doubt_renewals(&mut self, renewer: Renewer, id: &str) -> Result<(), StateError> {
        self.change_lease(renewer, id, |leases, at| leases[at].renewable = Renewable::InDoubt)
    }

    /// Takes a lease out of its round and changes it, if a page has it.
    pub(super) fn change_lease(
        &mut self,
        renewer: Renewer,
        id: &str,
        change: impl FnOnce(&mut Vec<PagedLease>, usize),
    ) -> Result<(), StateError> {
        let row_key = renewer.page(id);
        let mut page = self.view().lease_page(&row_key)?.unwrap_or_default();
        let Ok(at) = page.find(id) else { return Ok(()) };
        if page.leases[at].is_in_round() {
            let mut rounds = self.view().rounds(renewer)?;
            self.leave_round(&mut rounds, &mut page.leases[at])?;
            self.store_rounds(renewer, rounds);
        }
        change(&mut page.leases, at);
        self.store_page(row_key, page);
        Ok(())
    }

    /// Writes a page, and files it if it is due sooner than its entry says.
    pub(super) fn store_page(&mut self, row_key: Vec<u8>, mut page: LeasePage) {
        if page.leases.is_empty() && page.filed_at_ms == Some(LeasePage::NEVER) {
            self.txn.delete(Table::PageExpiry, row_keys::timed(LeasePage::NEVER, &row_key));
            return self.txn.delete(Table::LeasePages, row_key);
        }
        let due_at_ms = page.due_at_ms();
        if page.filed_at_ms.is_some_and(|at_ms| due_at_ms < at_ms) {
            self.file_page(&row_key, &mut page, due_at_ms);
        }
        self.put_page(row_key, &page);
    }

    pub(super) fn store_new_page(&mut self, row_key: Vec<u8>, mut page: LeasePage) {
        let due_at_ms = page.due_at_ms();
        self.file_page(&row_key, &mut page, due_at_ms);
        self.put_page(row_key, &page);
    }

    fn put_page(&mut self, row_key: Vec<u8>, page: &LeasePage) {
        self.txn.put(Table::LeasePages, row_key, self.encode(page));
    }

    /// Files a page under `at_ms` instead of the time that it knows. The caller writes the page.
    fn file_page(&mut self, row_key: &[u8], page: &mut LeasePage, at_ms: u64) {
        if self.format_level >= FORMAT_LEVEL_OWN_LEASES
            && let Some(before_ms) = page.filed_at_ms.replace(at_ms)
        {
            self.txn.delete(Table::PageExpiry, row_keys::timed(before_ms, row_key));
        }
        self.txn.put(Table::PageExpiry, row_keys::timed(at_ms, row_key), Vec::new());
    }

    /// Frees the expired keys of the pages that are due, and files those pages under their next expiry.
    pub(crate) fn sweep_pages(&mut self) -> Result<(), StateError> {
        let end = row_keys::after_time(self.now_ms);
        let mut freed = 0;
        for (entry, _) in self.txn.scan(Table::PageExpiry, &[], Some(&end), SWEEP_PAGES_MAX)? {
            let no_page = || damaged("an entry of page_expiry leads to no page");
            let (_, row_key) = row_keys::split_timed(&entry).ok_or_else(no_page)?;
            let page = self.view().lease_page(row_key)?.ok_or_else(no_page)?;
            let (expired, held): (Vec<_>, Vec<_>) = page.leases.into_iter().partition(|lease| {
                (lease.expires_at_ms <= self.now_ms && !lease.is_in_round())
                    || planted(Bug::SweepTrustsItsProposer)
            });
            freed += expired.len();
            if freed > SWEEP_KEYS_MAX {
                break;
            }
            let renewer = Renewer::of_page(row_key).ok_or_else(no_page)?;
            for lease in &expired {
                self.end_expired_lease(renewer, lease)?;
            }
            let mut page = LeasePage { leases: held, filed_at_ms: None };
            if page.leases.is_empty() {
                self.txn.delete(Table::LeasePages, row_key.to_vec());
            } else {
                let due_at_ms = page.due_at_ms();
                self.file_page(row_key, &mut page, due_at_ms);
                if page.filed_at_ms.is_some() {
                    self.put_page(row_key.to_vec(), &page);
                }
            }
            self.txn.delete(Table::PageExpiry, entry);
        }
        Ok(())
    }

    fn end_expired_lease(&mut self, renewer: Renewer, lease: &PagedLease) -> Result<(), StateError> {
        let id = lease.id.as_str();
        let of_backend;
        let (namespace, name) = match renewer {
            Renewer::Drone(_) => {
                of_backend = self.view().known_backend(id)?.key;
                (of_backend.namespace.as_str(), of_backend.name.as_str())
            }
            Renewer::Client { namespace, .. } => (namespace, id),
        };
        let key = self.view().key(namespace, name)?.filter(|key| key.token == lease.token);
        let key = key.ok_or_else(|| damaged(format!("{id:?} has a lease and no key")))?;
        self.end_expired(namespace, name, &key)
    }
}
