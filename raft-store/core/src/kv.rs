//! The tables of the state, their keys, and how they are read.
//!
//! | table | key | value |
//! | --- | --- | --- |
//! | `meta` | the name of a single record, such as `cluster` | `ClusterRecord`, `ProgressRecord`, … ([`crate::records`]) |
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
//! | `drones_heard` | `{heard_filed_at_ms: u64 BE}{drone id: u32 BE}` | empty; one for each drone |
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
//! | `tls_due` | `{filed_at_ms: u64 BE}{key in tls_names}` | `TlsDue`; one for each name |
//! | `tls_orders` | `{end of an hour, in ms: u64 BE}{namespace}` | its orders in that hour, u64 BE |
//! | `code_backends` | `{template}\0{save id}` | the number of its backends that have not terminated, u64 BE |
//!
//! `meta` also has `format` (the format level, u32 BE, forever), and `applied` and `membership` of `raft-store` alone.
//! Names hold no control characters, so `\0` separates them and keeps the order of (namespace, name). Records are encoded by
//! [`crate::codec`].

use crate::codec::FORMAT_LEVEL_FIRST;
use std::collections::BTreeMap;

pub use crate::state_error::StateError;
pub(crate) use crate::state_error::damaged;

/// Defines [`Table`] from the variant, number and name of each table.
macro_rules! tables {
    ($($table:ident = $number:literal => $name:literal,)+) => {
        /// A column family.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[repr(u8)]
        pub enum Table {
            $($table = $number,)+
        }

        impl Table {
            /// All of them, in the order of their numbers.
            pub const ALL: [Table; [$($name),+].len()] = [$(Table::$table),+];

            /// Name of the column family.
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
}

/// The format level in force, by the row `meta/format`.
pub fn format_level(row: Option<&[u8]>) -> Result<u32, StateError> {
    let Some(row) = row else { return Ok(FORMAT_LEVEL_FIRST) };
    row.try_into().map(u32::from_be_bytes).map_err(|_| damaged("the format level is no number"))
}

/// Key and value.
pub type Row = (Vec<u8>, Vec<u8>);

/// Read access to one consistent version of the state.
pub trait ReadState {
    fn get(&self, table: Table, key: &[u8]) -> Result<Option<Vec<u8>>, StateError>;

    /// Up to `limit` rows with `start <= key`, and `key < end` if an end is given, in the order of keys.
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

/// How many rows [`each_row`] reads at a time. An action can take a megabyte.
const ROWS_PER_READ: usize = 256;

/// Passes the rows in `start..end` to `look` in order, until it returns `false`. Reads in bounded batches.
pub(crate) fn each_row(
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
        start = keys::after(start);
    }
}

/// The name in an entry `{time_ms}{name}` of a time index.
pub(crate) fn name_of(table: Table, entry: &[u8]) -> Result<String, StateError> {
    keys::split_timed(entry)
        .and_then(|(_, name)| std::str::from_utf8(name).ok())
        .map(str::to_owned)
        .ok_or_else(|| damaged(format!("an entry of {}", table.name())))
}

/// The drone in an entry `{time_ms}{drone id}` of a time index.
pub(crate) fn drone_of(table: Table, entry: &[u8]) -> Result<i32, StateError> {
    keys::split_timed(entry)
        .and_then(|(_, drone)| keys::split_drone(drone))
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

    /// All rows, in order.
    pub fn rows(&self) -> impl Iterator<Item = (&(Table, Vec<u8>), &Vec<u8>)> {
        self.rows.iter()
    }
}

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

/// Keys of the tables, made and taken apart.
pub mod keys {
    use crate::limits::PAGES_PER_DRONE;
    use xxhash_rust::xxh3::xxh3_64;

    pub const FORMAT: &[u8] = b"format";
    /// Index of the entry that raised the format level last, as a `u64`.
    pub const FORMAT_SINCE: &[u8] = b"format_since";
    pub const CLUSTER: &[u8] = b"cluster";
    pub const PROGRESS: &[u8] = b"progress";
    pub const RESTORED: &[u8] = b"restored";
    pub const MEMBER_IDS: &[u8] = b"member_ids";
    pub const COPIES: &[u8] = b"copies";
    pub const BACKUPS: &[u8] = b"backups";
    pub const ADDRESSES: &[u8] = b"addresses";
    pub const TLS: &[u8] = b"tls";
    pub const CHECKSUMS: &[u8] = b"checksums";
    pub const TEMPLATE_COUNTS: &[u8] = b"template_counts";
    pub const ALARM_COUNTS: &[u8] = b"alarm_counts";
    pub const WALL_CLOCK: &[u8] = b"wall_clock";
    pub const SUCCESSORS: &[u8] = b"successors";
    /// The number of access tokens, as a `u64`. Absent until `access_token_names` is filled.
    pub const ACCESS_TOKEN_COUNT: &[u8] = b"access_token_count";
    /// The id up to which `namespace_backends` has the backends of format level 1. Absent once it has all.
    pub const BACKFILL: &[u8] = b"backfill";

    /// A backend's host name as browsers compare it for cookies: in lower case and without a port. No backend id has a dot.
    pub fn host(subdomain: &str, cluster: &str) -> Vec<u8> {
        let with_port = cluster.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        let name = with_port.map_or(cluster, |(name, _)| name);
        format!("{subdomain}.{name}").to_ascii_lowercase().into_bytes()
    }

    /// `{a}\0{b}`, for `keys` (namespace, name), `drone_names` and `lost_drones` (cluster, name).
    pub fn pair(a: &str, b: &str) -> Vec<u8> {
        let mut key = Vec::with_capacity(a.len() + b.len() + 1);
        key.extend_from_slice(a.as_bytes());
        key.push(0);
        key.extend_from_slice(b.as_bytes());
        key
    }

    pub fn split_pair(key: &[u8]) -> Option<(&str, &str)> {
        let text = std::str::from_utf8(key).ok()?;
        text.split_once('\0')
    }

    /// A row of `template_versions` or `alarm_cursors`.
    pub fn template_version(template: &str, version: u64) -> Vec<u8> {
        [template.as_bytes(), &[0], &version.to_be_bytes()].concat()
    }

    /// An entry of `files_collections`. `key` is a [`pair`].
    pub fn collection(store: &str, at_ms: u64, key: &[u8]) -> Vec<u8> {
        [store.as_bytes(), &[0], &at_ms.to_be_bytes(), key].concat()
    }

    /// An entry of `due_starts`, `due_alarms` or `alarm_times`. `key` is a [`pair`].
    pub fn due_start(template: &str, version: u64, at_ms: u64, key: &[u8]) -> Vec<u8> {
        [template.as_bytes(), &[0], &version.to_be_bytes(), &at_ms.to_be_bytes(), key].concat()
    }

    /// The template, and the key's namespace and name.
    pub fn split_due_start(entry: &[u8]) -> Option<(&str, (&str, &str))> {
        let (template, rest) = entry.split_at(entry.iter().position(|byte| *byte == 0)?);
        Some((std::str::from_utf8(template).ok()?, split_pair(rest.get(17..)?)?))
    }

    /// The row of `key_revocations` for one user of a key or for all, and for one issuer or for all.
    pub fn key_revocation(namespace: &str, name: &str, user: Option<&str>, issuer: Option<&str>) -> Vec<u8> {
        let mut key = pair(namespace, name);
        if let Some(issuer) = issuer {
            key.extend_from_slice(&[0, 0]);
            key.extend_from_slice(issuer.as_bytes());
        }
        if let Some(user) = user {
            key.push(0);
            key.extend_from_slice(user.as_bytes());
        }
        key
    }

    /// `{time_ms}{rest}`: an entry of a time index.
    pub fn timed(time_ms: u64, rest: &[u8]) -> Vec<u8> {
        let mut key = Vec::with_capacity(8 + rest.len());
        key.extend_from_slice(&time_ms.to_be_bytes());
        key.extend_from_slice(rest);
        key
    }

    /// The first key of a time index after all entries of `time_ms`.
    pub fn after_time(time_ms: u64) -> Vec<u8> {
        timed(time_ms.saturating_add(1), &[])
    }

    /// The first key after `key`.
    pub fn after(mut key: Vec<u8>) -> Vec<u8> {
        key.push(0);
        key
    }

    /// The value of an index row that holds a fencing token.
    pub fn split_token(value: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(value.try_into().ok()?))
    }

    pub fn split_timed(key: &[u8]) -> Option<(u64, &[u8])> {
        let (time, rest) = key.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*time), rest))
    }

    /// Ids are positive, so the order is that of the numbers.
    pub fn drone(drone_id: i32) -> Vec<u8> {
        drone_id.cast_unsigned().to_be_bytes().to_vec()
    }

    pub fn split_drone(key: &[u8]) -> Option<i32> {
        Some(u32::from_be_bytes(key.try_into().ok()?).cast_signed())
    }

    /// The row of an event, if `kept` of them are kept.
    pub fn key_event(number: u64, kept: u32) -> Vec<u8> {
        // The remainder is below a `u32`.
        u32::try_from(number % u64::from(kept.max(1))).unwrap_or(0).to_be_bytes().to_vec()
    }

    pub fn member(id: u64) -> Vec<u8> {
        id.to_be_bytes().to_vec()
    }

    pub fn split_member(key: &[u8]) -> Option<u64> {
        Some(u64::from_be_bytes(key.try_into().ok()?))
    }

    pub fn drone_backend(drone_id: i32, backend_id: &str) -> Vec<u8> {
        [&drone_id.to_be_bytes(), backend_id.as_bytes()].concat()
    }

    /// The backend's id.
    pub fn split_drone_backend(key: &[u8]) -> Option<&str> {
        let (_, id) = key.split_first_chunk::<4>()?;
        std::str::from_utf8(id).ok()
    }

    /// Which of its renewer's pages a lease belongs to.
    pub fn page_number(id: &str) -> u8 {
        xxh3_64(id.as_bytes()).to_le_bytes()[0] % PAGES_PER_DRONE
    }

    /// The first key after all that begin with a drone's id.
    pub fn after_drone(drone_id: i32) -> Vec<u8> {
        drone_id.cast_unsigned().saturating_add(1).to_be_bytes().to_vec()
    }

    /// Length of a key of `actions`.
    pub const ACTION_BYTES: usize = 16;

    pub fn action(drone_id: i32, index: u64, sub: u32) -> Vec<u8> {
        [&drone_id.to_be_bytes()[..], &index.to_be_bytes(), &sub.to_be_bytes()].concat()
    }

    /// The id of an action on the wire.
    pub fn action_id(index: u64, sub: u32) -> String {
        format!("ak-{index}-{sub}")
    }

    pub fn split_action_id(id: &str) -> Option<(u64, u32)> {
        let (index, sub) = id.strip_prefix("ak-")?.split_once('-')?;
        Some((index.parse().ok()?, sub.parse().ok()?))
    }

    /// Log index and sub-number. No entry before that index writes the row.
    pub fn split_action(key: &[u8]) -> Option<(u64, u32)> {
        let (_, rest) = key.split_first_chunk::<4>()?;
        let (index, sub) = rest.split_first_chunk::<8>()?;
        Some((u64::from_be_bytes(*index), u32::from_be_bytes(sub.try_into().ok()?)))
    }
}
