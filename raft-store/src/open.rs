//! Opens a data directory and starts the replica in it.

use crate::api::{LeaderInfo, OpenError, StoreConfig, storage};
use crate::backup::BACKUPS_MAX;
use crate::checksums::compare;
use crate::cluster_view::checksums::Checksums;
use crate::cluster_view::membership::MembershipView;
use crate::data_dir::inspect::{check_ends, open_databases};
use crate::data_dir::lock::lock_usable_dir;
use crate::election;
use crate::election::shared::Election;
use crate::election::timing::Timing;
use crate::forwarding::confirm_reads;
use crate::identity::naming::{DiskIdentity, Founding, Me, founders};
use crate::in_flight::InFlight;
use crate::log::store::LogStore;
use crate::machine::{AppliedTo, Raft, StateMachine};
use crate::membership::duties;
use crate::membership::reachability::{watch_own_address, watch_peers};
use crate::membership::waiting::Waiting;
use crate::migration::old_level;
use crate::peer_server::PeerServer;
use crate::raft::lanes::Lane;
use crate::raft::proposal_queue::{GROUP_WAIT_MAX, Groups, Responder, proposal_queue};
use crate::raft::role_changes::RoleChanges;
use crate::raft::stamper::Stamper;
use crate::raft::types::{Member, TypeConfig};
use crate::raft_rpc::network::PeerFactory;
use crate::raft_rpc::probes::Probes;
use crate::read_groups::{ReadGroups, read_queue};
use crate::replica::{Replica, Storage, leads_with_quorum};
use crate::snapshot::receive::{SnapshotReceiver, Turns};
use crate::snapshot::store::Snapshots;
use crate::state::handle::StateHandle;
use crate::state::wakeups::Wakeups;
use crate::store::Store;
use crate::system::boot_clock::{boot_ms, wall_ms};
use crate::system::disk_fitness::DiskFitness;
use crate::system::lifetime::Lifetime;
use crate::system::raft_thread::RaftThread;
use crate::tasks::{disk_watch, leader_duties, scrub, successors};
use crate::transport::client::RpcClients;
use crate::transport::early_election;
use crate::transport::empty_append_delay::CommitWaiters;
use crate::transport::endpoint::Endpoint;
use crate::transport::opening::Openings;
use crate::transport::spares::Spares;
use crate::transport::wire::Request;
use futures::future::{BoxFuture, join_all};
use holdfast_tables::View;
use holdfast_types::time::whole_ms;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ForwardToLeader, InitializeError, RaftError};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::{Semaphore, watch};

pub enum Opened {
    Member(Store),
    /// A process that is not a member yet, and waits to be assigned a member id.
    Waiting(Waiting),
}

impl Waiting {
    /// Waits until this process is assigned a member id, then starts its replica. Like [`Self::close`], it
    /// also waits for all clones to be dropped.
    pub async fn into_member(self) -> Result<Store, OpenError> {
        self.named().await;
        let config = self.shared.config.clone();
        self.close().await;
        Store::open_member(config).await
    }
}

impl Store {
    /// Opens the data directory, as a running member if the disk has a member id, or else as [`Waiting`].
    pub async fn open(config: StoreConfig) -> Result<Opened, OpenError> {
        match Waiting::open(&config).await? {
            Some(waiting) => Ok(Opened::Waiting(waiting)),
            None => Ok(Opened::Member(Self::open_member(config).await?)),
        }
    }

    /// Opens a member's replica and starts its tasks. On the coordinator of a new cluster, initialises Raft.
    // Boxed, so that openraft's code is compiled once, here, and not again in every program that calls this.
    pub fn open_member(config: StoreConfig) -> BoxFuture<'static, Result<Self, OpenError>> {
        Box::pin(Self::open_and_start(config))
    }

    async fn open_and_start(config: StoreConfig) -> Result<Self, OpenError> {
        let starting = |error: &dyn Display| OpenError::Storage {
            what: "starting the raft thread".to_owned(),
            error: error.to_string(),
        };
        let thread = RaftThread::start().map_err(|e| starting(&e))?;
        let in_flight = Arc::new(InFlight::default());
        let wakeups = Arc::new(Wakeups::default());
        let opening = start(config, in_flight.clone(), wakeups.clone());
        let replica = thread.handle().spawn(opening).await.map_err(|e| starting(&e))??;
        thread.forbid_disk_waits().await;
        // These tasks read the state, so they must not run on the raft thread.
        replica.life.tasks.spawn(leader_duties::run(replica.clone()));
        replica.life.tasks.spawn(compare::run(replica.clone()));
        replica.life.tasks.spawn(successors::run(replica.clone(), in_flight.clone()));
        // Confirm reads on the readers' runtime, so that a batch of them costs one cross-thread wakeup.
        let (reads, read_groups) = read_queue();
        replica.life.tasks.spawn(confirm_read_groups(replica.clone(), read_groups));
        // The disk watch gets its own thread, because it monitors the raft thread too.
        let watch = disk_watch::start(&replica).map_err(|e| starting(&e))?;
        let scrub = scrub::start(&replica).map_err(|e| starting(&e))?;
        Ok(Self {
            replica,
            in_flight,
            reads,
            wakeups,
            backups: Arc::new(Semaphore::new(BACKUPS_MAX)),
            thread: Arc::new(Mutex::new(Some(thread))),
            background: Arc::new(Mutex::new(vec![watch, scrub])),
        })
    }
}

/// Opens the replica and spawns the raft thread's tasks. Must be called on the raft thread.
async fn start(
    config: StoreConfig,
    in_flight: Arc<InFlight>,
    wakeups: Arc<Wakeups>,
) -> Result<Arc<Replica>, OpenError> {
    // Disable elections at first, or a sole voter would elect itself before its disk and state are checked.
    let raft_config = Arc::new(Config { enable_elect: false, ..raft_config(&config)? });
    let dir = config.data_dir.clone();
    let lock = lock_usable_dir(&dir)?;
    let checksums = Checksums::open(&dir)?;
    let stamper = Arc::new(Stamper::default());
    let (mut log, state, snapshots) = open_databases(&dir, config.state_memory, stamper.clone())?;
    let naming =
        log.naming().ok_or_else(|| storage("opening the log", &dir.join("log"))("this disk has no name"))?;
    let is_pristine = log.is_pristine();
    let is_formed = check_databases(&dir, &naming.cluster_id, &log, &state, &snapshots)?;
    if let Some(held) = snapshots.current().and_then(|(meta, _)| meta.last_log_id) {
        log.finish_install(held).await.map_err(storage("opening the log", &dir.join("log")))?;
    }
    let listener = holdfast_sockets::listen(config.peer_listen)
        .map_err(|error| OpenError::Listen { addr: config.peer_listen, error })?;

    let applied = watch::Sender::new(AppliedTo::default());
    let applied_rx = applied.subscribe();
    let members = watch::Sender::default();
    let machine = StateMachine::new(
        state.clone(),
        snapshots.clone(),
        stamper.clone(),
        applied,
        members.clone(),
        wakeups,
    )
    .map_err(storage("reading the state", &dir.join("state")))?;
    let me = Me { id: naming.member_id, cluster_id: naming.cluster_id.clone(), disk: log.disk().clone() };
    let id = me.id;
    tracing::info!(id, cluster = %me.cluster_id, disk = %me.disk.identity, start = me.disk.starts.last().number, "opening the replica");
    let endpoint = Endpoint::new(me, config.advertise_url.clone(), MembershipView::new(members));
    let endpoint = Arc::new(endpoint.with_tls(config.peer_tls.clone()));
    let checksums = Arc::new(checksums);
    let hurries = Arc::<CommitWaiters>::default();
    let timing = Timing::from_ms(config.election_timeout_ms);
    let election = Arc::new(Election::new(id, endpoint.me.disk.starts.last().number, timing, boot_ms));
    let election_clients = Arc::new(RpcClients::new(endpoint.clone()));
    let spares = Arc::<Spares>::default();
    let network = PeerFactory {
        endpoint: endpoint.clone(),
        checksums: checksums.clone(),
        hurries: hurries.clone(),
        snapshots: snapshots.clone(),
        elections: election_clients.clone(),
        spares: spares.clone(),
        election: election.clone(),
    };
    let raft = Raft::new(id, raft_config, network, log.clone(), machine)
        .await
        .map_err(storage("starting the replica", &dir))?;

    let (proposals, groups) = proposal_queue();
    let replica = Arc::new(Replica {
        naming: naming.clone(),
        raft: raft.clone(),
        proposals,
        storage: Storage { log, state, snapshots: snapshots.clone(), _lock: lock },
        clients: RpcClients::new(endpoint.clone()),
        bulk_clients: RpcClients::new(endpoint.clone()),
        election_clients,
        relay_clients: RpcClients::new(endpoint.clone()),
        relay_handler: Default::default(),
        next_claims: Default::default(),
        channel_handler: Default::default(),
        voter_guard: Default::default(),
        election,
        probes: Probes::default(),
        endpoint,
        checksums,
        leader_link: Arc::default(),
        stamper,
        disk: Arc::new(DiskFitness::default()),
        applied: applied_rx,
        leader: watch::Sender::new(None),
        formed: AtomicBool::new(is_formed),
        changing: tokio::sync::Mutex::default(),
        life: Lifetime::default(),
        config,
    });
    let server = Arc::new(PeerServer {
        replica: replica.clone(),
        in_flight,
        hurries,
        receiver: SnapshotReceiver {
            turns: Turns::default(),
            snapshots,
            disk_reserve_bytes: replica.config.disk_reserve_bytes,
        },
        openings: Openings::new(replica.config.peer_tls.clone(), replica.config.owner_only),
    });
    let Lifetime { tasks, cancel, .. } = &replica.life;
    let cancel = cancel.clone();
    tasks.spawn(async move { server.run(listener, cancel).await });
    tasks.spawn(watch_own_address(replica.clone()));
    tasks.spawn(watch_peers(replica.clone()));
    tasks.spawn(write_proposals(replica.clone(), groups));
    tasks.spawn(watch_leader(replica.clone()));
    tasks.spawn(elect(replica.clone(), spares));
    tasks.spawn(duties::run(replica.clone()));
    if is_pristine && let Some(members) = naming.founding.as_ref().and_then(initial_membership) {
        match raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => {
                replica.stop().await;
                return Err(storage("initialising the cluster", &dir)(error));
            }
        }
    }
    Ok(replica)
}

/// Fails if log, state and snapshots are inconsistent. Returns whether the cluster is formed and can serve.
fn check_databases(
    dir: &Path,
    cluster_id: &str,
    log: &LogStore,
    state: &StateHandle,
    snapshots: &Snapshots,
) -> Result<bool, OpenError> {
    let log_dir = dir.join("log");
    let state_dir = dir.join("state");
    let formed = View(state).cluster().map_err(storage("reading the state", &state_dir))?;
    if let Some(cluster) = formed.as_ref().filter(|cluster| cluster.cluster_id != cluster_id) {
        return Err(storage("comparing log and state", dir)(format!(
            "the log belongs to cluster {cluster_id}, but the state to cluster {}",
            cluster.cluster_id
        )));
    }
    let (applied, _) = state.applied().map_err(storage("reading the state", &state_dir))?;
    if log.is_pristine() && applied.is_some() {
        return Err(storage("opening the log", &log_dir)(
            "it is empty, but the state is not: this member has lost its log and its vote; remove the member and give it an \
             empty data directory",
        ));
    }
    log.note_applied(applied);
    check_ends(log, state, snapshots).map_err(storage("comparing log and state", dir))?;
    let old_level = old_level(&View(state)).map_err(storage("reading the state", &state_dir))?;
    Ok(formed.is_some() && old_level.is_none())
}

pub fn raft_config(config: &StoreConfig) -> Result<Config, OpenError> {
    let timing = Timing::from_ms(config.election_timeout_ms);
    let raft = Config {
        cluster_name: "holdfast".into(),
        // Disable openraft's heartbeats: `crate::election` sends them, and starts elections. openraft still
        // uses the next three durations as its heartbeat timeout, vote timeout and leader lease. As a
        // backstop, it starts an election itself after the sum of the last two.
        enable_heartbeat: false,
        heartbeat_interval: whole_ms(timing.response()),
        election_timeout_min: whole_ms(timing.response()) + 1,
        election_timeout_max: whole_ms(timing.lease()),
        max_payload_entries: 1024,
        snapshot_policy: SnapshotPolicy::LogsSinceLast(config.snapshot_every),
        // Keep this many entries after a snapshot. A follower that needs an older one gets the snapshot.
        max_in_snapshot_log_to_keep: config.snapshot_every / 2,
        purge_batch_size: 256,
        install_snapshot_timeout: 600_000,
        enable_pre_vote: Some(true),
        // Make a restarted leader begin a new term, because the old term's clock existed only in memory.
        enable_leader_restore: Some(false),
        // Forbid a follower's log to shrink: a member that loses its disk must rejoin under a new id.
        allow_log_reversion: Some(false),
        // Grow the replication backoff in small steps, so that a new member is reached soon after it has
        // opened its databases. Its status messages would reset the backoff, but it sends none before that.
        backoff: Some("5ms 10ms 15ms ...1s".into()),
        ..Config::default()
    };
    raft.validate()
        .map_err(|e| OpenError::Config { field: "election-timeout", problem: format!("is not usable: {e}") })
}

/// Returns a new cluster's first membership, or `None` unless this process coordinates `cluster init`.
fn initial_membership(founding: &Founding) -> Option<BTreeMap<u64, Member>> {
    let members = founders(&founding.members).zip(&founding.identities);
    let member = |((id, addr), identity): ((u64, &str), &DiskIdentity)| {
        (id, Member { peer_addr: addr.to_owned(), identity: *identity })
    };
    (!founding.identities.is_empty()).then(|| members.map(member).collect())
}

async fn write_proposals(replica: Arc<Replica>, groups: Groups) {
    let raft = &replica.raft;
    let election = &replica.election;
    let write = |proposed, responder: Responder| async move {
        if election.is_handing_over() {
            let _ = responder.result.send(Err(ForwardToLeader::empty().into()));
            return true;
        }
        raft.client_write_ff(proposed, Some(responder)).await.is_ok()
    };
    replica.life.cancel.run_until_cancelled(groups.run(GROUP_WAIT_MAX, write)).await;
}

async fn confirm_read_groups(replica: Arc<Replica>, groups: ReadGroups) {
    replica.life.cancel.run_until_cancelled(groups.run::<TypeConfig, _>(|| confirm_reads(&replica))).await;
}

async fn elect(replica: Arc<Replica>, spares: Arc<Spares>) {
    let all = async {
        tokio::join!(
            election::run::run(&*replica),
            early_election::run(&*replica),
            keep_spares(&replica, &spares),
            keep_bulk_connections(&replica)
        )
    };
    replica.life.cancel.run_until_cancelled(all).await;
}

async fn keep_spares(replica: &Replica, spares: &Spares) {
    loop {
        let metrics = replica.metrics();
        let links = replica.election.links();
        let membership = metrics.membership_config.membership();
        let linked = membership.voter_ids().filter(|id| links.contains_key(id));
        let voters = linked.filter_map(|id| Some((id, membership.get_node(&id)?.clone())));
        spares.keep(&replica.endpoint, voters.collect()).await;
        tokio::time::sleep(replica.election.timing.silent_interval()).await;
    }
}

/// Keeps a connection for bulk proposals open to each peer, to save up to three round trips after a failover.
async fn keep_bulk_connections(replica: &Replica) {
    let timing = replica.election.timing;
    loop {
        let clients =
            replica.election.links().into_keys().filter_map(|id| replica.client_for(Lane::Requests, 0, id));
        // Send a request without effect, whose timeout closes the connection if it is dead.
        join_all(
            clients.map(|client| async move { client.request(&Request::MayLead, timing.steady()).await }),
        )
        .await;
        tokio::time::sleep(timing.probe()).await;
    }
}

/// Publishes the current leader to subscribers, and fails the replica if openraft has failed.
async fn watch_leader(replica: Arc<Replica>) {
    let metrics = replica.raft.metrics();
    // Wake only when the Raft role changes. openraft runs on this thread, so `metrics` is current on waking.
    let mut role = RoleChanges::of(&replica.raft);
    let mut urls = replica.endpoint.directory.changes();
    let mut fitness = replica.disk.changes();
    let mut outlook = replica.election.outlook();
    loop {
        {
            let now = metrics.borrow_watched();
            if let Err(fatal) = &now.running_state {
                let why = fatal.to_string();
                drop(now);
                if !replica.life.cancel.is_cancelled() {
                    replica.life.fail(why);
                }
                return;
            }
            let followed = outlook.borrow_and_update().leader;
            // Hide this replica as leader if its disk is stuck, so that callers wait for another.
            let leader = followed.filter(|id| *id != replica.id() || !replica.disk.is_stuck());
            // Report no leader once this member is removed: leaders stop contacting it, so its view is stale.
            let leader = if replica.removed().is_none() { leader } else { None };
            let info = leader.map(|id| LeaderInfo { id, url: replica.endpoint.directory.url_of(id) });
            if leads_with_quorum(&now, &replica.election) {
                replica.stamper.led_quorum(now.current_term, wall_ms(), replica.config.election_timeout_ms);
            }
            replica.leader.send_if_modified(|known| {
                let changed = *known != info;
                *known = info;
                changed
            });
        }
        tokio::select! {
            changed = role.changed() => if changed.is_err() && replica.life.cancel.is_cancelled() { return },
            _ = outlook.changed() => {}
            _ = urls.changed() => {}
            _ = fitness.changed() => {}
            () = tokio::time::sleep(Duration::from_millis(replica.config.election_timeout_ms)) => {}
            () = replica.life.cancel.cancelled() => return,
        }
    }
}
