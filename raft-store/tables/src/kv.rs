//! The tables of the state, and how they are read. [`crate::row_keys`] builds their keys. Most of their records are defined in
//! `holdfast-keys` and `holdfast-state`.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `meta` | the name of a single record, such as `cluster` | `ClusterRecord`, `ProgressRecord`, … |
//! | `keys` | `{namespace}\0{name}` | `KeyRecord` |
//! | `key_expiry` | `{expires_at_ms: u64 BE}{namespace}\0{name}` | token, u64 BE; one for each key that is in no page |
//! | `backends` | `{backend id}` | `BackendRecord` |
//! | `terminated` | `{terminated_at_ms: u64 BE}{backend id}` | empty |
//! | `supplied_ids` | `{backend id}` | empty; there while the id cannot be used again |
//! | | `{subdomain}.{host of the cluster}` | `SubdomainRecord` |
//! | `drones` | `{drone id: u32 BE}` | `DroneRecord` |
//! | `drone_names` | `{cluster}\0{name}` | drone id, u32 BE |
//! | `actions` | `{drone id: u32 BE}{log index: u64 BE}{sub: u32 BE}` | `ActionRecord` |
//! | `idempotency` | `{idempotency key}`, or `{namespace}\0{idempotency key}` | `IdempotencyRecord` |
//! | | `{namespace}\0{idempotency key}\0{issuer}` | `IdempotencyRecord` of an issuer's revocation |
//! | `idempotency_expiry` | `{expires_at_ms: u64 BE}{key in idempotency}` | empty |
//! | `backend_ends` | `{ends_at_ms: u64 BE}{backend id}` | empty; one for each backend that time alone will end |
//! | `drain_ends` | `{drain_deadline_ms: u64 BE}{drone id: u32 BE}` | the last backend that was asked to end, or empty |
//! | `drone_backends` | `{drone id: u32 BE}{backend id}` | token, u64 BE; one for each backend that has not terminated |
//! | `drones_heard` | `{heard_indexed_at_ms: u64 BE}{drone id: u32 BE}` | empty; one for each drone |
//! | `supplied_ends` | `{forget_at_ms: u64 BE}{key in supplied_ids}` | empty; one for each that is no longer in use |
//! | `proxies` | `{member id: u64 BE}` | `ProxiesRecord` |
//! | `certificates` | `{cluster}` | `CertificateRecord` |
//! | `lost_drones` | `{cluster}\0{name}` | `LostDroneRecord` |
//! | `access_tokens` | `{SHA-256 of the secret, hexadecimal}` | `AccessTokenRecord` |
//! | `access_token_ends` | `{expires_at_ms: u64 BE}{key in access_tokens}` | empty; one for each access token that expires |
//! | `failed_starts` | `{namespace}\0{name}` | id of a free key's last backend; below format level 3 only if it has failed to start |
//! | `key_events` | `{number modulo the number kept: u32 BE}` | `KeyEventRecord` |
//! | `lease_pages` | `{key in rounds}{hash of the backend id or lock name modulo the number of pages: u8}` | `LeasePage` |
//! | `page_expiry` | `{expires_at_ms: u64 BE}{key in lease_pages}` | empty; one for each page |
//! | `namespace_backends` | `{namespace}\0{backend id}` | empty; one for each row of `backends`, from format level 2 on |
//! | `templates` | `{name}` | `TemplateRecord` |
//! | `key_rules` | `{namespace}\0{name}` | `KeyRules`; one for each key that is kept or suspended |
//! | `due_starts` | `{template}\0{version: u64 BE}{at_ms: u64 BE}{namespace}\0{name}` | empty; see `Due` |
//! | `key_revocations` | `{namespace}\0{name}`, or `{namespace}\0{name}\0{user}` | `KeyRevocation` |
//! | | `{namespace}\0{name}\0\0{issuer}`, or `{namespace}\0{name}\0\0{issuer}\0{user}` | `KeyRevocation` |
//! | `key_revocation_ends` | `{forget_at_ms: u64 BE}{key in key_revocations}` | empty |
//! | `template_versions` | `{name}\0{version: u64 BE}` | `TemplateVersion` |
//! | `trials` | `{name of the template}` | `Trial` |
//! | `files` | `{namespace}\0{name}` | `FilesRecord` |
//! | `files_homes` | `{data id}\0{namespace}\0{name}` | empty; one for each record with a home that is open or damaged |
//! | `files_collections` | `{store}\0{at_ms: u64 BE}{namespace}\0{name}` | empty; one for each record with a `collection` |
//! | `files_stores` | `{store}` | `FilesStoreRecord` |
//! | `alarms` | `{namespace}\0{name}` | `AlarmRecord` |
//! | `alarm_times` | `{template}\0{template_id: u64 BE}{at_ms: u64 BE}{namespace}\0{name}` | empty; one for each alarm |
//! | `namespace_alarms` | `{namespace}\0` | the number of its alarms, u64 BE |
//! | `due_alarms` | as `due_starts` | empty; for keys that only their alarm keeps |
//! | `alarm_cursors` | `{template}\0{template_id: u64 BE}` | the key in `alarm_times` at which the next scan begins |
//! | `issuer_revocations` | `{issuer}` | the number of its rows in `key_revocations`, u64 BE |
//! | `join_tokens` | `{SHA-256 of the secret, hexadecimal}` | `JoinTokenRecord` |
//! | `machines` | `{SHA-256 of the machine's token, hexadecimal}` | `MachineRecord` |
//! | `rounds` | `{drone id: u32 BE}`, or `\xff{client id: u128 BE}{namespace}\0` | `Rounds` |
//! | `round_expiry` | `{expires_at_ms: u64 BE}{key in rounds}` | empty; one for each row of `rounds` |
//! | `access_token_names` | `{name}` | key in `access_tokens`; one for each, once `meta` has `access_token_count` |
//! | `unsaved_alarms` | `{namespace}\0{name}` | `UnsavedAlarm` |
//! | `undos` | `{namespace}\0{name}` | `Undo` |
//! | `required_saves` | `{namespace}\0{name}` | `RequiredSave`; one for each key that has had files in the built-in store |
//! | `required_save_log` | `{log index: u64 BE}{namespace}\0{name}` | empty; one for each row of `required_saves` |
//! | `key_settings` | `{namespace}\0{name}` | `KeySettings`; one for each key with variables or host names |
//! | `hosts` | `{host name}` | `HostRecord` |
//! | `settings_bytes` | `{namespace}\0`, or `all` | what its rows of `key_settings` count as, u64 BE |
//! | `retired_issuers` | `{SHA-256 of a removed machine's access token, hexadecimal}` | the name of that machine, in UTF-8 |
//! | `tls_names` | `{host name or wildcard}` | `TlsName` |
//! | `tls_pems` | `{revision: u64 BE}` | `TlsPems`; one for each name that has had a certificate |
//! | `tls_due` | `{indexed_at_ms: u64 BE}{key in tls_names}` | `TlsDue`; one for each name |
//! | `tls_orders` | `{end of an hour, in ms: u64 BE}{namespace}` | its orders in that hour, u64 BE |
//! | | `{end of a week, in ms: u64 BE}\0{namespace}` | its first certificates below the cluster's domain in that week, u64 BE |
//! | `code_backends` | `{template}\0{save id}` | the number of its backends that have not terminated, u64 BE |
//! | `key_versions` | `{namespace}\0{name}` | `KeyVersions` |
//! | `version_keys` | `{template}\0{has a setback: u8}{version: u64 BE}{namespace}\0{name}` | empty; one for each of those that has served |
//!
//! `meta` also has `format` (the format level, u32 BE, forever), and `applied` and `membership` of `raft-store` alone.
//! Names hold no control characters, so `\0` separates them and keeps the order of (namespace, name). Records are encoded by
//! [`crate::codec`].

use crate::codec::FORMAT_LEVEL_FIRST;
use crate::row_keys;
use crate::state_error::{StateError, damaged};
use std::collections::BTreeMap;

macro_rules! tables {
    ($($table:ident = $number:literal => $name:literal,)+) => {
        /// A table of the state, stored as a RocksDB column family.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Table {
            $($table = $number,)+
        }

        impl Table {
            pub const ALL: [Table; [$($name),+].len()] = [$(Table::$table),+];

            pub fn name(self) -> &'static str {
                match self {
                    $(Table::$table => $name,)+
                }
            }
        }
    };
}

tables! {
    Meta = 0 => "meta",
    Keys = 1 => "keys",
    KeyExpiry = 2 => "key_expiry",
    Backends = 3 => "backends",
    Terminated = 4 => "terminated",
    SuppliedIds = 5 => "supplied_ids",
    Drones = 6 => "drones",
    DroneNames = 7 => "drone_names",
    Actions = 8 => "actions",
    Idempotency = 9 => "idempotency",
    IdempotencyExpiry = 10 => "idempotency_expiry",
    BackendEnds = 11 => "backend_ends",
    DrainEnds = 12 => "drain_ends",
    DroneBackends = 13 => "drone_backends",
    DronesHeard = 14 => "drones_heard",
    SuppliedEnds = 15 => "supplied_ends",
    Proxies = 16 => "proxies",
    Certificates = 17 => "certificates",
    LostDrones = 18 => "lost_drones",
    AccessTokens = 19 => "access_tokens",
    AccessTokenEnds = 20 => "access_token_ends",
    FailedStarts = 21 => "failed_starts",
    KeyEvents = 22 => "key_events",
    LeasePages = 23 => "lease_pages",
    PageExpiry = 24 => "page_expiry",
    NamespaceBackends = 25 => "namespace_backends",
    Templates = 26 => "templates",
    KeyRules = 27 => "key_rules",
    DueStarts = 28 => "due_starts",
    KeyRevocations = 29 => "key_revocations",
    KeyRevocationEnds = 30 => "key_revocation_ends",
    TemplateVersions = 31 => "template_versions",
    Trials = 32 => "trials",
    Files = 33 => "files",
    FilesHomes = 34 => "files_homes",
    FilesCollections = 35 => "files_collections",
    FilesStores = 36 => "files_stores",
    Alarms = 37 => "alarms",
    AlarmTimes = 38 => "alarm_times",
    NamespaceAlarms = 39 => "namespace_alarms",
    DueAlarms = 40 => "due_alarms",
    AlarmCursors = 41 => "alarm_cursors",
    IssuerRevocations = 42 => "issuer_revocations",
    JoinTokens = 43 => "join_tokens",
    Machines = 44 => "machines",
    Rounds = 45 => "rounds",
    RoundExpiry = 46 => "round_expiry",
    AccessTokenNames = 47 => "access_token_names",
    UnsavedAlarms = 48 => "unsaved_alarms",
    Undos = 49 => "undos",
    RequiredSaves = 50 => "required_saves",
    RequiredSaveLog = 51 => "required_save_log",
    KeySettings = 52 => "key_settings",
    Hosts = 53 => "hosts",
    SettingsBytes = 54 => "settings_bytes",
    RetiredIssuers = 55 => "retired_issuers",
    TlsNames = 56 => "tls_names",
    TlsPems = 57 => "tls_pems",
    TlsDue = 58 => "tls_due",
    TlsOrders = 59 => "tls_orders",
    CodeBackends = 60 => "code_backends",
    KeyVersions = 61 => "key_versions",
    VersionKeys = 62 => "version_keys",
}

/// Decodes the format level from the row `meta/format`. Without that row it is the first level.
pub fn format_level(row: Option<&[u8]>) -> Result<u32, StateError> {
    let Some(row) = row else { return Ok(FORMAT_LEVEL_FIRST) };
    row.try_into().map(u32::from_be_bytes).map_err(|_| damaged("the format level is no number"))
}

pub type Row = (Vec<u8>, Vec<u8>);

/// Read access to a state to which entries may be applied between two reads.
///
/// Each `get` or `scan` is atomic, and a later read never sees an older version. Rows from different reads
/// can contradict each other, so a reader must tolerate that, use [`follow`], or require [`ConsistentState`].
pub trait ReadState {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError>;

    /// Returns up to `limit` rows with `start <= key < end`, in key order. An `end` of `None` is unbounded.
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError>;
}

impl<T: ReadState + ?Sized> ReadState for &T {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        (**self).get(table, key)
    }
    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        (**self).scan(table, start, end, limit)
    }
}

/// A state whose reads all see one version, so that rows which contradict each other mean corruption.
pub trait ConsistentState: ReadState {}

impl<T: ConsistentState + ?Sized> ConsistentState for &T {}

/// Reads a source row, and then the target row that it refers to, although the state may change in between.
///
/// A missing target may have been deleted with its source, so the source is read again. If the same source
/// misses its target twice, that is corruption, which `describe` puts into words.
pub fn follow<S: PartialEq, T, E: From<StateError>>(
    read_source: impl Fn() -> Result<Option<S>, E>,
    read_target: impl Fn(&S) -> Result<Option<T>, StateError>,
    describe: impl FnOnce(&S) -> String,
) -> Result<Option<(S, T)>, E> {
    let mut missed = None;
    while let Some(source) = read_source()? {
        match read_target(&source)? {
            Some(target) => return Ok(Some((source, target))),
            None if missed.as_ref() == Some(&source) => return Err(damaged(describe(&source)).into()),
            None => missed = Some(source),
        }
    }
    Ok(None)
}

/// The batch size of [`each_row`]. It is small because a row of `actions` can take a megabyte.
const ROWS_PER_READ: usize = 256;

/// Passes the rows in `start..end` to `look` in order, until it returns `false`. Each batch is one scan.
pub fn each_row(
    state: &impl ReadState,
    table: Table,
    mut start: Vec<u8>,
    end: Option<&[u8]>,
    mut look: impl FnMut(&[u8], &[u8]) -> Result<bool, StateError>,
) -> Result<(), StateError> {
    loop {
        let rows = state.scan(table, &start, end, ROWS_PER_READ)?;
        let is_last = rows.len() < ROWS_PER_READ;
        for (key, value) in rows {
            if !look(&key, &value)? {
                return Ok(());
            }
            start = key;
        }
        if is_last {
            return Ok(());
        }
        start = row_keys::after(start);
    }
}

/// Extracts the name from an entry `{time_ms}{name}` of a time index.
pub fn name_of(table: Table, entry: &[u8]) -> Result<String, StateError> {
    row_keys::split_timed(entry)
        .and_then(|(_, name)| std::str::from_utf8(name).ok())
        .map(str::to_owned)
        .ok_or_else(|| damaged(format!("an entry of {}", table.name())))
}

/// The writes of a transaction: a new value, or `None` for a deletion.
pub type Writes = BTreeMap<(Table, Vec<u8>), Option<Vec<u8>>>;

/// A state in memory, for tests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemState {
    rows: BTreeMap<(Table, Vec<u8>), Vec<u8>>,
}

impl MemState {
    pub fn commit(&mut self, writes: Writes) {
        for (key, value) in writes {
            match value {
                Some(value) => self.rows.insert(key, value),
                None => self.rows.remove(&key),
            };
        }
    }

    pub fn rows(&self) -> impl Iterator<Item = (&(Table, Vec<u8>), &Vec<u8>)> {
        self.rows.iter()
    }
}

impl ConsistentState for MemState {}

impl ReadState for MemState {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError> {
        Ok(self.rows.get(&(table, key.to_vec())).cloned())
    }

    fn scan(
        &self,
        table: Table,
        start: &[u8],
        end: Option<&[u8]>,
        limit: usize,
    ) -> Result<Vec<Row>, StateError> {
        if end.is_some_and(|end| end <= start) {
            return Ok(Vec::new());
        }
        Ok(self
            .rows
            .range((table, start.to_vec())..)
            .take_while(|((t, key), _)| *t == table && end.is_none_or(|end| key.as_slice() < end))
            .take(limit)
            .map(|((_, key), value)| (key.clone(), value.clone()))
            .collect())
    }
}
