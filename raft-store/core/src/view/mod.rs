//! Typed reads of the state, for the HTTP API, the scheduler and the drone sessions.

mod alarms;
mod code;
mod copies;
mod due_actions;
mod eligible;
mod expiry;
mod files;
mod key_events;
mod key_settings;
mod machines;
mod namespaces;
mod placement;
mod revocations;
mod templates;
mod tls;
mod undo;
mod versions;

pub use alarms::AlarmResults;
pub use due_actions::DueAction;
pub use eligible::{Demand, is_eligible};
pub use files::Wanted;
pub use machines::Admission;
pub use namespaces::BackendRows;
pub(crate) use namespaces::record_name;
pub(crate) use placement::was_failing;
pub use placement::{FilesNeed, Need, Rank};
pub use templates::Prospect;
pub use undo::DueUndo;

use crate::codec::{Format, decode};
use crate::kv::{ReadState, StateError, Table, damaged, drone_of, each_row, format_level, keys, name_of};
use crate::limits::{ACCESS_TOKENS_MAX, HEARD_REFILE_MS};
use crate::outcome::{Holder, Outcome, Refusal};
use crate::records::{
    AccessTokenRecord, BackendRecord, CertificateRecord, ChecksumsRecord, ClusterRecord, DroneRecord,
    IdempotencyRecord, KeyHolder, KeyRecord, LostDroneRecord, MemberIdsRecord, ProgressRecord, ProxiesRecord,
    RestoredRecord, SuccessorsRecord,
};
use holdfast_types::{BackendStatus, KeyConfig};

/// Backends of a drone that one scan reads. Most callers stop at the first.
const DRONE_BACKENDS_PER_SCAN: usize = 8;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamedKey {
    pub namespace: String,
    pub name: String,
    pub record: KeyRecord,
}

/// Typed reads of a state.
pub struct View<R: ReadState>(pub R);

fn read<T: Format>(state: &impl ReadState, table: Table, key: &[u8]) -> Result<Option<T>, StateError> {
    state.get(table, key)?.map(|bytes| decode(&bytes)).transpose()
}

impl<R: ReadState> View<R> {
    /// The first rows of a table whose keys are text.
    fn named_rows<T: Format>(&self, table: Table, limit: usize) -> Result<Vec<(String, T)>, StateError> {
        let rows = self.0.scan(table, &[], None, limit)?;
        rows.into_iter().map(|(name, record)| Ok((text(name)?, decode(&record)?))).collect()
    }

    /// A row that holds one number. `what` names it if it is damaged.
    fn number(&self, table: Table, key: &[u8], what: &str) -> Result<Option<u64>, StateError> {
        let Some(row) = self.0.get(table, key)? else { return Ok(None) };
        row.try_into().map(u64::from_be_bytes).map(Some).map_err(|_| damaged(what))
    }

    /// The format level in force ([`crate::codec`]).
    pub fn format_level(&self) -> Result<u32, StateError> {
        format_level(self.0.get(Table::Meta, keys::FORMAT)?.as_deref())
    }

    /// Index of the entry that raised the format level last; 0 if it was never raised.
    pub fn format_since(&self) -> Result<u64, StateError> {
        let index =
            self.number(Table::Meta, keys::FORMAT_SINCE, "the index of a format level is no number")?;
        Ok(index.unwrap_or(0))
    }

    /// `None` until the cluster is formed.
    pub fn cluster(&self) -> Result<Option<ClusterRecord>, StateError> {
        read(&self.0, Table::Meta, keys::CLUSTER)
    }

    pub fn progress(&self) -> Result<ProgressRecord, StateError> {
        Ok(read(&self.0, Table::Meta, keys::PROGRESS)?.unwrap_or_default())
    }

    /// `None` unless the cluster was made from a backup.
    pub fn restored(&self) -> Result<Option<RestoredRecord>, StateError> {
        read(&self.0, Table::Meta, keys::RESTORED)
    }

    /// How much longer a restored cluster refuses to grant keys; `None` if keys can be acquired.
    pub fn quarantine_left_ms(&self, now_ms: u64) -> Result<Option<u64>, StateError> {
        let from_ms = self.restored()?.and_then(|restored| restored.acquisitions_from_ms).unwrap_or(0);
        Ok(from_ms.checked_sub(now_ms).filter(|left_ms| *left_ms > 0))
    }

    pub fn checksums(&self) -> Result<ChecksumsRecord, StateError> {
        Ok(read(&self.0, Table::Meta, keys::CHECKSUMS)?.unwrap_or_default())
    }

    pub fn successors(&self) -> Result<SuccessorsRecord, StateError> {
        Ok(read(&self.0, Table::Meta, keys::SUCCESSORS)?.unwrap_or_default())
    }

    pub fn member_ids(&self) -> Result<MemberIdsRecord, StateError> {
        Ok(read(&self.0, Table::Meta, keys::MEMBER_IDS)?.unwrap_or_default())
    }

    pub fn backend(&self, id: &str) -> Result<Option<BackendRecord>, StateError> {
        read(&self.0, Table::Backends, id.as_bytes())
    }

    /// A backend that another record leads to.
    pub(crate) fn known_backend(&self, id: &str) -> Result<BackendRecord, StateError> {
        self.backend(id)?.ok_or_else(|| damaged(format!("a record leads to the unknown backend {id}")))
    }

    /// The last backend of a free key, if it has failed to start.
    pub(crate) fn failed_start(&self, key: &KeyConfig) -> Result<Option<BackendRecord>, StateError> {
        let id = self.0.get(Table::FailedStarts, &keys::pair(&key.namespace, &key.name))?;
        let last = id.map_or(Ok(None), |id| self.backend(&text(id)?))?;
        // From format level 3 on the table has the last backend of every free key.
        Ok(last.filter(BackendRecord::failed_to_start))
    }

    /// Why no backend of a free key can be started at `now_ms`, if the last ones have failed to start.
    pub fn backs_off(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<Refusal>, StateError> {
        let Some(failed) = self.failed_start(key)? else { return Ok(None) };
        let id = self.0.get(Table::FailedStarts, &keys::pair(&key.namespace, &key.name))?;
        Ok(failed.backs_off(&text(id.unwrap_or_default())?, now_ms))
    }

    /// Whether a backend holds its key and was not started yet.
    pub(crate) fn is_to_start(&self, id: &str, backend: &BackendRecord) -> Result<bool, StateError> {
        let key = self.key(&backend.key.namespace, &backend.key.name)?;
        let holds_key = key.is_some_and(|key| key.backend_id() == Some(id) && key.token == backend.token);
        Ok(holds_key && backend.state().status() == BackendStatus::Scheduled)
    }

    pub fn drone(&self, id: i32) -> Result<Option<DroneRecord>, StateError> {
        read(&self.0, Table::Drones, &keys::drone(id))
    }

    /// A drone that another record leads to.
    pub(crate) fn known_drone(&self, id: i32) -> Result<DroneRecord, StateError> {
        self.drone(id)?.ok_or_else(|| damaged(format!("a record leads to the unknown drone {id}")))
    }

    pub fn drone_by_name(&self, cluster: &str, name: &str) -> Result<Option<(i32, DroneRecord)>, StateError> {
        let Some(id) = self.0.get(Table::DroneNames, &keys::pair(cluster, name))? else {
            return Ok(None);
        };
        let id = keys::split_drone(&id).ok_or_else(|| damaged("a drone name leads to no id"))?;
        Ok(Some((id, self.known_drone(id)?)))
    }

    /// `None` unless a drone of that name was ever declared lost.
    pub fn lost_drone(&self, cluster: &str, name: &str) -> Result<Option<LostDroneRecord>, StateError> {
        read(&self.0, Table::LostDrones, &keys::pair(cluster, name))
    }

    /// Up to `limit` records of lost drones, with their keys in the table.
    pub(crate) fn lost_drones(&self, limit: usize) -> Result<Vec<(Vec<u8>, LostDroneRecord)>, StateError> {
        let rows = self.0.scan(Table::LostDrones, &[], None, limit)?;
        rows.into_iter().map(|(key, record)| Ok((key, decode(&record)?))).collect()
    }

    pub fn certificate(&self, cluster: &str) -> Result<Option<CertificateRecord>, StateError> {
        read(&self.0, Table::Certificates, cluster.as_bytes())
    }

    /// Up to `limit` records of certificates, with their clusters.
    pub fn certificates(&self, limit: usize) -> Result<Vec<(String, CertificateRecord)>, StateError> {
        self.named_rows(Table::Certificates, limit)
    }

    /// The access token whose secret has this hash. The caller must check `expires_at_ms` by cluster time.
    pub fn access_token(&self, digest: &str) -> Result<Option<AccessTokenRecord>, StateError> {
        read(&self.0, Table::AccessTokens, digest.as_bytes())
    }

    /// All access tokens, with the hashes of their secrets.
    pub fn access_tokens(&self) -> Result<Vec<(String, AccessTokenRecord)>, StateError> {
        self.named_rows(Table::AccessTokens, ACCESS_TOKENS_MAX)
    }

    /// The number of access tokens, once they are indexed by name.
    pub(crate) fn indexed_access_tokens(&self) -> Result<Option<u64>, StateError> {
        self.number(Table::Meta, keys::ACCESS_TOKEN_COUNT, "the number of access tokens")
    }

    /// The access token of that name, with the hash of its secret.
    pub(crate) fn access_token_named(
        &self,
        name: &str,
    ) -> Result<Option<(String, AccessTokenRecord)>, StateError> {
        if self.indexed_access_tokens()?.is_none() {
            return Ok(self.access_tokens()?.into_iter().find(|(_, token)| token.name == name));
        }
        let Some(digest) = self.0.get(Table::AccessTokenNames, name.as_bytes())? else { return Ok(None) };
        let digest = text(digest)?;
        Ok(self.access_token(&digest)?.map(|token| (digest, token)))
    }

    /// The proxies of each controller, with its member id.
    pub fn proxies(&self) -> Result<Vec<(u64, ProxiesRecord)>, StateError> {
        let mut found = Vec::new();
        each_row(&self.0, Table::Proxies, Vec::new(), None, |key, value| {
            let id = keys::split_member(key).ok_or_else(|| damaged("a key of proxies"))?;
            found.push((id, decode(value)?));
            Ok(true)
        })?;
        Ok(found)
    }

    /// Up to `limit` backends that have terminated at or after `since_ms`, with that time, in its order. One whose key is
    /// still held because it may run after all is left out.
    pub fn terminated(&self, since_ms: u64, limit: usize) -> Result<Vec<(u64, String)>, StateError> {
        let rows = self.0.scan(Table::Terminated, &keys::timed(since_ms, &[]), None, limit)?;
        rows.into_iter()
            .map(|(entry, _)| {
                let (at_ms, _) =
                    keys::split_timed(&entry).ok_or_else(|| damaged("an entry of terminated"))?;
                Ok((at_ms, name_of(Table::Terminated, &entry)?))
            })
            .collect()
    }

    pub fn idempotency(&self, key: &str) -> Result<Option<IdempotencyRecord>, StateError> {
        read(&self.0, Table::Idempotency, key.as_bytes())
    }

    /// What a connect gets if the key is held: its backend, if there is one and the tag is the same. `None` if the key is free
    /// or has expired at `now_ms`.
    pub fn find_backend(&self, key: &KeyConfig, now_ms: u64) -> Result<Option<Outcome>, StateError> {
        let held = self.key(&key.namespace, &key.name)?.filter(|record| record.expires_at_ms > now_ms);
        held.map(|record| self.held_by(key, record)).transpose()
    }

    /// What a connect gets of a key with this record, which has not expired.
    pub(crate) fn held_by(&self, key: &KeyConfig, record: KeyRecord) -> Result<Outcome, StateError> {
        let id = match record.holder {
            // Before the end of the backend: waiting would not help.
            _ if record.tag != key.tag => {
                return Ok(Outcome::Refused(Refusal::TagMismatch { held: record.tag }));
            }
            KeyHolder::Program { name, .. } => return Ok(Outcome::Refused(Refusal::Held { holder: name })),
            KeyHolder::Backend { id, .. } => id,
        };
        let backend = self.known_backend(&id)?;
        let own_ttl_ms = backend.ttl_ms;
        let holder = holder_of(&id, backend);
        Ok(if holder.is_waited_for {
            Outcome::Leaving(holder)
        } else {
            Outcome::held(holder, false, own_ttl_ms)
        })
    }

    /// Up to `limit` keys whose names begin with `prefix`, of one namespace or of all, after `cursor` (namespace, name).
    /// Returns them with the cursor for the next page, if there is one. It looks at no more than ten times `limit` rows, so a
    /// page can hold few keys or none although others follow.
    #[allow(clippy::type_complexity)]
    pub fn keys(
        &self,
        namespace: Option<&str>,
        prefix: &str,
        cursor: Option<(&str, &str)>,
        limit: usize,
    ) -> Result<(Vec<NamedKey>, Option<(String, String)>), StateError> {
        let mut start = match namespace {
            Some(ns) => keys::pair(ns, prefix),
            None => Vec::new(),
        };
        if let Some((ns, name)) = cursor {
            start = start.max(keys::after(keys::pair(ns, name)));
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
            let (ns, name) = keys::split_pair(&key).ok_or_else(|| damaged("a key's name is not UTF-8"))?;
            if name.starts_with(prefix) {
                if found.len() == limit {
                    return Ok((found, last_seen));
                }
                // A key that was freed since the scan has no expiry to show.
                let mut record = decode(&value)?;
                if self.update_expiry(ns, name, &mut record)? {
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

    /// Up to `limit` backends whose ids begin with `prefix`, after the id `cursor`. Returns them with the cursor for the next
    /// page, if there is one.
    pub fn backends(
        &self,
        prefix: &str,
        cursor: Option<&str>,
        limit: usize,
    ) -> Result<BackendRows, StateError> {
        let mut start = prefix.as_bytes().to_vec();
        if let Some(cursor) = cursor {
            start = start.max(keys::after(cursor.as_bytes().to_vec()));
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

    /// Drones with ids above `after`.
    pub fn drones(&self, after: i32, limit: usize) -> Result<Vec<(i32, DroneRecord)>, StateError> {
        let rows = self.0.scan(Table::Drones, &keys::drone(after.saturating_add(1)), None, limit)?;
        rows.into_iter()
            .map(|(key, value)| {
                let id = keys::split_drone(&key).ok_or_else(|| damaged("a drone's key"))?;
                Ok((id, decode(&value)?))
            })
            .collect()
    }

    /// Calls `look` for every drone that was heard of since `since_ms`, and for some that were not. A drone that sends a
    /// heartbeat meanwhile may come twice.
    pub fn each_drone_heard(
        &self,
        since_ms: u64,
        mut look: impl FnMut(i32, DroneRecord),
    ) -> Result<(), StateError> {
        let start = keys::timed(since_ms.saturating_sub(HEARD_REFILE_MS), &[]);
        each_row(&self.0, Table::DronesHeard, start, None, |entry, _| {
            let id = drone_of(Table::DronesHeard, entry)?;
            // It may have been swept since the row was read.
            if let Some(drone) = self.drone(id)? {
                look(id, drone);
            }
            Ok(true)
        })
    }

    /// Up to `limit` backends of a drone that have not terminated, with their tokens, after the id `after`.
    pub fn drone_backends(
        &self,
        drone_id: i32,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, u64)>, StateError> {
        let start = match after {
            Some(id) => keys::after(keys::drone_backend(drone_id, id)),
            None => keys::drone(drone_id),
        };
        let rows = self.0.scan(Table::DroneBackends, &start, Some(&keys::after_drone(drone_id)), limit)?;
        rows.into_iter()
            .map(|(key, token)| {
                let id = keys::split_drone_backend(&key).map(str::to_owned);
                id.zip(keys::split_token(&token)).ok_or_else(|| damaged("an entry of drone_backends"))
            })
            .collect()
    }

    /// Calls `visit` for the backends of a drone that have not terminated, until it returns `false`.
    pub fn each_drone_backend(
        &self,
        drone_id: i32,
        mut visit: impl FnMut(BackendRecord) -> bool,
    ) -> Result<(), StateError> {
        let mut after: Option<String> = None;
        loop {
            let mut rows = self.drone_backends(drone_id, after.as_deref(), DRONE_BACKENDS_PER_SCAN)?;
            for (id, _) in &rows {
                if self.backend(id)?.is_some_and(|backend| !visit(backend)) {
                    return Ok(());
                }
            }
            let Some((last, _)) = rows.pop() else { return Ok(()) };
            after = Some(last);
        }
    }

    /// Whether a time index has an entry at or before `until_ms`.
    fn is_due(&self, table: Table, until_ms: u64) -> Result<bool, StateError> {
        Ok(!self.0.scan(table, &[], Some(&keys::after_time(until_ms)), 1)?.is_empty())
    }

    /// Whether [`crate::command::Command::EnforceTimeLimits`] would find something at `now_ms`.
    pub fn has_time_limits_due(&self, now_ms: u64) -> Result<bool, StateError> {
        Ok(self.is_due(Table::BackendEnds, now_ms)? || self.is_due(Table::DrainEnds, now_ms)?)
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

fn text(bytes: Vec<u8>) -> Result<String, StateError> {
    String::from_utf8(bytes).map_err(|_| damaged("a name is not UTF-8"))
}
