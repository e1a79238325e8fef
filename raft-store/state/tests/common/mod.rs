//! What several test files need: a state under a log, builders of commands, and the invariants of the tables.

pub mod access_tokens;
pub mod alarms;
pub mod code;
pub mod files;
pub mod fleet;
pub mod old_layouts;
pub mod rounds;
pub mod templates;
pub mod tls;

use holdfast_keys::{
    KEY_EVENTS_KEPT_DEFAULT, KeyHolder, KeyReads, KeyRecord, LeasePage, RenewKey, Renewable,
};
use holdfast_state::backends::{
    ActionRecord, BackendRecord, DEMOTIONS_MAX, DroneReads, DroneRecord, HEARD_REINDEX_MS, Launch,
    PendingAction, Presence, Spawn, SubdomainRecord,
};
use holdfast_state::cluster::FormCluster;
use holdfast_state::drones::{
    Differences, FromDrone, HeartbeatItem, Listing, RegisterDrone, Renew, ReportStates, StateReport,
};
use holdfast_state::entry::{Idempotency, IdempotencyRecord, Outcome};
use holdfast_state::log::{Applied, Command, Proposal, apply_blank, apply_encoded, apply_membership};
use holdfast_state::proxies::ConnectedProxy;
use holdfast_state::starts::Acquire;
use holdfast_tables::clock::Stamp;
use holdfast_tables::codec::{FORMAT_LEVEL_MAX, decode};
use holdfast_tables::old_levels::FORMAT_LEVEL_PLACEMENT;
use holdfast_tables::{MemState, Position, ProgressRecord, Table, Txn, View, Writes, row_keys};
use holdfast_types::{
    BackendState, BackendStatus, DroneId, FencingToken, KeyConfig, Labels, LeaseConfig, Offer,
    TerminationKind, TerminationReason,
};
use holdfast_types::{KeyName, ListedBackend};
use std::collections::{BTreeMap, BTreeSet};

/// The lease of most tests: 30 / 40 / 50 / 60 s.
pub const LEASE: LeaseConfig =
    LeaseConfig { renew_ms: 30_000, soft_terminate_ms: 40_000, hard_terminate_ms: 50_000, expiry_ms: 60_000 };

/// A state and where its log stands.
#[derive(Debug, Clone, Default)]
pub struct Replica {
    pub state: MemState,
    pub index: u64,
}

impl Replica {
    pub fn view(&self) -> View<&MemState> {
        View(&self.state)
    }

    pub fn progress(&self) -> ProgressRecord {
        self.view().progress().unwrap()
    }

    /// Applies a proposal in the layout of the format level in force.
    pub fn apply(&mut self, term: u64, stamp: Stamp, proposal: &Proposal) -> (Applied, Writes) {
        let bytes = old_layouts::encode_proposal(proposal, self.view().format_level().unwrap());
        self.apply_bytes(term, stamp, &bytes)
    }

    /// Applies the next entry and commits it. Returns its outcome, that of the one command if it is a batch of one, and
    /// what it wrote.
    pub fn apply_bytes(&mut self, term: u64, stamp: Stamp, proposal: &[u8]) -> (Applied, Writes) {
        self.index += 1;
        let mut txn = Txn::new(&self.state);
        let mut applied =
            apply_encoded(&mut txn, Position { term, index: self.index }, stamp, proposal).unwrap();
        if let Outcome::Batch(outcomes) = &mut applied.outcome
            && outcomes.len() == 1
        {
            applied.outcome = outcomes.remove(0);
        }
        let writes = txn.into_writes();
        self.state.commit(writes.clone());
        (applied, writes)
    }

    pub fn members(&mut self, term: u64, ids: &[u64]) -> Writes {
        self.members_with_voters(term, ids, vec![ids.to_vec()])
    }

    /// `voters` has two sets in a joint membership. The other members are learners.
    pub fn members_with_voters(&mut self, term: u64, ids: &[u64], voters: Vec<Vec<u64>>) -> Writes {
        self.index += 1;
        let mut txn = Txn::new(&self.state);
        let at = Position { term, index: self.index };
        apply_membership(&mut txn, at, ids.iter().copied(), voters).unwrap();
        let writes = txn.into_writes();
        self.state.commit(writes.clone());
        writes
    }

    pub fn blank(&mut self, term: u64) {
        self.index += 1;
        let mut txn = Txn::new(&self.state);
        apply_blank(&mut txn, Position { term, index: self.index }).unwrap();
        let writes = txn.into_writes();
        self.state.commit(writes);
    }
}

pub fn stamp(cluster_time_ms: u64) -> Stamp {
    Stamp { cluster_time_ms, own_term_only: false }
}

pub fn plain(command: Command) -> Proposal {
    Proposal { command, idempotency: None }
}

pub fn idempotent(command: Command, key: &str, digest: u8) -> Proposal {
    Proposal { command, idempotency: Some(Idempotency { key: key.to_owned(), body_digest: [digest; 16] }) }
}

/// Forms a cluster at the newest format level.
pub fn form(lease: LeaseConfig, terminated_keep_ms: u64) -> Command {
    Command::FormCluster(FormCluster {
        cluster_id: "cluster-1".to_owned(),
        token_secret: [7; 32],
        lease,
        terminated_keep_ms,
        key_events_kept: KEY_EVENTS_KEPT_DEFAULT,
        format_level: FORMAT_LEVEL_MAX,
        admin_digest: None,
        max_ttl_ms: None,
    })
}

/// Names a key of the default namespace.
pub fn key_named(name: &str) -> KeyName<'_> {
    KeyName { namespace: "", name }
}

pub fn key(name: &str, tag: &str) -> KeyConfig {
    KeyConfig { name: name.to_owned(), namespace: String::new(), tag: tag.to_owned() }
}

pub fn proxy(name: &str) -> ConnectedProxy {
    ConnectedProxy {
        cluster: "c".to_owned(),
        name: name.to_owned(),
        version: "1".to_owned(),
        git_hash: "abc".to_owned(),
    }
}

pub fn spawn(backend_id: &str, candidates: &[i32]) -> Spawn {
    Spawn {
        backend_id: backend_id.to_owned(),
        id_supplied: false,
        cluster: "c".to_owned(),
        pool: String::new(),
        labels: Labels::new(),
        candidates: candidates.iter().copied().map(DroneId).collect(),
        launch: Launch::default(),
        lifetime_limit_seconds: None,
        max_idle_seconds: None,
        static_token: None,
        secret_token: "secret".to_owned(),
        ..Spawn::default()
    }
}

pub fn acquire(key: KeyConfig, spawn: Option<Spawn>) -> Command {
    Command::Acquire(Box::new(Acquire { key, spawn, ..Acquire::default() }))
}

pub fn with_level(form: Command, format_level: u32) -> Command {
    let Command::FormCluster(form) = form else { panic!("{form:?}") };
    Command::FormCluster(FormCluster { format_level, ..form })
}

pub fn with_ceiling(form: Command, max_ttl_ms: u64) -> Command {
    let Command::FormCluster(form) = form else { panic!("{form:?}") };
    Command::FormCluster(FormCluster { max_ttl_ms: Some(max_ttl_ms), ..form })
}

pub fn with_ttl(acquire: Command, ttl_ms: u64) -> Command {
    let Command::Acquire(acquire) = acquire else { panic!("{acquire:?}") };
    Command::Acquire(Box::new(Acquire { ttl_ms: Some(ttl_ms), ..*acquire }))
}

/// The same acquisition, by a caller that may use only the key's namespace.
pub fn confined(acquire: Command) -> Command {
    let Command::Acquire(acquire) = acquire else { panic!("{acquire:?}") };
    Command::Acquire(Box::new(Acquire { is_confined: true, ..*acquire }))
}

pub fn with_leases(register: Command) -> Command {
    let Command::RegisterDrone(register) = register else { panic!("{register:?}") };
    Command::RegisterDrone(RegisterDrone { own_leases: true, ..register })
}

pub fn resuming(register: Command, backends: &[&str]) -> Command {
    let Command::RegisterDrone(register) = register else { panic!("{register:?}") };
    Command::RegisterDrone(RegisterDrone {
        own_leases: true,
        digest: Some(backends.iter().collect()),
        ..register
    })
}

/// A session of a Plane drone from an unknown address.
pub fn register(name: &str, incarnation: &str, session: &str, take_over: bool) -> Command {
    register_from(name, incarnation, session, take_over, None, "")
}

/// A session, of one of our drones if it gives a data id.
pub fn register_from(
    name: &str,
    incarnation: &str,
    session: &str,
    take_over: bool,
    data_id: Option<&str>,
    address: &str,
) -> Command {
    Command::RegisterDrone(RegisterDrone {
        cluster: "c".to_owned(),
        name: name.to_owned(),
        pool: String::new(),
        incarnation: incarnation.to_owned(),
        data_id: data_id.map(str::to_owned),
        address: address.to_owned(),
        session: session.to_owned(),
        controller: 1,
        take_over,
        offer: Offer::default(),
        version: "1".to_owned(),
        git_hash: "abc".to_owned(),
        ..RegisterDrone::default()
    })
}

pub fn heartbeat(drone_id: i32, session: &str, local_time_ms: i64) -> HeartbeatItem {
    HeartbeatItem {
        drone_id: DroneId(drone_id),
        session: session.to_owned(),
        local_time_ms,
        clock_error_ppm: None,
    }
}

pub fn report(
    drone_id: i32,
    session: &str,
    backend_id: &str,
    state: BackendState,
    token: Option<u64>,
) -> Command {
    from_drone(FromDrone::ReportStates(ReportStates {
        drone_id: DroneId(drone_id),
        session: session.to_owned(),
        reports: vec![StateReport {
            backend_id: backend_id.to_owned(),
            state,
            token: token.map(FencingToken),
        }],
    }))
}

pub fn renew(drone_id: i32, backend_id: &str, token: Option<u64>) -> Command {
    let keys = vec![RenewKey { id: backend_id.to_owned(), token: token.map(FencingToken) }];
    from_drone(FromDrone::Renew(Renew { drone_id: DroneId(drone_id), keys }))
}

/// An entry with one command of one drone.
pub fn from_drone(command: FromDrone) -> Command {
    Command::Batch(vec![command])
}

/// A complete list of a drone's session, as the controller that has it compares it with the state.
pub fn list(view: &View<&MemState>, drone_id: i32, backends: &[ListedBackend]) -> Differences {
    let drone = view.drone(DroneId(drone_id)).unwrap().unwrap();
    let mut listing = Listing::begin(view, DroneId(drone_id), &drone).unwrap();
    listing.page(view, backends).unwrap();
    listing.finish()
}

/// The entries of a list.
pub fn listed(differences: &Differences) -> Command {
    Command::Batch(differences.entries.iter().cloned().map(FromDrone::Listed).collect())
}

pub fn listed_backend(backend: &str, status: Option<BackendStatus>) -> ListedBackend {
    ListedBackend { backend: backend.to_owned(), token: None, state: status.map(state_of) }
}

/// Some state with that status.
pub fn state_of(status: BackendStatus) -> BackendState {
    let address = "10.0.0.1:8080".parse().unwrap();
    let last_status = BackendStatus::Ready;
    match status {
        BackendStatus::Scheduled => BackendState::Scheduled,
        BackendStatus::Loading => BackendState::Loading,
        BackendStatus::Starting => BackendState::Starting,
        BackendStatus::Waiting => BackendState::Waiting { address },
        BackendStatus::Ready => BackendState::Ready { address },
        BackendStatus::Terminating => BackendState::Terminating {
            last_status,
            termination: TerminationKind::Soft,
            reason: TerminationReason::External,
        },
        BackendStatus::HardTerminating => {
            BackendState::HardTerminating { last_status, reason: TerminationReason::External }
        }
        BackendStatus::Terminated => BackendState::Terminated {
            last_status,
            termination: None,
            reason: None,
            exit_code: Some(0),
            signal: None,
            message: None,
        },
    }
}

pub const STATUSES: [BackendStatus; 8] = BackendStatus::ALL;

/// What must hold between the tables after every entry.
pub fn tables_agree(state: &MemState) {
    templates::tables_agree(state);
    alarms::tables_agree(state);
    files::tables_agree(state);
    code::tables_agree(state);
    rounds::tables_agree(state);
    tls::tables_agree(state);
    access_tokens::tables_agree(state);
    let mut tables: BTreeMap<Table, BTreeMap<&[u8], &[u8]>> = BTreeMap::new();
    for ((table, key), value) in state.rows() {
        tables.entry(*table).or_default().insert(key, value);
    }
    let table = |t: Table| tables.get(&t).cloned().unwrap_or_default();
    let progress = View(state).progress().unwrap();
    let has_ranks = View(state).format_level().unwrap() >= FORMAT_LEVEL_PLACEMENT;
    let backends: BTreeMap<String, BackendRecord> = table(Table::Backends)
        .into_iter()
        .map(|(id, bytes)| (String::from_utf8(id.to_vec()).unwrap(), decode(bytes).unwrap()))
        .collect();

    // Each page has one entry in its index, which is never late.
    let mut filed_pages: BTreeMap<&[u8], u64> = BTreeMap::new();
    for (at_ms, row_key) in
        table(Table::PageExpiry).into_keys().map(|entry| row_keys::split_timed(entry).unwrap())
    {
        assert_eq!(filed_pages.insert(row_key, at_ms), None);
    }
    assert!(filed_pages.keys().eq(table(Table::LeasePages).keys()));
    let mut leases = BTreeMap::new();
    for (row_key, bytes) in table(Table::LeasePages) {
        let page: LeasePage = decode(bytes).unwrap();
        assert!(page.leases.is_sorted_by(|a, b| a.id < b.id));
        assert!(page.indexed_at_ms.is_none_or(|at_ms| at_ms == filed_pages[row_key]));
        assert!(filed_pages[row_key] <= page.due_at_ms());
        for lease in page.leases {
            assert!(lease.is_in_round() || filed_pages[row_key] <= lease.expires_at_ms);
            leases.insert((row_key.to_vec(), lease.id.as_str().to_owned()), lease);
        }
    }

    // Each key has one entry in the expiry index or one lease in a page, and there are no others.
    let mut indexed = BTreeSet::new();
    for (name, bytes) in table(Table::Keys) {
        let key: KeyRecord = decode(bytes).unwrap();
        let (namespace, name_of_key) = row_keys::split_pair(name).unwrap();
        if let Some((renewer, id)) = key.paged(KeyName { namespace, name: name_of_key }) {
            let lease = leases.remove(&(renewer.page(id), id.to_owned())).unwrap();
            let rounds = View(state).rounds(renewer).unwrap();
            assert!(lease.token == key.token && rounds.expiry_of(&lease) >= key.expires_at_ms);
            assert!(
                lease.renewable == Renewable::NeedsCheck
                    || key.allow_renew
                        && key.backend_id().is_none_or(|id| backends[id].drone.presence != Presence::Leaving)
            );
        } else {
            let entry = row_keys::timed(key.indexed_at_ms, name);
            assert_eq!(table(Table::KeyExpiry).get(entry.as_slice()), Some(&&key.token.0.to_be_bytes()[..]));
            assert!(key.indexed_at_ms <= key.expires_at_ms, "the index is never late");
            indexed.insert(entry);
        }
        let KeyHolder::Backend { id, drone_id } = &key.holder else { continue };
        let backend = &backends[id];
        assert_eq!((backend.token, backend.drone.id), (key.token, *drone_id));
        assert_eq!(row_keys::key(backend.key.as_name()), name);
        assert!(
            backend.state().status() < BackendStatus::Terminated
                || backend.drone.data_id.is_none() && backend.drone.presence == Presence::Leaving,
            "a terminated backend holds no key unless a Plane drone may run another process of it"
        );
    }
    assert_eq!(table(Table::KeyExpiry).len(), indexed.len());
    assert_eq!(leases, BTreeMap::new());
    assert_eq!(progress.keys_held, table(Table::Keys).len() as u64);

    // Live backends hold their keys and are counted by their drones; the others are indexed to be swept.
    let mut live: BTreeMap<DroneId, u64> = BTreeMap::new();
    let mut of_drones = BTreeMap::new();
    let mut terminated = BTreeSet::new();
    let mut supplied = BTreeSet::new();
    for (id, backend) in &backends {
        if backend.id_supplied {
            assert!(table(Table::SuppliedIds).contains_key(id.as_bytes()), "{id}");
        }
        if backend.id_supplied && backend.state().status() < BackendStatus::Terminated {
            supplied.insert(id.as_bytes());
        }
        assert!(has_ranks || backend.start.is_none(), "levels 1 and 2 cannot store {backend:?}");
        assert!(backend.history.windows(2).all(|w| w[0].1.status() < w[1].1.status() && w[0].0 <= w[1].0));
        let held_by_it =
            View(state).key(backend.key.as_name()).unwrap().is_some_and(|key| key.backend_id() == Some(id));
        if backend.state().status() == BackendStatus::Terminated {
            if held_by_it {
                continue;
            }
            terminated.insert(row_keys::timed(backend.history.last().unwrap().0, id.as_bytes()));
        } else {
            assert!(held_by_it, "the live backend {id} has no key");
            *live.entry(backend.drone.id).or_default() += 1;
            of_drones.insert(
                row_keys::drone_backend(backend.drone.id, id),
                backend.token.0.to_be_bytes().to_vec(),
            );
        }
    }
    let indexed: BTreeMap<Vec<u8>, Vec<u8>> =
        table(Table::DroneBackends).iter().map(|(key, token)| (key.to_vec(), token.to_vec())).collect();
    assert_eq!(indexed, of_drones);
    // From level 2 on the index of namespaces has every backend, once the backfill is over.
    let of_namespaces = table(Table::NamespaceBackends);
    let indexed = |(id, backend): &(&String, &BackendRecord)| {
        of_namespaces.contains_key(&row_keys::pair(&backend.key.namespace, id)[..])
    };
    let indexed: Vec<_> = backends.iter().filter(indexed).map(|(_, backend)| backend).collect();
    assert_eq!(indexed.len(), of_namespaces.len());
    if !table(Table::Meta).contains_key(row_keys::BACKFILL) {
        assert_eq!(indexed.len(), if View(state).format_level().unwrap() < 2 { 0 } else { backends.len() });
    }
    // A subdomain counts its backends, and has a time to be forgotten only without any.
    let mut hosts: BTreeMap<Vec<u8>, u64> = BTreeMap::new();
    for backend in indexed {
        if let Some(subdomain) = &backend.access.subdomain {
            *hosts.entry(row_keys::host(subdomain, &backend.cluster)).or_default() += 1;
        }
    }
    for (host, bytes) in table(Table::SuppliedIds).into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let record: SubdomainRecord = decode(bytes).unwrap();
        assert_eq!(record.backends, hosts.remove(host).unwrap_or(0));
        assert_eq!(record.backends == 0, record.forget_at_ms.is_some());
        match record.forget_at_ms {
            Some(at_ms) => {
                assert!(table(Table::SuppliedEnds).contains_key(&row_keys::timed(at_ms, host)[..]))
            }
            None => assert!(supplied.insert(host)),
        }
    }
    assert_eq!(hosts, BTreeMap::new());
    // A supplied id is forgotten after its backend ended, and only then.
    let forgotten: BTreeSet<&[u8]> =
        table(Table::SuppliedEnds).into_keys().map(|entry| row_keys::split_timed(entry).unwrap().1).collect();
    assert!(forgotten.is_disjoint(&supplied));
    assert_eq!(table(Table::SuppliedIds).len(), forgotten.len() + supplied.len());
    let indexed: BTreeSet<Vec<u8>> = table(Table::Terminated).keys().map(|k| k.to_vec()).collect();
    assert_eq!(indexed, terminated);
    let mut heard = BTreeSet::new();
    for (id, bytes) in table(Table::Drones) {
        let id = row_keys::split_drone(id).unwrap();
        let drone: DroneRecord = decode(bytes).unwrap();
        assert_eq!(drone.backend_count, live.get(&id).copied().unwrap_or(0), "drone {id}");
        let declared = backends
            .values()
            .filter(|backend| backend.drone.id == id && backend.state().status() < BackendStatus::Terminated)
            .filter_map(|backend| backend.start.as_ref())
            .map(|start| start.memory_bytes);
        assert_eq!(drone.scheduling().declared_bytes, declared.sum::<u64>(), "drone {id}");
        assert!(drone.scheduling().demotions.len() <= DEMOTIONS_MAX);
        assert!(has_ranks || drone.scheduling.is_none(), "levels 1 and 2 cannot store {drone:?}");
        if let Some(digest) = drone.backends_digest {
            let backends = View(state).drone_backends(id, None, usize::MAX).unwrap();
            assert_eq!(digest, backends.into_iter().map(|(id, _)| id).collect(), "drone {id}");
        }
        assert_eq!(View(state).drone_by_name(&drone.cluster, &drone.name).unwrap().unwrap().0, id);
        assert!(id <= DroneId(progress.last_drone_id));
        let indexed_at_ms = drone.heard_indexed_at_ms.unwrap();
        assert!(
            drone.heard_at_ms() < indexed_at_ms + HEARD_REINDEX_MS,
            "a search for live drones would miss {id}"
        );
        heard.insert(row_keys::timed(indexed_at_ms, &row_keys::drone(id)));
    }
    let indexed: BTreeSet<Vec<u8>> = table(Table::DronesHeard).keys().map(|k| k.to_vec()).collect();
    assert_eq!(indexed, heard);
    assert_eq!(table(Table::DroneNames).len(), table(Table::Drones).len());

    // What a limit will end is indexed under that time, and nothing else is.
    let index = |t: Table| -> BTreeSet<Vec<u8>> { table(t).keys().map(|k| k.to_vec()).collect() };
    let indexed = backends.iter().filter_map(|(id, backend)| {
        assert_eq!(backend.end_indexed_at_ms, backend.ends_at_ms(), "{id}");
        backend.end_indexed_at_ms.map(|at_ms| row_keys::timed(at_ms, id.as_bytes()))
    });
    assert_eq!(index(Table::BackendEnds), indexed.collect());
    // An entry of a drain stands for its drone's deadline; it goes when the pass is over, the deadline does not.
    for entry in index(Table::DrainEnds) {
        let (at_ms, drone_id) = row_keys::split_timed(&entry).unwrap();
        let drone = View(state).drone(row_keys::split_drone(drone_id).unwrap()).unwrap().unwrap();
        assert!(drone.draining && drone.drain_deadline_ms == Some(at_ms), "{drone:?}");
    }

    // The last backend of a key is still known, and no other holds the key. Below level 3 it has failed to start.
    for (key, id) in table(Table::FailedStarts) {
        let backend = &backends[std::str::from_utf8(id).unwrap()];
        assert!(has_ranks || (backend.failed_starts > 0 && backend.failed_to_start()));
        assert_eq!(backend.state().status(), BackendStatus::Terminated);
        assert_eq!(row_keys::key(backend.key.as_name()), key);
        let held = View(state).key(backend.key.as_name()).unwrap();
        assert!(held.is_none_or(|held| has_ranks && held.backend_id().is_none()));
    }

    // Every action is that of its backend's records, and stands where they say.
    for (row_key, bytes) in table(Table::Actions) {
        let action: ActionRecord = decode(bytes).unwrap();
        let backend = &backends[&action.backend_id];
        assert_eq!(row_keys::drone(backend.drone.id), row_key[..4]);
        let (index, sub) = row_keys::split_action(row_key).unwrap();
        match action.action {
            PendingAction::Spawn { token, .. } => {
                assert_eq!((token, index, sub), (backend.token, backend.token.index(), 0));
                assert_eq!(backend.state().status(), BackendStatus::Scheduled, "{}", action.backend_id);
            }
            PendingAction::Terminate { .. } => assert_eq!(backend.terminate_action, Some((index, sub))),
        }
    }

    // The last events of keys are there, each in its place.
    let kept = View(state).cluster().unwrap().map_or(1, |cluster| cluster.key_events_kept);
    let first = progress.key_events.saturating_sub(u64::from(kept));
    let expected: BTreeSet<Vec<u8>> =
        (first..progress.key_events).map(|number| row_keys::key_event(number, kept)).collect();
    assert_eq!(index(Table::KeyEvents), expected);

    let mut indexed = BTreeSet::new();
    for (key, bytes) in table(Table::Idempotency) {
        let record: IdempotencyRecord = decode(bytes).unwrap();
        indexed.insert(row_keys::timed(record.expires_at_ms, key));
    }
    assert_eq!(index(Table::IdempotencyExpiry), indexed);
    assert_eq!(progress.idempotency_records, indexed.len() as u64);
    assert_eq!(progress.supplied_ids, table(Table::SuppliedIds).len() as u64);
}
