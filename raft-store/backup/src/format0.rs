//! The layouts of format 0, which commit 8c4fa31 wrote. No other module knows them, because a
//! [`crate::Reader`] converts the rows of such a backup to format level 1.
//!
//! Converts only the rows that a summary counts or a restore keeps. Fields beginning with `_` are dropped.

use crate::{Header, Row};
use bincode::Decode;
use holdfast_keys::{KEY_EVENTS_KEPT_DEFAULT, KeyHolder, KeyRecord};
use holdfast_state::backends::{
    BackendAccess, BackendDrone, BackendLimits, BackendRecord, DroneRecord, DroneSession, SUPPLIED_ID_KEEP_MS,
};
use holdfast_tables::codec::{encode, newer, read_body};
use holdfast_tables::{ClusterRecord, ProgressRecord, StateError, Table, row_keys};
use holdfast_types::{
    BackendState, BackendStatus, DroneId, FencingToken, KeyConfig, LeaseConfig, TerminationKind,
    TerminationReason,
};
use std::collections::BTreeMap;
use std::net::SocketAddr;

pub const LEVEL: u32 = 0;
/// The key of the row that stores the member's id, in the Raft log's meta table. Only format 0 has it.
pub const MEMBER: &[u8] = b"member";
/// The tables of format 0, which have the same numbers and names as the first 13 current ones.
pub const TABLES: &[Table] = Table::ALL.split_at(13).0;

/// Decodes `bytes` as a backup header of format 0, if they are one.
pub(crate) fn header(bytes: &[u8]) -> Option<Header> {
    decode::<OldHeader>(bytes).ok().map(Into::into)
}

/// Builds the backup header for a data directory of format 0. `member` is the value of the row [`MEMBER`],
/// and `meta` returns the value of a key in the state's meta table.
pub fn header_of_state(
    member: &[u8],
    meta: impl Fn(&[u8]) -> Result<Vec<u8>, StateError>,
    made_at_ms: u64,
) -> Result<Header, StateError> {
    type Membership = (Option<(u64, u64)>, Vec<Vec<u64>>, BTreeMap<u64, String>);
    let (cluster, progress) =
        (decode::<Cluster>(&meta(row_keys::CLUSTER)?)?, decode::<Progress>(&meta(row_keys::PROGRESS)?)?);
    let (term, index) = decode(&meta(b"applied")?)?;
    let (_, mut voters, members) = decode::<Membership>(&meta(b"membership")?)?;
    Ok(Header::from(OldHeader {
        cluster_id: cluster.id,
        member: decode(member)?,
        index,
        term,
        cluster_time_ms: progress.cluster_time_ms,
        made_at_ms,
        members,
        voters: voters.pop().unwrap_or_default(),
        lease: cluster.lease,
        keys_held: progress.keys_held,
        state_checksum: progress.checksum,
        program: "0.1.0".to_owned(),
    }))
}

/// Returns whether a restore may skip this log entry. When a cluster is shut down, its last leader appends a
/// few routine entries that it cannot commit, such as heartbeats.
pub fn is_dispensable(entry: &[u8]) -> bool {
    const COMMAND_AT: usize = 20;
    // The tags of the commands that may be skipped: registrations, heartbeats, sweeps, ticks, drones'
    // batches, and time limits. A backend whose last report is skipped counts as lost.
    const COMMANDS: [u8; 6] = [6, 7, 13, 14, 15, 16];
    match entry {
        [1, 1, ..] => entry.get(COMMAND_AT).is_some_and(|it| COMMANDS.contains(it)),
        // Match the blank entry that a new leader appends.
        _ => entry.starts_with(&[1, 0]),
    }
}

/// Converts a row to format level 1, and appends the result to `rows`. `now_ms` is the backup's time.
pub(crate) fn convert(row: Row, now_ms: u64, rows: &mut Vec<Row>) -> Result<(), StateError> {
    let Row { table, key, value } = row;
    let value = match table {
        Table::Meta if key == row_keys::CLUSTER => encode(&ClusterRecord::from(decode::<Cluster>(&value)?)),
        Table::Meta if key == row_keys::PROGRESS => {
            encode(&ProgressRecord::from(decode::<Progress>(&value)?))
        }
        Table::Keys => encode(&KeyRecord::from(decode::<Key>(&value)?)),
        Table::Backends => encode(&BackendRecord::from(decode::<Backend>(&value)?)),
        Table::Drones => encode(&DroneRecord::from(decode::<Drone>(&value)?)),
        Table::Terminated | Table::DroneNames => value,
        Table::SuppliedIds => {
            // Block reuse of this backend id for the whole retention period: format 0 stored no expiry.
            let key = row_keys::timed(now_ms.saturating_add(SUPPLIED_ID_KEEP_MS), &key);
            rows.push(Row { table: Table::SuppliedEnds, key, value: Vec::new() });
            value
        }
        _ => return Ok(()),
    };
    rows.push(Row { table, key, value });
    Ok(())
}

fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, StateError> {
    let Some((1, body)) = bytes.split_first() else { return Err(newer(bytes.first().copied().unwrap_or(0))) };
    match read_body(body)? {
        (record, 0) => Ok(record),
        (_, left) => Err(StateError::Damaged(format!("{left} bytes too many in a record"))),
    }
}

#[derive(Decode)]
struct OldHeader {
    cluster_id: String,
    member: u64,
    index: u64,
    term: u64,
    cluster_time_ms: u64,
    made_at_ms: u64,
    members: BTreeMap<u64, String>,
    voters: Vec<u64>,
    lease: LeaseConfig,
    keys_held: u64,
    state_checksum: u64,
    program: String,
}

impl From<OldHeader> for Header {
    fn from(old: OldHeader) -> Self {
        Self {
            cluster_id: old.cluster_id,
            member: old.member,
            index: old.index,
            term: old.term,
            cluster_time_ms: old.cluster_time_ms,
            made_at_ms: old.made_at_ms,
            members: old.members,
            voters: old.voters,
            lease: old.lease,
            keys_held: old.keys_held,
            state_checksum: old.state_checksum,
            program: old.program,
            format_level: LEVEL,
            tables: BTreeMap::new(),
        }
    }
}

#[derive(Decode)]
struct Cluster {
    id: String,
    token_secret: [u8; 32],
    lease: LeaseConfig,
    terminated_keep_ms: u64,
}

impl From<Cluster> for ClusterRecord {
    fn from(Cluster { id, token_secret, lease, terminated_keep_ms }: Cluster) -> Self {
        Self {
            cluster_id: id,
            token_secret,
            lease,
            terminated_keep_ms,
            key_events_kept: KEY_EVENTS_KEPT_DEFAULT,
            max_ttl_ms: None,
        }
    }
}

#[derive(Decode)]
struct Progress {
    cluster_time_ms: u64,
    checksum: u64,
    _published: Vec<(u64, u64)>,
    keys_held: u64,
    _idempotency_records: u64,
    supplied_ids: u64,
    last_drone_id: i32,
}

impl From<Progress> for ProgressRecord {
    fn from(
        Progress { cluster_time_ms, checksum, keys_held, supplied_ids, last_drone_id, .. }: Progress,
    ) -> Self {
        Self { cluster_time_ms, checksum, keys_held, supplied_ids, last_drone_id, ..Self::default() }
    }
}

#[derive(Decode)]
struct Key {
    tag: String,
    backend_id: String,
    drone_id: i32,
    token: u64,
    allow_renew: bool,
    acquired_at_ms: u64,
    expires_at_ms: u64,
    indexed_at_ms: u64,
}

impl From<Key> for KeyRecord {
    fn from(old: Key) -> Self {
        Self {
            tag: old.tag,
            holder: KeyHolder::Backend { id: old.backend_id, drone_id: DroneId(old.drone_id) },
            token: FencingToken(old.token),
            allow_renew: old.allow_renew,
            acquired_at_ms: old.acquired_at_ms,
            expires_at_ms: old.expires_at_ms,
            indexed_at_ms: old.indexed_at_ms,
            claim: None,
            client: None,
            is_managed: false,
            is_stopped: false,
        }
    }
}

#[derive(Decode)]
struct Backend {
    key: KeyConfig,
    cluster: String,
    drone_id: i32,
    drone: String,
    _incarnation: String,
    token: u64,
    history: Vec<(u64, State)>,
    termination_asked: Option<(TerminationKind, TerminationReason)>,
    lifetime_ends_at_ms: Option<u64>,
    max_idle_seconds: Option<u32>,
    static_token: Option<String>,
    secret_token: String,
    subdomain: Option<String>,
    _revoked_users: Vec<String>,
    _terminate_action: Option<(u64, u32)>,
    _activity: Option<(String, String, u64, Option<u64>)>,
    _end_filed_at_ms: Option<u64>,
}

impl From<Backend> for BackendRecord {
    fn from(old: Backend) -> Self {
        let Backend { lifetime_ends_at_ms, max_idle_seconds, static_token, secret_token, subdomain, .. } =
            old;
        Self {
            key: old.key,
            cluster: old.cluster,
            drone: BackendDrone { id: DroneId(old.drone_id), name: old.drone, ..BackendDrone::default() },
            token: FencingToken(old.token),
            history: old.history.into_iter().map(|(at_ms, state)| (at_ms, state.into())).collect(),
            termination_asked: old.termination_asked,
            limits: BackendLimits { lifetime_ends_at_ms, max_idle_seconds },
            access: BackendAccess { static_token, secret_token, subdomain, revocations: Vec::new() },
            ..Self::default()
        }
    }
}

#[derive(Decode)]
enum State {
    Scheduled,
    Loading,
    Starting,
    Waiting(SocketAddr),
    Ready(SocketAddr),
    Terminating(BackendStatus, TerminationKind, TerminationReason),
    HardTerminating(BackendStatus, TerminationReason),
    Terminated(BackendStatus, Option<TerminationKind>, Option<TerminationReason>, Option<i32>),
}

impl From<State> for BackendState {
    fn from(old: State) -> Self {
        match old {
            State::Scheduled => Self::Scheduled,
            State::Loading => Self::Loading,
            State::Starting => Self::Starting,
            State::Waiting(address) => Self::Waiting { address },
            State::Ready(address) => Self::Ready { address },
            State::Terminating(last_status, termination, reason) => {
                Self::Terminating { last_status, termination, reason }
            }
            State::HardTerminating(last_status, reason) => Self::HardTerminating { last_status, reason },
            State::Terminated(last_status, termination, reason, exit_code) => {
                Self::Terminated { last_status, termination, reason, exit_code, signal: None, message: None }
            }
        }
    }
}

#[derive(Decode)]
struct Drone {
    cluster: String,
    name: String,
    pool: String,
    incarnation: String,
    _session: String,
    controller: u64,
    version: String,
    git_hash: String,
    draining: bool,
    backend_count: u64,
    registered_at_ms: u64,
    _heartbeat: Option<(u64, u64, i64)>,
    _drain_deadline_ms: Option<u64>,
    _leaving: bool,
}

impl From<Drone> for DroneRecord {
    fn from(old: Drone) -> Self {
        let Drone { cluster, name, pool, incarnation, draining, backend_count, registered_at_ms, .. } = old;
        let Drone { controller, version, git_hash, .. } = old;
        let session = DroneSession { controller, version, git_hash, ..DroneSession::default() };
        Self {
            cluster,
            name,
            pool,
            incarnation,
            session,
            draining,
            backend_count,
            registered_at_ms,
            ..Self::default()
        }
    }
}
