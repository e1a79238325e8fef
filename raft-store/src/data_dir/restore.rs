//! Restores a backup as the data directory of a *new* cluster's first member. Other members are added later.
//!
//! ```text
//!   backup ──check all of it──▶ mark ──rows──▶ carried over ──▶ state/   ──▶ log/ (name, vote, purge point) ──▶ unmark
//! ```
//!
//! A backup lacks the tokens that were issued after it was made. A restore therefore follows these rules:
//!
//! 1. *Tokens grow* (invariant 2): the log continues at [`first_index`].
//! 2. *Exclusion* (invariant 1): all keys are freed and all backends marked lost, so no old lease is renewed.
//!    Acquisitions are refused for the old cluster's longest ttl, by when its guards have stopped every
//!    backend, and for the rest of any quarantine in the backup. Drones that join stop their backends at
//!    once, because the cluster id differs.
//! 3. The cluster id and the member's disk identity are new, so neither an old member nor another restore of
//!    the same backup can pass for a member.
//! 4. A half-restored directory is never opened: it has a marker file until everything in it is durable.
//! 5. An access token that was revoked after the backup would be valid again. Administrators' tokens are
//!    therefore dropped unless the operator keeps them, and the tokens that are carried over are reported.
//!
//! [`Carry`] lists which rows are carried over.

use crate::data_dir::first_index::{INDEX_JUMP, first_index};
use crate::data_dir::lock::{RESTORING, lock_dir};
use crate::data_dir::ownership::Owner;
use crate::identity::naming::{DiskIdentity, Naming};
use crate::log::store::LogStore;
use crate::migration::{old_directory, restored_level};
use crate::raft::stamper::Stamper;
use crate::raft::types::{CommittedLeader, LeaderId, LogId, Member, StoredMembership, Vote};
use crate::state::bulk::TableRow;
use crate::state::format_file;
use crate::state::handle::StateHandle;
use crate::state::memory::StateMemory;
use crate::system::boot_clock::wall_ms;
use crate::system::files::{remove_dir_if_there, sync_dir, write_durably};
use holdfast_backup::{BackupError, Reader, Row, Summary, inspect};
use holdfast_keys::TOKEN_MAX;
use holdfast_state::access::{AccessTokenRecord, FIRST_ACCESS_TOKEN};
use holdfast_state::backends::{BackendRecord, DroneRecord, Presence, SUPPLIED_ID_KEEP_MS};
use holdfast_state::drones::NAME_HELD_MS;
use holdfast_state::kept::{Due, KeyRules, StartQueue};
use holdfast_state::templates::{TemplateCounts, Trial};
use holdfast_tables::codec::{Format, decode, encode_at};
use holdfast_tables::{
    ClusterRecord, MemberIdsRecord, ProgressRecord, RestoredRecord, StateError, Table, row_keys,
};
use holdfast_types::address::check_host_port;
use holdfast_types::{AccessGrant, AccessRole, BackendState, BackendStatus, FilesCondition, LeaseConfig};
use openraft::Membership;
use openraft::storage::RaftLogStorage;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// How many drone ids a restore skips, so that it reuses none that was assigned after the backup.
const DRONE_ID_JUMP: i32 = 1 << 16;
/// The files that a data directory may contain and still count as empty.
const NOTHING: [&str; 3] = ["LOCK", "lost+found", RESTORING];

#[derive(Debug, Clone)]
pub struct RestoreOptions {
    /// The backup file, or the data directory of a stopped controller of release 0.1 (format 0).
    pub file: PathBuf,
    /// The data directory to create. It must be missing or empty.
    pub data_dir: PathBuf,
    /// The `HOST:PORT` at which later members will reach this one.
    pub peer_addr: String,
    pub member_id: u64,
    /// A lower bound for new fencing tokens, in case the clock was wrong at this or an earlier restore.
    pub above_token: u64,
    /// The minimum time to refuse key acquisitions, in case the longest ttl was raised after the backup.
    pub quarantine_ms: u64,
    /// Overrides the backup's lease durations.
    pub lease: Option<LeaseConfig>,
    /// Overrides the backup's ceiling on ttls.
    pub max_ttl_ms: Option<u64>,
    /// Hexadecimal SHA-256 of the secret of the new cluster's first access token, an administrator's.
    pub admin_digest: Option<String>,
    pub keeps_admins: bool,
}

#[derive(Debug, Clone)]
pub struct Restored {
    pub backup: Summary,
    /// The index at which the new log begins. Every new token is larger.
    pub index: u64,
    /// True if `index` exceeds the wall clock in microseconds. A later restore could then reuse log indexes.
    pub is_ahead_of_clock: bool,
    pub cluster_id: String,
    pub member_id: u64,
    /// How long acquisitions are refused after the new cluster starts.
    pub quarantine_ms: u64,
    /// Names of the access tokens that were carried over.
    pub access_tokens: Vec<String>,
    /// The number of always-running ("kept") keys, which get a backend once keys can be acquired again.
    pub kept_keys: u64,
    /// The URLs of the stores with the old cluster's saved files. The new cluster must become their owner.
    pub files_stores: Vec<String>,
}

#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("{0}")]
    Arguments(String),
    #[error("{file}: {error}")]
    Backup { file: PathBuf, error: BackupError },
    /// The data directory is in use or not empty.
    #[error("{0}")]
    DataDir(String),
    /// Writing the directory failed. It keeps its marker file, so the restore can be run again.
    #[error("{dir}: {error}")]
    Write { dir: PathBuf, error: io::Error },
}

/// Restores a backup into a new data directory. Blocks on the disk, so it needs a runtime of its own.
pub async fn restore(options: &RestoreOptions) -> Result<Restored, RestoreError> {
    let plan = Plan::new(options)?;
    let dir = &options.data_dir;
    let owner =
        Owner::of(dir).map_err(|error| RestoreError::DataDir(format!("{}: {error}", dir.display())))?;
    let _lock = lock_dir(dir).map_err(|error| RestoreError::DataDir(error.to_string()))?;
    let wrote = |error| RestoreError::Write { dir: dir.clone(), error };
    empty_or_marked(dir)?;
    write_durably(&dir.join(RESTORING), b"a restore into this directory is not finished; run it again\n")
        .map_err(wrote)?;
    for part in ["state", "log", "snapshots"] {
        remove_dir_if_there(&dir.join(part)).map_err(wrote)?;
    }
    // Remove the format file, which an unfinished restore by a newer version may have left.
    format_file::remove(dir).map_err(wrote)?;
    format_file::note(dir, plan.format_level).map_err(wrote)?;
    let identity = plan.write_log(dir).await.map_err(wrote)?;
    let (access_tokens, kept_keys, files_stores) = plan.write_state(options, identity)?;
    owner.take(dir).and_then(|()| sync_dir(dir)).map_err(wrote)?;
    std::fs::remove_file(dir.join(RESTORING)).and_then(|()| sync_dir(dir)).map_err(wrote)?;
    Ok(Restored {
        index: plan.at.index,
        is_ahead_of_clock: plan.at.index / 1000 > wall_ms(),
        cluster_id: plan.cluster_id,
        member_id: plan.member_id,
        quarantine_ms: plan.quarantine_ms,
        access_tokens,
        kept_keys,
        files_stores,
        backup: plan.backup,
    })
}

/// Checks that the data directory of a member that joins a restored cluster is empty or missing.
pub fn check_empty(dir: &Path) -> Result<(), RestoreError> {
    if dir.exists() { empty_or_marked(dir) } else { Ok(()) }
}

fn empty_or_marked(dir: &Path) -> Result<(), RestoreError> {
    let failed = |e: io::Error| RestoreError::DataDir(format!("{}: {e}", dir.display()));
    if dir.join(RESTORING).try_exists().map_err(failed)? {
        return Ok(());
    }
    for entry in std::fs::read_dir(dir).map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        // Ignore old content that the command line has set aside inside a mount point, and temporary files of
        // an interrupted file system check or restore.
        let is_ignored = ["left-", ".holdfast-check-", ".RESTORING."]
            .iter()
            .any(|it| name.to_string_lossy().starts_with(it));
        if !is_ignored && !NOTHING.iter().any(|nothing| name == *nothing) {
            return Err(RestoreError::DataDir(format!(
                "{} is not empty (it contains {}): a restore only writes to a new data directory",
                dir.display(),
                name.display()
            )));
        }
    }
    Ok(())
}

struct Plan {
    /// The backup's bytes, if the source is a data directory rather than a file.
    in_memory: Option<Vec<u8>>,
    backup: Summary,
    /// The new cluster's format level. Normally the backup's, so that the release that made the backup can
    /// join. It is higher only if the backup's level does not support the requested ceiling on ttls.
    format_level: u32,
    lease: LeaseConfig,
    max_ttl_ms: Option<u64>,
    member_id: u64,
    at: LogId,
    cluster_id: String,
    quarantine_ms: u64,
}

impl Plan {
    fn new(options: &RestoreOptions) -> Result<Self, RestoreError> {
        check_host_port("advertise-peer", &options.peer_addr)
            .map_err(|error| RestoreError::Arguments(error.to_string()))?;
        let in_memory = options.file.is_dir().then(|| read_directory(options)).transpose()?;
        let backup = inspect(open(&options.file, &in_memory)?).map_err(|error| bad(&options.file, error))?;
        let index = first_index(backup.index.max(options.above_token), backup.made_at, wall_ms());
        if index > TOKEN_MAX - INDEX_JUMP {
            let problem =
                format!("the new log would begin at {index}, too near the largest token ({TOKEN_MAX})");
            return Err(RestoreError::Arguments(problem));
        }
        let lease = options.lease.unwrap_or(backup.lease);
        if let Some(max_ttl_ms) = options.max_ttl_ms {
            lease
                .check_max_ttl("max-ttl", max_ttl_ms)
                .map_err(|error| RestoreError::Arguments(error.to_string()))?;
        }
        let chosen_ms =
            options.max_ttl_ms.or(Some(backup.max_ttl_ms).filter(|ms| *ms > backup.lease.expiry_ms));
        let max_ttl_ms = chosen_ms.filter(|ms| *ms > lease.expiry_ms);
        // A restored cluster always refuses acquisitions for at least its own default ttl.
        let quarantine_ms =
            backup.max_ttl_ms.max(backup.quarantine_left_ms).max(options.quarantine_ms).max(lease.expiry_ms);
        let at = LogId { leader_id: CommittedLeader::new(backup.term), index };
        let cluster_id = format!("{:032x}", rand::random::<u128>());
        let format_level = restored_level(backup.format_level, max_ttl_ms.is_some());
        let member_id = options.member_id;
        Ok(Self {
            in_memory,
            backup,
            format_level,
            lease,
            max_ttl_ms,
            member_id,
            at,
            cluster_id,
            quarantine_ms,
        })
    }

    /// Writes the state. Returns the access tokens' names, the count of always-running keys, and store URLs.
    fn write_state(
        &self,
        options: &RestoreOptions,
        identity: DiskIdentity,
    ) -> Result<(Vec<String>, u64, Vec<String>), RestoreError> {
        let dir = options.data_dir.join("state");
        let wrote = |error| RestoreError::Write { dir: dir.clone(), error };
        let bad = |error| bad(&options.file, error);
        let content = |error: StateError| bad(BackupError::Content(error.to_string()));
        let mut reader = Reader::open(open(&options.file, &self.in_memory)?).map_err(bad)?;
        let state = StateHandle::open(&dir, StateMemory::default()).map_err(wrote)?;
        let mut carry = Carry::new(self, options);
        while let Some(rows) = reader.next_rows().map_err(bad)? {
            let mut kept = Vec::with_capacity(rows.len());
            for row in rows {
                carry.row(row, &mut kept).map_err(content)?;
            }
            state.load(kept).map_err(wrote)?;
        }
        let sha256 = reader.sha256().unwrap_or_default();
        if hex::encode(sha256) != self.backup.sha256 {
            return Err(bad(BackupError::Content("it changed while it was read".to_owned())));
        }
        let files_stores = std::mem::take(&mut carry.files_stores);
        let carried = (std::mem::take(&mut carry.access_tokens), carry.counts.due_starts, files_stores);
        state.load(carry.meta(self).map_err(content)?).map_err(wrote)?;
        let member = Member { peer_addr: options.peer_addr.clone(), identity };
        let membership = Membership::new(
            vec![BTreeSet::from([self.member_id])],
            BTreeMap::from([(self.member_id, member)]),
        )
        .map_err(|error| RestoreError::Arguments(error.to_string()))?;
        let membership = StoredMembership::new(Some(self.at), membership);
        state.finish_load(self.at, &membership).map_err(wrote)?;
        Ok(carried)
    }

    /// Creates an empty log that is purged up to the restored index, and assigns the disk its member id.
    async fn write_log(&self, dir: &Path) -> io::Result<DiskIdentity> {
        let mut log = LogStore::open(&dir.join("log"), Arc::new(Stamper::default()), Box::new(|| Ok(())))?;
        log.name(&Naming { cluster_id: self.cluster_id.clone(), member_id: self.member_id, founding: None })?;
        // Store a vote that no quorum has granted, so that nobody leads this term and elections use the next.
        let leader_id = LeaderId { term: self.at.leader_id.term, voted_for: self.member_id };
        log.save_vote(&Vote { leader_id, committed: false }).await?;
        log.purge(self.at).await?;
        log.stop();
        Ok(log.disk().identity)
    }
}

fn read_directory(options: &RestoreOptions) -> Result<Vec<u8>, RestoreError> {
    let refused = |error: io::Error| RestoreError::DataDir(format!("{}: {error}", options.file.display()));
    let source = options.file.canonicalize().map_err(refused)?;
    let target = std::path::absolute(&options.data_dir).map_err(refused)?;
    if target
        .ancestors()
        .find_map(|above| above.canonicalize().ok())
        .is_some_and(|at| at.starts_with(&source))
    {
        return Err(RestoreError::Arguments("data-dir must be outside the directory being restored".into()));
    }
    old_directory::backup(&source).map_err(refused)
}

fn open<'a>(file: &Path, in_memory: &'a Option<Vec<u8>>) -> Result<Box<dyn Read + 'a>, RestoreError> {
    if let Some(bytes) = in_memory {
        return Ok(Box::new(bytes.as_slice()));
    }
    let opened = File::open(file).map_err(|error| bad(file, BackupError::Read(error)))?;
    Ok(Box::new(BufReader::with_capacity(1 << 20, opened)))
}

fn bad(file: &Path, error: BackupError) -> RestoreError {
    RestoreError::Backup { file: file.to_owned(), error }
}

/// Decides which rows of the backup the new cluster gets, and rewrites them.
///
/// - Kept: terminated backends, supplied ids and subdomains, drones' names and numbers, draining, lost drones, access
///   tokens but those of administrators, templates, kept and suspended keys, alarms, the records of files and
///   their stores, and the age and result of backups.
/// - Changed: live backends are `terminated` (`lost`) as of the backup. Drones have no session, heartbeat or backends.
/// - Dropped: keys with their expiry index and events, actions, ends of backends and drains, idempotency
///   records, cluster id, token secret, revocations of keys' tokens, and the built-in store's required saves.
///
/// A replayed idempotency record would return a backend that is gone. The token secret is dropped because
/// revocations after the backup are lost; this invalidates all old connection tokens and key URLs.
struct Carry<'a> {
    options: &'a RestoreOptions,
    access_tokens: Vec<String>,
    files_stores: Vec<String>,
    now_ms: u64,
    format_level: u32,
    cluster: Option<ClusterRecord>,
    progress: Option<ProgressRecord>,
    counts: TemplateCounts,
}

impl<'a> Carry<'a> {
    fn new(plan: &Plan, options: &'a RestoreOptions) -> Self {
        let now_ms = plan.backup.cluster_time;
        let format_level = plan.format_level;
        Self {
            options,
            access_tokens: Vec::new(),
            files_stores: Vec::new(),
            now_ms,
            format_level,
            cluster: None,
            progress: None,
            counts: TemplateCounts::default(),
        }
    }

    fn encode(&self, record: &impl Format) -> Vec<u8> {
        encode_at(record, self.format_level)
    }

    fn row(&mut self, row: Row, kept: &mut Vec<TableRow>) -> Result<(), StateError> {
        let Row { table, key, value } = row;
        match table {
            Table::Meta
                if key == row_keys::WALL_CLOCK || key == row_keys::ALARM_COUNTS || key == row_keys::TLS =>
            {
                kept.push((table, key, value))
            }
            // Keep the record of past backups. It lets the next backup refuse a target that is unexpectedly
            // empty, which may be the mount point of an unmounted disk.
            Table::Meta if key == row_keys::BACKUPS => kept.push((table, key, value)),
            Table::Meta if key == row_keys::CLUSTER => self.cluster = Some(decode(&value)?),
            Table::Meta if key == row_keys::PROGRESS => self.progress = Some(decode(&value)?),
            Table::Meta
            | Table::Keys
            | Table::KeyExpiry
            | Table::LeasePages
            | Table::PageExpiry
            | Table::Rounds
            | Table::RoundExpiry
            | Table::Actions
            | Table::Idempotency
            | Table::IdempotencyExpiry
            | Table::BackendEnds
            | Table::DrainEnds
            | Table::DroneBackends
            | Table::CodeBackends
            | Table::DronesHeard
            | Table::AccessTokenEnds
            | Table::AccessTokenNames
            | Table::JoinTokens
            | Table::Undos
            | Table::RequiredSaves
            | Table::RequiredSaveLog
            | Table::Proxies
            | Table::Certificates
            | Table::FailedStarts
            | Table::DueStarts
            | Table::DueAlarms
            | Table::KeyRevocations
            | Table::KeyRevocationEnds
            | Table::IssuerRevocations
            | Table::RetiredIssuers
            | Table::KeyEvents => {}
            Table::Templates => {
                self.counts.templates += 1;
                kept.push((table, key, value));
            }
            Table::FilesStores => {
                self.files_stores.push(String::from_utf8_lossy(&key).into_owned());
                kept.push((table, key, value));
            }
            Table::Trials => {
                let trial = Trial { backend_id: None, ..decode(&value)? };
                kept.push((table, key, self.encode(&trial)));
            }
            Table::KeyRules => {
                let mut rules = decode::<KeyRules>(&value)?;
                self.counts.key_rules += u64::from(rules.is_by_operator());
                self.counts.kept_keys += u64::from(rules.operators_keep().is_some());
                if let Some(keep) = &mut rules.keep {
                    keep.due = Some(Due::default());
                }
                if let Some((queue, entry)) = rules.due_entry(&key) {
                    self.counts.due_starts += u64::from(queue == StartQueue::Kept);
                    kept.push((queue.table(), entry, Vec::new()));
                }
                kept.push((table, key, self.encode(&rules)));
            }
            Table::Backends => {
                let mut backend = decode::<BackendRecord>(&value)?;
                let last_status = backend.state().status();
                if last_status != BackendStatus::Terminated {
                    backend.history.push((self.now_ms, BackendState::lost(last_status)));
                    kept.push((Table::Terminated, row_keys::timed(self.now_ms, &key), Vec::new()));
                    if backend.id_supplied {
                        let forget_at_ms = self.now_ms.saturating_add(SUPPLIED_ID_KEEP_MS);
                        kept.push((Table::SuppliedEnds, row_keys::timed(forget_at_ms, &key), Vec::new()));
                    }
                } else if backend.drone.presence == Presence::Leaving {
                    // Add the backend to the `terminated` index. It has ended, but had not yet freed its key.
                    let ended_at_ms = backend.history.last().map_or(self.now_ms, |(at_ms, _)| *at_ms);
                    kept.push((Table::Terminated, row_keys::timed(ended_at_ms, &key), Vec::new()));
                }
                // Unlink the backend's terminate action and time limit, since a restore drops their rows.
                backend.terminate_action = None;
                backend.end_indexed_at_ms = None;
                kept.push((table, key, self.encode(&backend)));
            }
            Table::Drones => {
                let mut drone = decode::<DroneRecord>(&value)?;
                drone.session.id = String::new();
                drone.heartbeat = None;
                drone.backend_count = 0;
                drone.backends_digest = None;
                // Remember which file store the drone used. Once the new cluster has become that store's
                // owner, it must wait for the files that this drone has not saved yet.
                let store = drone.scheduling().condition.files_store().map(str::to_owned);
                drone.scheduling = None;
                if let Some(store) = store {
                    let files = FilesCondition { store, ..FilesCondition::default() };
                    drone.change_scheduling(|scheduling| scheduling.condition.files = Some(Box::new(files)));
                }
                // The drone has no backends left, so its drain is complete.
                drone.drain_deadline_ms = None;
                drone.stopping = false;
                // Backdate the registration, so that the drone can rejoin under its old name without waiting.
                drone.registered_at_ms = self.now_ms.saturating_sub(NAME_HELD_MS);
                drone.session.is_listed = false;
                // Use the backup's time (`now_ms`) as last contact, so a drone that never rejoins is swept.
                drone.heard_indexed_at_ms = Some(self.now_ms);
                kept.push((Table::DronesHeard, row_keys::timed(self.now_ms, &key), Vec::new()));
                kept.push((table, key, self.encode(&drone)));
            }
            Table::Terminated
            | Table::SuppliedIds
            | Table::SuppliedEnds
            | Table::NamespaceBackends
            | Table::TemplateVersions
            | Table::KeyVersions
            | Table::VersionKeys
            | Table::Files
            | Table::FilesHomes
            | Table::FilesCollections
            | Table::Alarms
            | Table::AlarmTimes
            | Table::AlarmCursors
            | Table::NamespaceAlarms
            | Table::UnsavedAlarms
            | Table::KeySettings
            | Table::Hosts
            | Table::TlsNames
            | Table::TlsPems
            | Table::TlsDue
            | Table::TlsOrders
            | Table::SettingsBytes
            | Table::DroneNames
            | Table::Machines
            | Table::LostDrones => kept.push((table, key, value)),
            Table::AccessTokens => {
                let token = decode::<AccessTokenRecord>(&value)?;
                if self.is_carried_over(&key, &token) {
                    if let Some(at_ms) = token.expires_at_ms {
                        kept.push((Table::AccessTokenEnds, row_keys::timed(at_ms, &key), Vec::new()));
                    }
                    kept.push((table, key, value));
                    self.access_tokens.push(token.name);
                }
            }
        }
        Ok(())
    }

    fn is_carried_over(&self, digest: &[u8], token: &AccessTokenRecord) -> bool {
        let RestoreOptions { admin_digest, keeps_admins, .. } = self.options;
        let is_replaced = |by: &String| by.as_bytes() == digest || token.name == FIRST_ACCESS_TOKEN;
        (*keeps_admins || token.grant.role != AccessRole::Admin)
            && !admin_digest.as_ref().is_some_and(is_replaced)
    }

    /// Returns the rows of the new admin token and of the table `meta`. Call it after all other rows.
    fn meta(self, plan: &Plan) -> Result<Vec<TableRow>, StateError> {
        let (Some(cluster), Some(mut progress)) = (self.cluster, self.progress) else {
            return Err(StateError::Damaged("there is no cluster record".to_owned()));
        };
        progress.keys_held = 0;
        progress.key_events = 0;
        progress.idempotency_records = 0;
        progress.published = Vec::new();
        progress.last_drone_id = progress.last_drone_id.saturating_add(DRONE_ID_JUMP);
        let restored = RestoredRecord {
            from_cluster_id: cluster.cluster_id,
            from_index: plan.backup.index,
            index: plan.at.index,
            lease: plan.lease,
            terminated_keep_ms: cluster.terminated_keep_ms,
            key_events_kept: cluster.key_events_kept,
            quarantine_ms: plan.quarantine_ms,
            acquisitions_from_ms: None,
            max_ttl_ms: plan.max_ttl_ms,
        };
        let mut ids = MemberIdsRecord::default();
        ids.set_members([plan.member_id]);
        let level = self.format_level;
        let first = self.options.admin_digest.as_ref().map(|digest| {
            let record = AccessTokenRecord {
                name: FIRST_ACCESS_TOKEN.to_owned(),
                grant: AccessGrant::ADMIN,
                created_at_ms: self.now_ms,
                expires_at_ms: None,
                templates: None,
            };
            (Table::AccessTokens, digest.clone().into_bytes(), encode_at(&record, level))
        });
        let meta = [
            (Table::Meta, row_keys::FORMAT.to_vec(), level.to_be_bytes().to_vec()),
            (Table::Meta, row_keys::MEMBER_IDS.to_vec(), encode_at(&ids, level)),
            (Table::Meta, row_keys::PROGRESS.to_vec(), encode_at(&progress, level)),
            (Table::Meta, row_keys::RESTORED.to_vec(), encode_at(&restored, level)),
        ];
        let counts = (self.counts != TemplateCounts::default())
            .then(|| (Table::Meta, row_keys::TEMPLATE_COUNTS.to_vec(), encode_at(&self.counts, level)));
        Ok(meta.into_iter().chain(first).chain(counts).collect())
    }
}
