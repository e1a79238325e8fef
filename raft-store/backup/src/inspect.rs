//! Checks a backup from end to end and summarises it.

use crate::{BackupError, Reader, Row};
use holdfast_keys::KeyRecord;
use holdfast_state::access::AccessTokenRecord;
use holdfast_state::backends::{BackendRecord, DroneRecord};
use holdfast_tables::codec::decode;
use holdfast_tables::{
    ClusterRecord, ProgressRecord, RestoredRecord, StateError, Table, WallClockRecord, row_keys,
};
use holdfast_types::lineage::{KnownState, StatePosition};
use holdfast_types::time::ClusterTime;
use holdfast_types::{AccessRole, BackendStatus, LeaseConfig};
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::io::Read;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Summary {
    pub cluster_id: String,
    /// Id of the member that made the backup.
    pub member: u64,
    /// Log index of the backed-up state. No fencing token in that state is larger.
    pub index: u64,
    pub term: u64,
    /// The cluster time of the state, in milliseconds.
    pub cluster_time: u64,
    /// When the backup was made, by its maker's wall clock, in milliseconds since the epoch.
    pub made_at: u64,
    /// The time of the state, by the leader's wall clock. It can be long before an offline export was made.
    pub as_of: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<StatePosition>,
    /// If the cluster was restored from a backup: the cluster time at which it resumed from that backup.
    #[serde(skip)]
    pub formed_at_ms: Option<u64>,
    /// Peer addresses by member id.
    pub members: BTreeMap<u64, String>,
    pub voters: Vec<u64>,
    pub lease: LeaseConfig,
    pub max_ttl_ms: u64,
    /// If the backed-up cluster had itself just been restored: how much longer it would refuse to grant keys.
    pub quarantine_left_ms: u64,
    /// The running checksum at `index`. In JSON it is hexadecimal text, since a number would lose precision.
    #[serde(serialize_with = "hexadecimal")]
    pub state_checksum: u64,
    pub program: String,
    /// The cluster's format level. A restored cluster begins at this level, or at 1 if it is 0.
    pub format_level: u32,
    pub keys_held: u64,
    pub backends_live: u64,
    /// The number of backends, including recently terminated ones.
    pub backends: u64,
    pub drones: u64,
    /// The role of each access token, by name.
    #[serde(skip)]
    pub access_tokens: BTreeMap<String, AccessRole>,
    pub rows: u64,
    pub bytes: u64,
    /// The SHA-256 of the backup's content, in hexadecimal.
    pub sha256: String,
}

impl Summary {
    pub fn known_state(&self) -> KnownState {
        let at = StatePosition { cluster_id: self.cluster_id.clone(), index: self.index };
        KnownState { at, restored_from: self.restored_from.clone() }
    }
}

fn hexadecimal<S: Serializer>(checksum: &u64, to: S) -> Result<S::Ok, S::Error> {
    to.collect_str(&format_args!("{checksum:016x}"))
}

/// Reads a whole backup. Checks frames and checksums, and that the records decode and match the header.
pub fn inspect(source: impl Read) -> Result<Summary, BackupError> {
    let mut reader = Reader::open(source)?;
    let mut counts = Counts::default();
    while let Some(rows) = reader.next_rows()? {
        for row in &rows {
            counts.add(row).map_err(|error| BackupError::record(row.table, error))?;
        }
    }
    let header = reader.header().clone();
    let differs = |what: &str| BackupError::Content(format!("its header and its records differ in {what}"));
    let (Some(cluster), Some(progress)) = (counts.cluster, counts.progress) else {
        return Err(BackupError::Content("it has no cluster record".to_owned()));
    };
    if (cluster.cluster_id.as_str(), cluster.lease) != (header.cluster_id.as_str(), header.lease) {
        return Err(differs("the cluster's identity"));
    }
    if (progress.cluster_time_ms, progress.checksum) != (header.cluster_time_ms, header.state_checksum) {
        return Err(differs("the position"));
    }
    if progress.keys_held != counts.keys || header.keys_held != counts.keys {
        return Err(differs("the number of keys"));
    }
    let sha256 = reader.sha256().unwrap_or_default();
    let as_of = counts.wall_clock.leaders_time(ClusterTime::from_ms(header.cluster_time_ms));
    Ok(Summary {
        cluster_id: header.cluster_id,
        member: header.member,
        index: header.index,
        term: header.term,
        cluster_time: header.cluster_time_ms,
        made_at: header.made_at_ms,
        as_of: as_of.map_or(header.cluster_time_ms, |time| time.wall_ms()),
        restored_from: counts.restored_from,
        formed_at_ms: counts.formed_at_ms,
        members: header.members,
        voters: header.voters,
        lease: header.lease,
        max_ttl_ms: cluster.ceiling_ms(),
        quarantine_left_ms: counts.acquisitions_from_ms.unwrap_or(0).saturating_sub(header.cluster_time_ms),
        state_checksum: header.state_checksum,
        program: header.program,
        format_level: header.format_level,
        keys_held: counts.keys,
        backends_live: counts.live,
        backends: counts.backends,
        drones: counts.drones,
        access_tokens: counts.access_tokens,
        rows: reader.rows_read(),
        bytes: reader.bytes(),
        sha256: hex::encode(sha256),
    })
}

#[derive(Default)]
struct Counts {
    cluster: Option<ClusterRecord>,
    progress: Option<ProgressRecord>,
    acquisitions_from_ms: Option<u64>,
    restored_from: Option<StatePosition>,
    formed_at_ms: Option<u64>,
    wall_clock: WallClockRecord,
    keys: u64,
    backends: u64,
    live: u64,
    drones: u64,
    access_tokens: BTreeMap<String, AccessRole>,
}

impl Counts {
    fn add(&mut self, row: &Row) -> Result<(), StateError> {
        match row.table {
            Table::Meta if row.key == row_keys::CLUSTER => self.cluster = Some(decode(&row.value)?),
            Table::Meta if row.key == row_keys::PROGRESS => self.progress = Some(decode(&row.value)?),
            Table::Meta if row.key == row_keys::RESTORED => {
                let restored = decode::<RestoredRecord>(&row.value)?;
                self.acquisitions_from_ms = restored.acquisitions_from_ms;
                self.restored_from = Some(restored.fork());
                self.formed_at_ms =
                    restored.acquisitions_from_ms.map(|ms| ms.saturating_sub(restored.quarantine_ms));
            }
            Table::Meta if row.key == row_keys::WALL_CLOCK => self.wall_clock = decode(&row.value)?,
            Table::Keys => {
                decode::<KeyRecord>(&row.value)?;
                self.keys += 1;
            }
            Table::Backends => {
                let backend = decode::<BackendRecord>(&row.value)?;
                self.backends += 1;
                self.live += u64::from(backend.state().status() != BackendStatus::Terminated);
            }
            Table::Drones => {
                decode::<DroneRecord>(&row.value)?;
                self.drones += 1;
            }
            Table::AccessTokens => {
                let token = decode::<AccessTokenRecord>(&row.value)?;
                self.access_tokens.insert(token.name, token.grant.role);
            }
            _ => {}
        }
        Ok(())
    }
}
