use super::records::{BackendRecord, SubdomainRecord};
use crate::entry::{Acquisition, CommandResult, Holder, Refusal};
use easy_ext::ext;
use holdfast_keys::{KeyHolder, KeyReads, KeyRecord, PagedLease, Renewal, RenewedKey, Renewer};
use holdfast_tables::codec::decode;
use holdfast_tables::{
    ConsistentState, ReadState, StateError, Table, View, damaged, follow, name_of, row_keys, text,
};
use holdfast_types::{BackendStatus, FencingToken, KeyConfig};

/// A page of backends with their ids, and the cursor of the next page if there is one.
pub type BackendRows = (Vec<(String, BackendRecord)>, Option<String>);

#[ext(BackendReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the namespace, name and token of each key that `renewal` renewed, alone or in a batch (round).
    /// Omits keys that have left the round since.
    fn renewed_keys(&self, renewal: &Renewal) -> Result<Vec<(String, String, FencingToken)>, StateError> {
        let of_backend = |id: &str, token| {
            Ok(self.backend(id)?.map(|backend| (backend.key.namespace, backend.key.name, token)))
        };
        match &renewal.key {
            RenewedKey::Named { namespace, name, token } => {
                Ok(vec![(namespace.clone(), name.clone(), *token)])
            }
            RenewedKey::OfBackend { id, token } => Ok(Vec::from_iter(of_backend(id, *token)?)),
            RenewedKey::OfRound { row, own_ttl_ms } => {
                let renewer = Renewer::of_row(row).ok_or_else(|| damaged("a key of rounds"))?;
                let members = self.members(renewer, *own_ttl_ms)?.into_iter();
                // Skip keys that were renewed individually at or after this renewal of their whole group.
                // Those renewals are reported separately.
                let renewed = members.filter(|member| member.expires_at_ms < renewal.expires_at_ms);
                renewed
                    .filter_map(|PagedLease { id, token, .. }| match renewer {
                        Renewer::Drone(_) => of_backend(id.as_str(), token).transpose(),
                        Renewer::Client { namespace, .. } => {
                            Some(Ok((namespace.to_owned(), id.as_str().to_owned(), token)))
                        }
                    })
                    .collect()
            }
        }
    }

    fn backend(&self, id: &str) -> Result<Option<BackendRecord>, StateError> {
        self.read(Table::Backends, id.as_bytes())
    }

    /// Returns a backend that another record refers to. A missing backend means that the state is damaged.
    fn known_backend(&self, id: &str) -> Result<BackendRecord, StateError>
    where
        R: ConsistentState,
    {
        self.backend(id)?.ok_or_else(|| damaged(unknown_backend(id)))
    }

    /// Returns the last backend of a free key with its id, if it failed to start.
    fn failed_start(&self, key: &KeyConfig) -> Result<Option<(String, BackendRecord)>, StateError> {
        // Despite its name, the table `FailedStarts` also has successful backends from format level 3 on.
        Ok(recorded_last_backend(self, key)?.filter(|(_, last)| last.failed_to_start()))
    }

    /// Returns a refusal if the free key is backing off at `now_ms` after failed starts.
    fn backoff_refusal(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<Refusal>, StateError> {
        Ok(self.failed_start(key)?.and_then(|(id, failed)| failed.backoff_refusal(&id, now_ms)))
    }

    /// Returns true if the backend holds its key and is still `scheduled`.
    fn awaits_start(&self, id: &str, backend: &BackendRecord) -> Result<bool, StateError> {
        let key = self.key(backend.key.as_name())?;
        let holds_key = key.is_some_and(|key| key.backend_id() == Some(id) && key.token == backend.token);
        Ok(holds_key && backend.state().status() == BackendStatus::Scheduled)
    }

    /// Returns up to `limit` backends that terminated at or after `since_ms`, with their times, oldest first.
    /// Omits a backend that keeps its key because it might still be running.
    fn terminated(&self, since_ms: u64, limit: usize) -> Result<Vec<(u64, String)>, StateError> {
        let rows = self.0.scan(Table::Terminated, &row_keys::timed(since_ms, &[]), None, limit)?;
        rows.into_iter()
            .map(|(entry, _)| {
                let (at_ms, _) =
                    row_keys::split_timed(&entry).ok_or_else(|| damaged("an entry of terminated"))?;
                Ok((at_ms, name_of(Table::Terminated, &entry)?))
            })
            .collect()
    }

    /// Returns the result of a connect that names `template`, or `None` if the key is free at `now_ms`.
    fn find_backend(
        &self,
        key: &KeyConfig,
        template: Option<&str>,
        now_ms: u64,
    ) -> CommandResult<Option<Acquisition>> {
        Ok(self.backend_for(key, template, now_ms)?.map(|(id, backend)| acquisition_of(&id, backend)))
    }

    /// Returns a key's record, unless the key is free or expired at `now_ms`.
    fn held_key(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<KeyRecord>, StateError> {
        Ok(self.key(key.as_name())?.filter(|record| record.expires_at_ms > now_ms))
    }

    /// Returns the id and record of the backend that holds `key`. Refuses one from a different `template`.
    fn backend_for(
        &self,
        key: &KeyConfig,
        template: Option<&str>,
        now_ms: u64,
    ) -> CommandResult<Option<(String, BackendRecord)>> {
        let read_id = || self.held_key(key, now_ms)?.map(|record| holder_id(key, record)).transpose();
        let found = follow(read_id, |id| self.backend(id), |id| unknown_backend(id))?;
        if let Some((_, backend)) = &found
            && template.is_some()
            && backend.template_name() != template
            && !backend.is_waited_for()
        {
            return Err(Refusal::OtherTemplate.into());
        }
        Ok(found)
    }

    /// Returns a page of up to `limit` backends whose ids begin with `prefix`, after the id `cursor`.
    fn backends(&self, prefix: &str, cursor: Option<&str>, limit: usize) -> Result<BackendRows, StateError> {
        let mut start = prefix.as_bytes().to_vec();
        if let Some(cursor) = cursor {
            start = start.max(row_keys::after(cursor.as_bytes().to_vec()));
        }
        let mut rows = self.0.scan(Table::Backends, &start, None, limit.saturating_add(1))?;
        rows.retain(|(key, _)| key.starts_with(prefix.as_bytes()));
        let more = rows.len() > limit;
        rows.truncate(limit);
        let found = rows
            .into_iter()
            .map(|(key, value)| Ok((text(key)?, decode(&value)?)))
            .collect::<Result<Vec<(String, BackendRecord)>, StateError>>()?;
        let next = if more { found.last().map(|(id, _)| id.clone()) } else { None };
        Ok((found, next))
    }

    /// Returns true if [`crate::log::Command::EnforceTimeLimits`] has work to do at `now_ms`.
    fn has_time_limits_due(&self, now_ms: u64) -> Result<bool, StateError> {
        Ok(self.is_due(Table::BackendEnds, now_ms)? || self.is_due(Table::DrainEnds, now_ms)?)
    }

    /// Returns the reservation of a subdomain. `host` comes from [`holdfast_tables::row_keys::host`].
    fn subdomain(&self, host: &[u8]) -> Result<Option<SubdomainRecord>, StateError> {
        self.read(Table::SuppliedIds, host)
    }

    /// Returns the last backend id added to the index `namespace_backends`, while that is still being built.
    fn backfilled_to(&self) -> Result<Option<String>, StateError> {
        self.0.get(Table::Meta, row_keys::BACKFILL)?.map(text).transpose()
    }

    /// Like [`Self::backends`], for one namespace. Returns `None` while the namespace index is being built.
    fn backends_of(
        &self,
        namespace: &str,
        prefix: &str,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<Option<BackendRows>, StateError> {
        if self.backfilled_to()?.is_some() {
            return Ok(None);
        }
        let first = row_keys::pair(namespace, prefix);
        // The byte 0xFF never occurs in UTF-8, so `end` sorts after every id with the prefix.
        let end = [&first[..], &[u8::MAX]].concat();
        let start =
            first.max(cursor.map_or_else(Vec::new, |id| row_keys::after(row_keys::pair(namespace, id))));
        let rows = self.0.scan(Table::NamespaceBackends, &start, Some(&end), limit.saturating_add(1))?;
        let (mut found, mut last) = (Vec::new(), None);
        for (row, _) in rows.iter().take(limit) {
            let (_, id) =
                row_keys::split_pair(row).ok_or_else(|| damaged("an entry of namespace_backends"))?;
            // The backend may have been deleted since the scan, and its id reused in another namespace.
            let backend = self.backend(id)?.filter(|backend| backend.key.namespace == namespace);
            found.extend(backend.map(|backend| (id.to_owned(), backend)));
            last = Some(id);
        }
        Ok(Some((found, if rows.len() > limit { last.map(str::to_owned) } else { None })))
    }

    /// Returns the backend that holds `key`, or else its last backend if that record still exists. For a key
    /// freed below format level 3, the last backend is known only if it failed to start.
    fn last_backend(&self, key: &KeyConfig) -> Result<Option<(String, BackendRecord)>, StateError> {
        let held = self.key(key.as_name())?;
        let Some(id) = held.as_ref().and_then(KeyRecord::backend_id) else {
            return recorded_last_backend(self, key);
        };
        Ok(self.backend(id)?.map(|backend| (id.to_owned(), backend)))
    }

    /// Returns up to `limit` of a key's recorded backends, newest first.
    fn backends_of_key(
        &self,
        key: &KeyConfig,
        limit: usize,
    ) -> Result<Vec<(String, BackendRecord)>, StateError> {
        let mut found = Vec::from_iter(self.last_backend(key)?);
        while found.len() < limit
            && let Some((_, later)) = found.last()
            && let Some(id) = later.start.as_ref().and_then(|start| start.previous.clone())
            && let Some(earlier) = self.backend(&id)?
            // Stop if the "previous" backend is not older: its id was reused after its record was deleted.
            && earlier.token < later.token
        {
            found.push((id, earlier));
        }
        found.truncate(limit);
        Ok(found)
    }
}

fn unknown_backend(id: &str) -> String {
    format!("a record leads to the unknown backend {id}")
}

/// Returns the backend that `failed_starts` names for a key, unless the sweep has deleted it meanwhile.
fn recorded_last_backend(
    view: &View<impl ReadState>,
    key: &KeyConfig,
) -> Result<Option<(String, BackendRecord)>, StateError> {
    let row = view.0.get(Table::FailedStarts, &row_keys::key(key.as_name()))?;
    let Some(id) = row.map(text).transpose()? else { return Ok(None) };
    Ok(view.backend(&id)?.map(|backend| (id, backend)))
}

/// Returns the id of the backend that holds a key. Refuses if the tags differ or a program holds the key.
pub(crate) fn holder_id(key: &KeyConfig, record: KeyRecord) -> CommandResult<String> {
    match record.holder {
        // Check the tag first: a mismatch is final, even if the backend is terminating.
        _ if record.tag != key.tag => Err(Refusal::TagMismatch { held: record.tag }.into()),
        KeyHolder::Program { name, .. } => Err(Refusal::Held { holder: name }.into()),
        KeyHolder::Backend { id, .. } => Ok(id),
    }
}

pub(crate) fn holder_of(backend_id: &str, backend: BackendRecord) -> Holder {
    Holder {
        state: backend.state().clone(),
        is_waited_for: backend.is_waited_for(),
        backend_id: backend_id.to_owned(),
        key: backend.key,
        cluster: backend.cluster,
        drone: backend.drone.name,
        token: backend.token,
        termination_asked: backend.termination_asked.map(|(kind, _)| kind),
        static_token: backend.access.static_token,
        secret_token: backend.access.secret_token,
        subdomain: backend.access.subdomain,
    }
}

/// Returns the result of a connect that found `backend` holding its key.
pub fn acquisition_of(backend_id: &str, backend: BackendRecord) -> Acquisition {
    let own_ttl_ms = backend.ttl_ms;
    let holder = Box::new(holder_of(backend_id, backend));
    if holder.is_waited_for {
        Acquisition::Leaving(holder)
    } else {
        Acquisition::Held { holder, is_new: false, own_ttl_ms }
    }
}
