//! Reads of keys, with their present expiry.

use crate::commands::SweepKey;
use crate::limits::PAGES_PER_DRONE;
use crate::page_record::{LeasePage, PagedLease, Renewable};
use crate::record::KeyRecord;
use crate::renewer::Renewer;
use crate::round_record::Rounds;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedKey {
    pub namespace: String,
    pub name: String,
    pub record: KeyRecord,
}

#[ext(KeyReads)]
pub impl<R: ReadState> View<R> {
    /// `None` if the key is free. It may have expired: compare `expires_at_ms` with the cluster time.
    fn key(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        let mut missed = None;
        while let Some(mut key) = self.key_row(namespace, name)? {
            if update_expiry(self, namespace, name, &mut key)? {
                return Ok(Some(key));
            }
            // Entries can be applied between reads, but a lease leaves its page only when its key is freed.
            if missed.replace(key.token) == Some(key.token) {
                return Err(damaged(format!("key {name:?} is not in its page")));
            }
        }
        Ok(None)
    }

    /// The record as it is stored: the expiry of a [paged](KeyRecord::paged) key is out of date.
    fn key_row(&self, namespace: &str, name: &str) -> Result<Option<KeyRecord>, StateError> {
        self.read(Table::Keys, &row_keys::pair(namespace, name))
    }

    /// Whether the key is held, or has expired and was not freed yet.
    fn has_key_row(&self, namespace: &str, name: &str) -> Result<bool, StateError> {
        Ok(self.0.get(Table::Keys, &row_keys::pair(namespace, name))?.is_some())
    }

    /// The page at [`Renewer::page`].
    fn lease_page(&self, row_key: &[u8]) -> Result<Option<LeasePage>, StateError> {
        self.read(Table::LeasePages, row_key)
    }

    /// All pages of a renewer, with their keys.
    fn lease_pages(&self, renewer: Renewer) -> Result<Vec<(Vec<u8>, LeasePage)>, StateError> {
        let start = renewer.row();
        let end = renewer.numbered_page(PAGES_PER_DRONE);
        let rows = self.0.scan(Table::LeasePages, &start, Some(&end), PAGES_PER_DRONE.into())?;
        rows.into_iter().map(|(row_key, page)| Ok((row_key, decode(&page)?))).collect()
    }

    fn rounds<'a>(&self, renewer: impl Into<Renewer<'a>>) -> Result<Rounds, StateError> {
        Ok(self.read(Table::Rounds, &renewer.into().row())?.unwrap_or_default())
    }

    /// The members of a renewer's round of that ttl.
    fn members(&self, renewer: Renewer, own_ttl_ms: Option<u64>) -> Result<Vec<PagedLease>, StateError> {
        let leases = self.lease_pages(renewer)?.into_iter().flat_map(|(_, page)| page.leases);
        Ok(leases.filter(|lease| lease.renewable == Renewable::InRound(own_ttl_ms)).collect())
    }

    /// Keys that may have expired at `now_ms`, by the expiry index, which ignores renewals and paged keys.
    fn expired_candidates(&self, now_ms: u64, limit: usize) -> Result<Vec<SweepKey>, StateError> {
        let rows = self.0.scan(Table::KeyExpiry, &[], Some(&row_keys::after_time(now_ms)), limit)?;
        let candidate = |(entry, token): (Vec<u8>, Vec<u8>)| {
            let (indexed_at_ms, pair) = row_keys::split_timed(&entry)?;
            let (namespace, name) = row_keys::split_pair(pair)?;
            let namespace = namespace.to_owned();
            let name = name.to_owned();
            Some(SweepKey { indexed_at_ms, namespace, name, token: row_keys::split_token(&token)? })
        };
        rows.into_iter().map(|row| candidate(row).ok_or_else(|| damaged("an entry of key_expiry"))).collect()
    }

    /// Up to `limit` keys whose names begin with `prefix`, of one namespace or of all, after `cursor` (namespace, name).
    /// Returns them with the cursor for the next page, if there is one. It looks at no more than ten times `limit` rows, so a
    /// page can hold few keys or none although others follow.
    #[allow(clippy::type_complexity)]
    fn keys(
        &self,
        namespace: Option<&str>,
        prefix: &str,
        cursor: Option<(&str, &str)>,
        limit: usize,
    ) -> Result<(Vec<NamedKey>, Option<(String, String)>), StateError> {
        let mut start = match namespace {
            Some(ns) => row_keys::pair(ns, prefix),
            None => Vec::new(),
        };
        if let Some((ns, name)) = cursor {
            start = start.max(row_keys::after(row_keys::pair(ns, name)));
        }
        let end = namespace.map(|ns| [ns.as_bytes(), &[1]].concat());
        // Within a namespace the names with that prefix follow each other; over all namespaces they do not.
        let scattered = namespace.is_none() && !prefix.is_empty();
        let look_max = if scattered { limit.saturating_mul(10) } else { limit.saturating_add(1) };
        let rows = self.0.scan(Table::Keys, &start, end.as_deref(), look_max)?;
        let more_below = rows.len() == look_max;
        let mut found = Vec::new();
        let mut last_seen = None;
        for (key, value) in rows {
            let (ns, name) =
                row_keys::split_pair(&key).ok_or_else(|| damaged("a key's name is not UTF-8"))?;
            if name.starts_with(prefix) {
                if found.len() == limit {
                    return Ok((found, last_seen));
                }
                // A key that was freed since the scan has no expiry to show.
                let mut record = decode(&value)?;
                if update_expiry(self, ns, name, &mut record)? {
                    found.push(NamedKey { namespace: ns.to_owned(), name: name.to_owned(), record });
                }
            } else if namespace.is_some() {
                // No other name with that prefix follows.
                return Ok((found, None));
            }
            last_seen = Some((ns.to_owned(), name.to_owned()));
        }
        Ok((found, if more_below { last_seen } else { None }))
    }
}

/// Gives a stored record its present expiry. Returns `false` if its page no longer has it.
fn update_expiry(
    view: &View<impl ReadState>,
    namespace: &str,
    name: &str,
    key: &mut KeyRecord,
) -> Result<bool, StateError> {
    let Some((renewer, id)) = key.paged(namespace, name) else { return Ok(true) };
    // This order yields an expiry that the key really had, even if it joins or leaves a round meanwhile.
    let rounds = view.rounds(renewer)?;
    let page = view.lease_page(&renewer.page(id))?.unwrap_or_default();
    let lease = page.find(id).ok().map(|at| &page.leases[at]).filter(|lease| lease.token == key.token);
    Ok(lease.map(|lease| key.expires_at_ms = rounds.expiry_of(lease)).is_some())
}
