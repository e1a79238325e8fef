//! The replicated state. The real state machine applies each entry; here the result is brought into one form, so that
//! states that behave alike are equal:
//!
//! - Only differences of times matter. So each state is shifted until cluster time is [`NOW_MS`] and every drone's
//!   clock shows [`CLOCK_MS`], and what is older than any limit becomes equally old.
//! - Only the order of log indexes matters. So they are numbered again without gaps.
//! - Rows that no modelled command reads are left out: checksums, histories, and the indexes of the sweeps.
//!   Orders to end a backend are left out too: they may be lost, and end a backend earlier than its lease does.
//! - So is the time under which a page or a round is indexed, `LeasePage::NEVER` included: only sweeps depend on it.
//! - So are the serials of rounds, since a renewal is planned on the state to which it is applied.
//! - So is what ranks drones, since a modelled acquisition names only one.

use parking_lot::Mutex;
use std::collections::hash_map::{DefaultHasher, Entry};
use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use holdfast_keys::{KeyHolder, KeyReads, KeyRecord, LeasePage, RenewOutcome, Rounds};
use holdfast_state::backends::{
    ActionReads, ActionRecord, BackendReads, BackendRecord, DroneReads, DroneRecord, HeartbeatRecord,
    PendingAction,
};
use holdfast_state::drones::Listing;
use holdfast_state::entry::Outcome;
use holdfast_state::log::{Command, Proposal, apply};
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::{decode, encode};
use holdfast_tables::{
    MemState, Position, ProgressRecord, RestoredRecord, StateError, Table, Txn, View, Writes, row_keys,
};
use holdfast_types::{
    BackendState, BackendStatus, DroneId, FencingToken, KeyName, LeaseConfig, ListedBackend,
    TerminationReason,
};

use super::commands::{self, backend_id, drone_id};
use super::config::{Limits, Variant};
use super::state::{BACKENDS, BackendNumber, DRONES, Drone, Request, Session};

pub(super) mod reductions;

/// Cluster time in every state.
pub(crate) const NOW_MS: u64 = 1_000_000_000;
/// What every drone's clock shows in every state.
pub(crate) const CLOCK_MS: i64 = 1_000_000_000_000;

/// What changes the state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Change {
    /// An entry, stamped so long after the last one.
    Entry { request: Request, ahead_ms: u32 },
    /// An entry that only advances cluster time.
    Pass { ms: u32 },
    /// A heartbeat of the drone's present session.
    Heartbeat(Drone),
    /// No entry: the drones' clocks advance, or are set back.
    Clocks([i32; DRONES]),
    /// No entry: the key will not be acquired again, so a drone's heartbeats decide only about spawns that it must be sent.
    NoMoreAcquisitions,
    /// No entry: a new cluster is made from a backup of this state.
    Restore,
}

/// What an entry has done.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Effect {
    pub acquired: bool,
    /// The token is larger than all before it.
    pub token_grows: bool,
    /// The key was held by a backend whose lease had expired.
    pub took_over: bool,
    pub renewed: bool,
    /// The renewal came from the backend that holds the key, and in time.
    pub by_holder: bool,
    /// The own ttl that the outcome of the renewal names.
    pub ttl_ms: Option<u64>,
}

/// The present session of a drone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Registered {
    pub session: Session,
    pub incarnation: Session,
    pub is_listed: bool,
}

/// A spawn that the drone's session must be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct DueSpawn {
    pub drone: Drone,
    pub backend: BackendNumber,
    /// How long ago its lease began, on the drone's clock.
    pub lease_age_ms: i64,
    pub lease: LeaseConfig,
    /// It was acquired before the drone was started again or connected again.
    pub is_sent_again: bool,
}

/// The tables, and what the steps need to know of them. Two are equal if their digests are.
pub(crate) struct Store {
    pub rows: MemState,
    digest: u64,
    next_index: u64,
    pub drones: [Registered; DRONES],
    pub spawns: Vec<DueSpawn>,
    pub statuses: [Option<BackendStatus>; BACKENDS],
    /// The key of a backend has expired.
    pub has_expired: bool,
    /// The key has a holder, whose lease may have expired.
    pub is_held: bool,
    /// Spawns are stored, whether or not they are due.
    pub has_spawns: bool,
}

impl PartialEq for Store {
    fn eq(&self, other: &Store) -> bool {
        self.digest == other.digest
    }
}

impl Eq for Store {}

impl Hash for Store {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.digest.hash(state);
    }
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?} {:?}", self.drones, self.spawns, self.statuses)
    }
}

impl Store {
    pub fn view(&self) -> View<&MemState> {
        View(&self.rows)
    }
}

/// A replica stops after such an error, so no entry may cause one.
pub(crate) fn sound<T>(result: Result<T, StateError>) -> T {
    result.unwrap_or_else(|error| panic!("the state machine has failed: {error}"))
}

#[derive(Default)]
struct StoreCache {
    stores: HashMap<u64, Arc<Store>>,
    changes: HashMap<(u64, Change), (Arc<Store>, Effect)>,
}

/// Applies entries, each to each state once.
pub(crate) struct Machine {
    limits: Limits,
    variants: Vec<Variant>,
    known: Mutex<StoreCache>,
}

impl Machine {
    pub fn new(limits: Limits, variants: Vec<Variant>) -> Machine {
        Machine { limits, variants, known: Mutex::default() }
    }

    fn is(&self, variant: Variant) -> bool {
        self.variants.contains(&variant)
    }

    /// The state of a new cluster with two drones, which have listed nothing.
    pub fn form(&self) -> Arc<Store> {
        let rows = self.formed(MemState::default());
        let mut known = self.known.lock();
        self.intern(&mut known, &rows)
    }

    fn formed(&self, mut rows: MemState) -> MemState {
        let max_ttl_ms = self.limits.has_own_timelines().then(|| self.limits.longest().expiry_ms);
        execute(&mut rows, 1, NOW_MS, commands::form(self.limits.lease, max_ttl_ms));
        for drone in 0..DRONES as Drone {
            let register = commands::register(drone, drone, drone, drone, None);
            execute(&mut rows, 2 + u64::from(drone), NOW_MS, register);
            let list = commands::listed(&View(&rows), drone, drone, 0, 0);
            execute(&mut rows, 9, NOW_MS, list);
            execute(&mut rows, 9, NOW_MS, commands::heartbeat(drone, drone, CLOCK_MS));
        }
        rows
    }

    /// The cluster that is made from a backup of this state. It chooses the lowest ceiling. The quarantine restates the rule of
    /// `raft-store/src/data_dir/restore.rs`; the state machine enforces it.
    fn restored(&self, backup: &Store) -> MemState {
        let view = backup.view();
        let lease = self.limits.lease;
        let cluster = sound(view.cluster()).filter(|_| !self.is(Variant::QuarantineOfFormedExpiry));
        let ceiling_ms = cluster.map_or(lease.expiry_ms, |cluster| cluster.ceiling_ms());
        let left_ms =
            sound(view.quarantine_left_ms(NOW_MS)).filter(|_| !self.is(Variant::ForgetsWaitInBackup));
        let record = RestoredRecord {
            from_cluster_id: String::new(),
            from_index: 0,
            index: 0,
            lease,
            max_ttl_ms: None,
            terminated_keep_ms: u64::from(u32::MAX),
            key_events_kept: 1,
            quarantine_ms: ceiling_ms.max(left_ms.unwrap_or(0)),
            acquisitions_from_ms: None,
        };
        let mut rows = MemState::default();
        rows.commit(Writes::from([((Table::Meta, row_keys::RESTORED.to_vec()), Some(encode(&record)))]));
        self.formed(rows)
    }

    /// How many different states and changes there were.
    pub fn sizes(&self) -> (usize, usize) {
        let known = self.known.lock();
        (known.stores.len(), known.changes.len())
    }

    /// The state after a change, and what an entry has done.
    pub fn after(&self, store: &Store, change: Change) -> (Arc<Store>, Effect) {
        let mut known = self.known.lock();
        if let Some(after) = known.changes.get(&(store.digest, change)) {
            return after.clone();
        }
        let (rows, effect) = self.change(store, change);
        let after = (self.intern(&mut known, &rows), effect);
        known.changes.insert((store.digest, change), after.clone());
        after
    }

    fn intern(&self, known: &mut StoreCache, rows: &MemState) -> Arc<Store> {
        let store = self.read(self.canonical(rows));
        match known.stores.entry(store.digest) {
            Entry::Occupied(same) => same.get().clone(),
            Entry::Vacant(place) => place.insert(Arc::new(store)).clone(),
        }
    }

    fn change(&self, store: &Store, change: Change) -> (MemState, Effect) {
        let mut rows = store.rows.clone();
        let mut effect = Effect::default();
        match change {
            Change::Entry { request, ahead_ms } => {
                let at_ms = NOW_MS + u64::from(ahead_ms);
                let command = self.command(store, request);
                if let Request::Listed { drone, absent, .. } = request
                    && self.is(Variant::ResendsToAnotherDisk)
                {
                    move_to_disk_of(&mut rows, drone, absent);
                }
                let outcome = execute(&mut rows, store.next_index, at_ms, command);
                effect = effect_of(store, request, at_ms, &outcome);
                if let Request::Listed { absent, .. } = request
                    && self.is(Variant::ListFreesKeys)
                {
                    free_key_of(&mut rows, absent);
                }
            }
            Change::Pass { ms } => {
                execute(&mut rows, store.next_index, NOW_MS + u64::from(ms), Command::Tick);
            }
            Change::Heartbeat(drone) => {
                let session = store.drones[usize::from(drone)].session;
                execute(&mut rows, store.next_index, NOW_MS, commands::heartbeat(drone, session, CLOCK_MS));
            }
            Change::Clocks(advance_ms) => self.advance_clocks(&mut rows, advance_ms),
            Change::NoMoreAcquisitions => forget_heartbeats(&mut rows),
            Change::Restore => rows = self.restored(store),
        }
        (rows, effect)
    }

    fn command(&self, store: &Store, request: Request) -> Command {
        let view = store.view();
        match request {
            Request::Acquire { drone, backend } => {
                commands::acquire(commands::KEY, drone, backend, self.limits.ttl_ms(backend))
            }
            Request::Renew { drone, backend, .. } => {
                let holder = sound(view.key(KeyName { namespace: "", name: commands::KEY }))
                    .and_then(|key| key.backend_id().map(str::to_owned));
                match holder.filter(|_| self.is(Variant::RenewsWithoutToken)) {
                    Some(holder) => commands::renew(&view, drone, holder, None),
                    None => commands::renew(&view, drone, backend_id(backend), token(&view, backend)),
                }
            }
            Request::Report { drone, session, backend, is_over } => {
                let present = store.drones[usize::from(drone)].session;
                let session = if self.is(Variant::ReportsOfAnySession) { present } else { session };
                commands::report(drone, session, backend, is_over, token(&view, backend))
            }
            Request::Register { drone, disk, incarnation, session, digested } => {
                let mut digest = digested.map(|set| commands::members(set).collect());
                if self.is(Variant::ResumesWithAnyDigest) {
                    digest = sound(view.drone(drone_id(drone))).and_then(|record| record.backends_digest);
                }
                commands::register(drone, disk, incarnation, session, digest)
            }
            Request::Listed { drone, session, absent, received } => {
                commands::listed(&view, drone, session, absent, received)
            }
        }
    }

    /// Compares a list with the state, as the controller of the session does. Answers which backends are absent, and which
    /// have received their spawns.
    pub fn compare(&self, store: &Store, drone: Drone, list: &[ListedBackend]) -> (u8, u8) {
        let view = store.view();
        let Some(record) = sound(view.drone(drone_id(drone))) else { return (0, 0) };
        let mut listing = sound(Listing::begin(&view, drone_id(drone), &record));
        sound(listing.page(&view, list));
        let mut absent = 0;
        let mut received = 0;
        for entry in listing.finish().entries {
            absent |= commands::set(entry.absent.iter().map(|(id, _)| id));
            received |= commands::set(&entry.received);
        }
        (absent, received)
    }

    /// The rows in the form of the module's head.
    fn canonical(&self, rows: &MemState) -> MemState {
        let now_ms = sound(View(rows).progress()).cluster_time_ms;
        let oldest_ms = NOW_MS - 2 * self.limits.longest().expiry_ms;
        let shifted = |at_ms: u64| (at_ms + NOW_MS).saturating_sub(now_ms).max(oldest_ms);
        let indexes = indexes(rows);
        let rank = |index: u64| 1 + indexes.iter().take_while(|other| **other < index).count() as u64;
        let mut writes = Writes::new();
        for ((table, key), value) in rows.rows() {
            let mut key = key.clone();
            let value = match table {
                Table::Meta if key == row_keys::PROGRESS => {
                    let record: ProgressRecord = sound(decode(value));
                    encode(&ProgressRecord {
                        cluster_time_ms: NOW_MS,
                        checksum: 0,
                        published: Vec::new(),
                        key_events: 0,
                        ..record
                    })
                }
                Table::Meta if key == row_keys::RESTORED => {
                    let record: RestoredRecord = sound(decode(value));
                    let acquisitions_from_ms =
                        record.acquisitions_from_ms.map(|at_ms| shifted(at_ms).max(NOW_MS));
                    encode(&RestoredRecord { quarantine_ms: 0, acquisitions_from_ms, ..record })
                }
                Table::Meta | Table::DroneNames => value.clone(),
                Table::Keys => {
                    let record: KeyRecord = sound(decode(value));
                    let (expires_at_ms, indexed_at_ms) = match record.is_paged() {
                        true => (0, KeyRecord::PAGED),
                        false => (shifted(record.expires_at_ms).max(NOW_MS), NOW_MS),
                    };
                    encode(&KeyRecord {
                        token: FencingToken(rank(record.token.index())),
                        acquired_at_ms: 0,
                        expires_at_ms,
                        indexed_at_ms,
                        ..record
                    })
                }
                Table::LeasePages => {
                    let mut page: LeasePage = sound(decode(value));
                    if page.leases.is_empty() {
                        continue;
                    }
                    page.indexed_at_ms = page.indexed_at_ms.map(|_| NOW_MS);
                    let drone_id = key.first_chunk().map_or(0, |drone| i32::from_be_bytes(*drone));
                    let rounds = sound(View(rows).rounds(DroneId(drone_id)));
                    for lease in &mut page.leases {
                        lease.token = FencingToken(rank(lease.token.index()));
                        lease.expires_at_ms = shifted(rounds.expiry_of(lease)).max(NOW_MS);
                    }
                    encode(&page)
                }
                Table::Rounds => {
                    let mut record: Rounds = sound(decode(value));
                    record.indexed_at_ms = Some(NOW_MS);
                    for round in &mut record.rounds {
                        round.serial = 0;
                        round.expires_at_ms = shifted(round.expires_at_ms).max(NOW_MS);
                    }
                    encode(&record)
                }
                Table::Backends => {
                    let record: BackendRecord = sound(decode(value));
                    encode(&BackendRecord {
                        token: FencingToken(rank(record.token.index())),
                        history: vec![(0, record.state().clone())],
                        terminate_action: None,
                        start: None,
                        ..record
                    })
                }
                Table::Drones => {
                    let mut record: DroneRecord = sound(decode(value));
                    record.session.registered_index = rank(record.session.registered_index);
                    encode(&DroneRecord {
                        registered_at_ms: 0,
                        heard_indexed_at_ms: None,
                        scheduling: None,
                        heartbeat: record.heartbeat.map(|heartbeat| HeartbeatRecord {
                            at_ms: shifted(heartbeat.at_ms),
                            term: 0,
                            ..heartbeat
                        }),
                        ..record
                    })
                }
                Table::DroneBackends => {
                    let token = row_keys::split_number(value).unwrap_or_default();
                    rank(token).to_be_bytes().to_vec()
                }
                Table::Actions => {
                    let mut record: ActionRecord = sound(decode(value));
                    let PendingAction::Spawn { local_time_ms, heartbeat_at_ms, token, .. } =
                        &mut record.action
                    else {
                        continue;
                    };
                    *token = FencingToken(rank(token.index()));
                    *heartbeat_at_ms = shifted(*heartbeat_at_ms);
                    if !self.is(Variant::ResendsOldDeadlines) {
                        // Only Plane's drones are given it.
                        *local_time_ms = 0;
                    }
                    let backend = sound(View(rows).backend(&record.backend_id));
                    key = row_keys::action(
                        backend.map_or(DroneId(0), |backend| backend.drone.id),
                        token.index(),
                        0,
                    );
                    encode(&record)
                }
                _ => continue,
            };
            writes.insert((*table, key), Some(value));
        }
        let mut canonical = MemState::default();
        canonical.commit(writes);
        canonical
    }

    /// What the drones' clocks showed moves into the past.
    fn advance_clocks(&self, rows: &mut MemState, advance_ms: [i32; DRONES]) {
        let passed = |drone_id: i32| {
            let drone = (0..DRONES as Drone).find(|drone| commands::drone_id(*drone) == DroneId(drone_id));
            drone.map_or(0, |drone| i64::from(advance_ms[usize::from(drone)]))
        };
        // Older than any lease, in whose time nothing is done any more.
        let oldest_ms = CLOCK_MS - 2 * self.limits.longest().expiry_ms as i64;
        rewrite(rows, Table::Drones, |key, value| {
            let mut record: DroneRecord = sound(decode(value));
            if let Some(heartbeat) = &mut record.heartbeat {
                let moved_ms =
                    heartbeat.local_time_ms - passed(row_keys::split_drone(key).unwrap_or_default().0);
                heartbeat.local_time_ms = moved_ms.max(oldest_ms);
            }
            Some(encode(&record))
        });
        rewrite(rows, Table::Actions, |key, value| {
            let mut record: ActionRecord = sound(decode(value));
            if let PendingAction::Spawn { local_time_ms, .. } = &mut record.action {
                let drone_id = key.first_chunk().map_or(0, |drone| i32::from_be_bytes(*drone));
                *local_time_ms = (*local_time_ms - passed(drone_id)).max(oldest_ms);
            }
            Some(encode(&record))
        });
    }

    /// Reads what the steps need to know.
    fn read(&self, rows: MemState) -> Store {
        let view = View(&rows);
        let mut digest = DefaultHasher::new();
        rows.rows().for_each(|row| row.hash(&mut digest));
        let mut drones = [Registered::default(); DRONES];
        let mut spawns = Vec::new();
        for drone in 0..DRONES as Drone {
            let Some(record) = sound(view.drone(drone_id(drone))) else { continue };
            drones[usize::from(drone)] = Registered {
                session: commands::number(&record.session.id),
                incarnation: commands::number(&record.incarnation),
                is_listed: record.session.is_listed,
            };
            let due = sound(view.due_actions(drone_id(drone), &record.session.id, None, NOW_MS, usize::MAX));
            for action in due {
                let PendingAction::Spawn { local_time_ms, token, lease, .. } = action.record.action else {
                    continue;
                };
                let is_sent_again = token.index() < record.session.registered_index;
                let from_ms = match action.lease_from_ms {
                    Some(_) if is_sent_again && self.is(Variant::ResendsOldDeadlines) => local_time_ms,
                    Some(from_ms) => from_ms,
                    None => continue,
                };
                let backend = commands::number(&action.record.backend_id);
                spawns.push(DueSpawn {
                    drone,
                    backend,
                    lease_age_ms: CLOCK_MS - from_ms,
                    lease,
                    is_sent_again,
                });
            }
        }
        let mut has_expired = false;
        let statuses = std::array::from_fn(|backend| {
            let record = sound(view.backend(&backend_id(backend as BackendNumber)))?;
            has_expired |= matches!(
                record.state(),
                BackendState::Terminated { reason: Some(TerminationReason::Lost), .. }
            );
            Some(record.state().status())
        });
        let is_held = sound(view.key(KeyName { namespace: "", name: commands::KEY })).is_some();
        let has_spawns = rows.rows().any(|((table, _), _)| *table == Table::Actions);
        let digest = digest.finish();
        let next_index = 1 + indexes(&rows).len() as u64;
        Store { digest, next_index, drones, spawns, statuses, has_expired, is_held, has_spawns, rows }
    }
}

/// Applies a command, and answers its outcome, or that of the one command in a batch.
pub(crate) fn execute(rows: &mut MemState, index: u64, at_ms: u64, command: Command) -> Outcome {
    let mut txn = Txn::new(&*rows);
    let stamp = Stamp { cluster_time_ms: at_ms, own_term_only: false };
    let proposal = Proposal { command, idempotency: None };
    let outcome = sound(apply(&mut txn, Position { term: 1, index }, stamp, &proposal)).outcome;
    let writes = txn.into_writes();
    rows.commit(writes);
    match outcome {
        Outcome::Batch(mut outcomes) if outcomes.len() == 1 => outcomes.remove(0),
        outcome => outcome,
    }
}

fn token(view: &View<&MemState>, backend: BackendNumber) -> Option<u64> {
    sound(view.backend(&backend_id(backend))).map(|backend| backend.token.0)
}

/// Judges an outcome by the state before it.
fn effect_of(before: &Store, request: Request, at_ms: u64, outcome: &Outcome) -> Effect {
    let view = before.view();
    let held = sound(view.key(KeyName { namespace: "", name: commands::KEY }));
    match (request, outcome) {
        (
            Request::Acquire { .. },
            Outcome::Acquired(holder) | Outcome::HeldFor { holder, is_new: true, .. },
        ) => Effect {
            acquired: true,
            token_grows: (0..BACKENDS as BackendNumber)
                .all(|other| token(&view, other).is_none_or(|other| other < holder.token.0)),
            took_over: held.is_some(),
            ..Effect::default()
        },
        (Request::Renew { drone, backend, .. }, Outcome::Renewed(outcomes)) => Effect {
            renewed: matches!(outcomes[..], [RenewOutcome::Renewed | RenewOutcome::RenewedFor(_)]),
            ttl_ms: match outcomes[..] {
                [RenewOutcome::RenewedFor(ttl_ms)] => Some(ttl_ms),
                _ => None,
            },
            by_holder: held.is_some_and(|key| {
                key.holder == KeyHolder::Backend { id: backend_id(backend), drone_id: drone_id(drone) }
                    && Some(key.token.0) == token(&view, backend)
                    && key.expires_at_ms > at_ms
                    && key.allow_renew
            }),
            ..Effect::default()
        },
        _ => Effect::default(),
    }
}

/// All log indexes that the rows name.
fn indexes(rows: &MemState) -> BTreeSet<u64> {
    let mut indexes = BTreeSet::new();
    for ((table, _), value) in rows.rows() {
        match table {
            Table::Backends => {
                let record: BackendRecord = sound(decode(value));
                indexes.insert(record.token.index());
            }
            Table::Drones => {
                let record: DroneRecord = sound(decode(value));
                indexes.insert(record.session.registered_index);
            }
            _ => {}
        }
    }
    indexes
}

/// Replaces a row by what `change` makes of its record.
fn rewrite(rows: &mut MemState, table: Table, change: impl Fn(&[u8], &[u8]) -> Option<Vec<u8>>) {
    let of_table = rows.rows().filter(|((of, _), _)| *of == table);
    let writes = of_table.map(|((_, key), value)| ((table, key.clone()), change(key, value))).collect();
    rows.commit(writes);
}

/// Forgets the heartbeats of the drones for which no spawn is stored.
fn forget_heartbeats(rows: &mut MemState) {
    let spawns = rows.rows().filter(|((table, _), _)| *table == Table::Actions);
    let awaited: BTreeSet<DroneId> =
        spawns.filter_map(|((_, key), _)| row_keys::split_drone(key.get(..4)?)).collect();
    rewrite(rows, Table::Drones, |key, value| {
        let mut record: DroneRecord = sound(decode(value));
        if row_keys::split_drone(key).is_none_or(|drone_id| !awaited.contains(&drone_id)) {
            record.heartbeat = None;
        }
        Some(encode(&record))
    });
}

/// Only with [`Variant::ResendsToAnotherDisk`].
fn move_to_disk_of(rows: &mut MemState, drone: Drone, absent: u8) {
    let data_id = sound(View(&*rows).drone(drone_id(drone))).and_then(|record| record.data_id);
    rewrite(rows, Table::Backends, |id, value| {
        let mut record: BackendRecord = sound(decode(value));
        if absent & commands::set([&String::from_utf8_lossy(id).into_owned()]) != 0 {
            record.drone.data_id.clone_from(&data_id);
        }
        Some(encode(&record))
    });
}

/// Only with [`Variant::ListFreesKeys`].
fn free_key_of(rows: &mut MemState, absent: u8) {
    rewrite(rows, Table::Keys, |_, value| {
        let record: KeyRecord = sound(decode(value));
        let is_absent = absent & commands::set(record.backend_id()) != 0;
        (!is_absent).then(|| value.to_vec())
    });
    let keys_held = rows.rows().filter(|((table, _), _)| *table == Table::Keys).count() as u64;
    rewrite(rows, Table::Meta, |key, value| {
        if key != row_keys::PROGRESS {
            return Some(value.to_vec());
        }
        let record: ProgressRecord = sound(decode(value));
        Some(encode(&ProgressRecord { keys_held, ..record }))
    });
}
