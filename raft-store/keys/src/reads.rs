//! Reads of keys. A key's current expiry may be in its lease page or renewal round, so those are read too.

use crate::commands::SweepKey;
use crate::limits::PAGES_PER_DRONE;
use crate::page_record::{LeasePage, PagedLease, Renewable};
use crate::record::KeyRecord;
use crate::renewer::Renewer;
use crate::round_record::Rounds;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, follow, row_keys};
use holdfast_types::{FencingToken, KeyName};
use std::collections::btree_map::{BTreeMap, Entry};

/// Most rows that a prefix search across namespaces reads beyond its limit, since some may not match.
const EXTRA_ROWS_MAX: usize = 100;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedKey {
    pub namespace: String,
    pub name: String,
    pub record: KeyRecord,
}

#[ext(KeyReads)]
pub impl<R: ReadState> View<R> {
    /// Returns a key's record, or `None` if it is free. The caller must check `expires_at_ms` for expiry.
    fn key(&self, key: KeyName) -> Result<Option<KeyRecord>, StateError> {
        let read_expiry = |record: &KeyRecord| match record.paged(key) {
            Some((renewer, id)) => Ok(PageExpiries::read(self, renewer, id)?.of(id, record.token)),
            None => Ok(Some(record.expires_at_ms)),
        };
        let not_in_page = |_: &KeyRecord| format!("key {:?} is not in its page", key.name);
        let found = follow(|| self.key_row(key), read_expiry, not_in_page)?;
        Ok(found.map(|(record, expires_at_ms)| KeyRecord { expires_at_ms, ..record }))
    }

    /// Returns the record as stored, in which the expiry of a [paged](KeyRecord::paged) key is stale.
    fn key_row(&self, key: KeyName) -> Result<Option<KeyRecord>, StateError> {
        self.read(Table::Keys, &row_keys::key(key))
    }

    /// Returns whether the key is held, or has expired and was not freed yet.
    fn has_key_row(&self, key: KeyName) -> Result<bool, StateError> {
        Ok(self.0.get(Table::Keys, &row_keys::key(key))?.is_some())
    }

    fn lease_page(&self, row_key: &[u8]) -> Result<Option<LeasePage>, StateError> {
        self.read(Table::LeasePages, row_key)
    }

    fn lease_pages(&self, renewer: Renewer) -> Result<Vec<(Vec<u8>, LeasePage)>, StateError> {
        let start = renewer.row();
        let end = renewer.numbered_page(PAGES_PER_DRONE);
        self.records(Table::LeasePages, &start, Some(&end), PAGES_PER_DRONE.into(), Ok)
    }

    fn rounds<'a>(&self, renewer: impl Into<Renewer<'a>>) -> Result<Rounds, StateError> {
        Ok(self.read(Table::Rounds, &renewer.into().row())?.unwrap_or_default())
    }

    fn members(&self, renewer: Renewer, own_ttl_ms: Option<u64>) -> Result<Vec<PagedLease>, StateError> {
        let leases = self.lease_pages(renewer)?.into_iter().flat_map(|(_, page)| page.leases);
        Ok(leases.filter(|lease| lease.renewable == Renewable::InRound(own_ttl_ms)).collect())
    }

    /// Returns the keys due at `now_ms` in the expiry index, which omits keys whose expiry is in a lease
    /// page. Some may have been renewed since they were indexed.
    fn expired_candidates(&self, now_ms: u64, limit: usize) -> Result<Vec<SweepKey>, StateError> {
        let rows = self.0.scan(Table::KeyExpiry, &[], Some(&row_keys::after_time(now_ms)), limit)?;
        let candidate = |(entry, token): (Vec<u8>, Vec<u8>)| {
            let (indexed_at_ms, pair) = row_keys::split_timed(&entry)?;
            let (namespace, name) = row_keys::split_pair(pair)?;
            let token = row_keys::split_token(&token)?;
            Some(SweepKey { indexed_at_ms, namespace: namespace.to_owned(), name: name.to_owned(), token })
        };
        rows.into_iter().map(|row| candidate(row).ok_or_else(|| damaged("an entry of key_expiry"))).collect()
    }

    /// Lists up to `limit` keys whose names begin with `prefix`, in `namespace` or in all, after `cursor`.
    /// Also returns the next cursor (namespace, name), if any. Reads little more than `limit` rows, so a
    /// page can be short or empty although more keys follow.
    #[allow(clippy::type_complexity)]
    fn keys(
        &self,
        namespace: Option<&str>,
        prefix: &str,
        cursor: Option<KeyName>,
        limit: usize,
    ) -> Result<(Vec<NamedKey>, Option<(String, String)>), StateError> {
        let mut start = match namespace {
            Some(ns) => row_keys::pair(ns, prefix),
            None => Vec::new(),
        };
        if let Some(cursor) = cursor {
            start = start.max(row_keys::after(row_keys::key(cursor)));
        }
        let end = namespace.map(|ns| [ns.as_bytes(), &[1]].concat());
        // Names with one prefix are contiguous within a namespace, but not across namespaces.
        let scattered = namespace.is_none() && !prefix.is_empty();
        let extra_rows = if scattered { limit.saturating_mul(9).min(EXTRA_ROWS_MAX) } else { 1 };
        let look_max = limit.saturating_add(extra_rows);
        let rows = self.0.scan(Table::Keys, &start, end.as_deref(), look_max)?;
        let mut has_more = rows.len() == look_max;
        let mut found = Vec::with_capacity(rows.len().min(limit));
        let mut pages = BTreeMap::new();
        let mut last_seen = None;
        for (key, value) in &rows {
            let (ns, name) = row_keys::split_pair(key).ok_or_else(|| damaged("a key's name is not UTF-8"))?;
            let is_match = name.starts_with(prefix);
            // Names are sorted, so within one namespace the first name without the prefix ends the search.
            if (is_match && found.len() == limit) || (!is_match && namespace.is_some()) {
                has_more = is_match;
                break;
            }
            last_seen = Some((ns, name));
            if !is_match {
                continue;
            }
            let mut record: KeyRecord = decode(value)?;
            if let Some((renewer, id)) = record.paged(KeyName { namespace: ns, name }) {
                let page = match pages.entry(renewer.page(id)) {
                    Entry::Occupied(known) => known.into_mut(),
                    Entry::Vacant(new) => new.insert(PageExpiries::read(self, renewer, id)?),
                };
                // Skip a key that was freed since the scan.
                let Some(expires_at_ms) = page.of(id, record.token) else { continue };
                record.expires_at_ms = expires_at_ms;
            }
            found.push(NamedKey { namespace: ns.to_owned(), name: name.to_owned(), record });
        }
        Ok((found, last_seen.filter(|_| has_more).map(|(ns, name)| (ns.to_owned(), name.to_owned()))))
    }
}

/// A lease page and its owner's renewal rounds, which together give the current expiries of the page's keys.
struct PageExpiries {
    rounds: Rounds,
    page: LeasePage,
}

impl PageExpiries {
    fn read(view: &View<impl ReadState>, renewer: Renewer, id: &str) -> Result<Self, StateError> {
        // Read the renewal rounds before the page. This yields an expiry that the key really had, even if it
        // joins or leaves a round between the two reads.
        let rounds = view.rounds(renewer)?;
        Ok(Self { rounds, page: view.lease_page(&renewer.page(id))?.unwrap_or_default() })
    }

    /// Returns the expiry of lease `id`, or `None` if the page does not have it with `token`.
    fn of(&self, id: &str, token: FencingToken) -> Option<u64> {
        let lease = &self.page.leases[self.page.find(id).ok()?];
        (lease.token == token).then(|| self.rounds.expiry_of(lease))
    }
}
