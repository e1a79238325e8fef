use super::limits::{ORDER_STAND_BACK_MS, TLS_WAIT_MS_MAX};
use super::records::{TlsDue, TlsName, TlsPems, TlsSettings, covering_wildcard};
use crate::hosts::HostReads;
use easy_ext::ext;
use holdfast_tables::codec::decode;
use holdfast_tables::{
    ConsistentState, ReadState, StateError, Table, View, damaged, each_row, follow, name_of, row_keys, text,
};
use std::collections::BTreeMap;

/// Maximum number of due names that `CertificateReads::due_tls_names` reads and ranks.
const DUE_READ_MAX: usize = 100_000;

#[ext(CertificateReads)]
pub impl<R: ReadState> View<R> {
    fn tls_settings(&self) -> Result<TlsSettings, StateError> {
        Ok(self.read(Table::Meta, row_keys::TLS)?.unwrap_or_default())
    }

    fn tls_name(&self, name: &str) -> Result<Option<TlsName>, StateError> {
        self.read(Table::TlsNames, name.as_bytes())
    }

    /// Returns up to `limit` certificate records after the name `after`, even for names no longer served.
    fn tls_names(&self, after: &str, limit: usize) -> Result<Vec<(String, TlsName)>, StateError> {
        self.records(Table::TlsNames, &row_keys::after(after.into()), None, limit, text)
    }

    /// Returns a name's certificates. `record` must come from this view, since any change moves their row.
    fn tls_pems(&self, record: &TlsName) -> Result<TlsPems, StateError>
    where
        R: ConsistentState,
    {
        Ok(self.read(Table::TlsPems, &record.revision.to_be_bytes())?.unwrap_or_default())
    }

    fn tls_name_with_pems(&self, name: &str) -> Result<Option<(TlsName, TlsPems)>, StateError> {
        let read_pems = |record: &TlsName| match record.revision {
            0 => Ok(Some(TlsPems::default())),
            revision => self.read(Table::TlsPems, &revision.to_be_bytes()),
        };
        follow(|| self.tls_name(name), read_pems, |_| format!("the certificates of {name:?} are missing"))
    }

    /// Returns the certificates of up to `limit` names that changed after revision `after`, with revisions.
    fn tls_changes(&self, after: u64, limit: usize) -> Result<Vec<(u64, TlsPems)>, StateError> {
        let revision =
            |key: Vec<u8>| row_keys::split_number(&key).ok_or_else(|| damaged("a key of tls_pems"));
        self.records(Table::TlsPems, &row_keys::after_time(after), None, limit, revision)
    }

    /// Returns true if the cluster orders a certificate for exactly `name`. Ignores operators' certificates.
    fn is_ordered(&self, settings: &TlsSettings, name: &str) -> Result<bool, StateError> {
        let Some(acme) = &settings.acme else { return Ok(false) };
        Ok(acme.names.contains(name)
            || !acme.names.contains(&covering_wildcard(name)) && self.host(name)?.is_some())
    }

    /// Returns up to `limit` names for which `controller` should try to order a certificate at cluster time
    /// `now_ms`. Namespaces are served round-robin, and within each, failed names come last.
    fn due_tls_names(&self, now_ms: u64, controller: u64, limit: usize) -> Result<Vec<String>, StateError> {
        let now_ms = self.leader_wall_ms(now_ms)?;
        let mut due = Vec::new();
        let mut collect = |entry: &[u8], value: &[u8]| -> Result<bool, StateError> {
            let TlsDue { namespace, failed_on } = decode(value)?;
            let at_ms = row_keys::split_timed(entry).map_or(0, |(at_ms, _)| at_ms);
            if failed_on != Some(controller) || now_ms.abs_diff(at_ms) >= ORDER_STAND_BACK_MS {
                due.push((failed_on.is_some(), at_ms, namespace, name_of(Table::TlsDue, entry)?));
            }
            Ok(due.len() < DUE_READ_MAX)
        };
        each_row(&self.0, Table::TlsDue, Vec::new(), Some(&row_keys::after_time(now_ms)), &mut collect)?;
        // Also include names that were scheduled while the leader's clock was far ahead.
        let too_late = row_keys::after_time(now_ms.saturating_add(2 * TLS_WAIT_MS_MAX));
        each_row(&self.0, Table::TlsDue, too_late, None, &mut collect)?;
        due.sort();
        let mut counts = BTreeMap::new();
        let mut ranked = Vec::new();
        for (has_failed, _, namespace, name) in due {
            let is_of_key = namespace.is_some();
            let count = counts.entry(namespace).or_insert(0_usize);
            *count += 1;
            ranked.push(((is_of_key, *count, has_failed), name));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        Ok(ranked.into_iter().take(limit).map(|(_, name)| name).collect())
    }

    fn tls_orders(&self, row: &[u8]) -> Result<u64, StateError> {
        self.count(Table::TlsOrders, row, "the number of a namespace's orders")
    }
}
