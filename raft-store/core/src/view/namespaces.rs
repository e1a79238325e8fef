//! Reads that concern one namespace.

use super::{View, read, text};
use crate::codec::FORMAT_LEVEL_TENANTS;
use crate::command::{AlarmCommand, Command, Idempotency};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::records::{BackendRecord, IdempotencyRecord, SubdomainRecord};
use holdfast_types::KeyConfig;

/// Backends with their ids, and the id after which the next page begins, if there is one.
pub type BackendRows = (Vec<(String, BackendRecord)>, Option<String>);

/// The name of the idempotency record for a key of a namespace. Neither contains `\0`.
pub(crate) fn record_name(namespace: &str, key: &str) -> String {
    if namespace.is_empty() { key.to_owned() } else { format!("{namespace}\0{key}") }
}

impl<R: ReadState> View<R> {
    /// Who has the subdomain at [`keys::host`].
    pub(crate) fn subdomain(&self, host: &[u8]) -> Result<Option<SubdomainRecord>, StateError> {
        read(&self.0, Table::SuppliedIds, host)
    }

    /// The last backend added to `namespace_backends` since the level was raised, while others are missing.
    pub(crate) fn backfilled_to(&self) -> Result<Option<String>, StateError> {
        self.0.get(Table::Meta, keys::BACKFILL)?.map(text).transpose()
    }

    /// Like [`Self::backends`], but reads only one namespace. `None` until all backends are indexed.
    pub fn backends_of(
        &self,
        namespace: &str,
        prefix: &str,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Option<BackendRows>, StateError> {
        if self.format_level()? < FORMAT_LEVEL_TENANTS || self.backfilled_to()?.is_some() {
            return Ok(None);
        }
        let first = keys::pair(namespace, prefix);
        // No UTF-8 text contains this byte.
        let end = [&first[..], &[u8::MAX]].concat();
        let start = first.max(cursor.map_or_else(Vec::new, |id| keys::after(keys::pair(namespace, id))));
        let rows = self.0.scan(Table::NamespaceBackends, &start, Some(&end), limit.saturating_add(1))?;
        let (mut found, mut last) = (Vec::new(), None);
        for (row, _) in rows.iter().take(limit) {
            let (_, id) = keys::split_pair(row).ok_or_else(|| damaged("an entry of namespace_backends"))?;
            // Since the scan it may have been deleted, and its id used again.
            let backend = self.backend(id)?.filter(|backend| backend.key.namespace == namespace);
            found.extend(backend.map(|backend| (id.to_owned(), backend)));
            last = Some(id);
        }
        Ok(Some((found, if rows.len() > limit { last.map(str::to_owned) } else { None })))
    }

    /// The name of a request's idempotency record at a format level, and the record, which may have expired.
    ///
    /// From level 2 on, each namespace has its own `Idempotency-Key`s for the commands that a tenant can propose. That is decided
    /// here and not by the proposer, which may not know yet that the level was raised.
    pub fn recorded(
        &self,
        command: &Command,
        Idempotency { key, body_digest }: &Idempotency,
        level: u32,
    ) -> Result<(String, Option<IdempotencyRecord>), StateError> {
        let name = match command {
            _ if level < FORMAT_LEVEL_TENANTS => None,
            // The same request by another access token revokes other tokens, so it needs its own record.
            Command::RevokeKeyTokens { namespace, issuer: Some(issuer), .. } => {
                let name = format!("{namespace}\0{key}\0{issuer}");
                return self.idempotency(&name).map(|record| (name, record));
            }
            Command::Terminate { backend_id, .. } => {
                self.backend(backend_id)?.map(|backend| record_name(&backend.key.namespace, key))
            }
            Command::Alarm(
                AlarmCommand::Wake { key: KeyConfig { namespace, .. }, .. }
                | AlarmCommand::Cancel { namespace, .. },
            ) => Some(record_name(namespace, key)),
            _ => command.acquired_key().map(|of| record_name(&of.namespace, key)),
        };
        let name = name.unwrap_or_else(|| key.clone());
        let mut record = self.idempotency(&name)?;
        if record.is_none() && name != *key {
            // The first attempt may have been recorded at level 1. No request of another namespace has its digest.
            record = self.idempotency(key)?.filter(|record| record.body_digest == *body_digest);
        }
        Ok((name, record))
    }
}
