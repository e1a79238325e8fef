//! The machines of the controllers, and their processes.

use super::copies::{SharedCopy, StoreCopy};
use super::{Job, SECOND, World};
use crate::controller::{
    Controller, confirm_reads, follow_saves, lead, run_start_loop, settle_alarms, watch,
};
use crate::dice::Dice;
use crate::raft::{
    Disk, Links, LogStore, Owner, Raft, SharedDisk, SharedState, Simulated, StateMachine, shared,
};
use crate::runtime::{self, Clock, boot_ms, spawn_in};
use holdfast_raft_store::simulated::{
    Disk as DiskName, DiskJudge, Election, Endpoint, Me, Member, MembershipView, Naming, Stamper, Timing,
    elect, elect_early, raft_config, read_queue,
};
use holdfast_raft_store::{DiskIdentity, StoreConfig};
use parking_lot::MutexGuard;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Name of the cluster.
const CLUSTER: &str = "simulated";
/// How far a clock may be off, in millionths: a little less than is tolerated.
pub const CLOCK_ERROR_PPM: u64 = 49_000;

/// A machine on which a controller runs, or can run.
pub struct Host {
    pub clock: Clock,
    pub disk: SharedDisk,
    /// It stays empty unless the run has the built-in store.
    pub copy: SharedCopy,
    pub running: Option<Running>,
    /// How long its process waits for a CPU between two slices.
    pub starved_ns: u64,
}

/// A controller's process.
pub struct Running {
    pub start: u64,
    pub process: runtime::Process,
    pub identity: DiskIdentity,
    /// `None` while it waits to be named, or is starting.
    pub controller: Option<Arc<Controller>>,
    /// What has to wait until it continues, while it is paused.
    pub deferred: Option<Vec<Job>>,
    /// Since when its proposals find no leader.
    pub failing_since: Option<u64>,
}

/// Address of a host.
pub fn address(host: usize) -> String {
    format!("h{host}:1")
}

/// The host at an address.
pub fn host_at(address: &str) -> usize {
    let number = address.strip_prefix('h').and_then(|rest| rest.split(':').next());
    number.and_then(|number| number.parse().ok()).expect("all addresses are ours")
}

/// A clock that may be as wrong as clocks may be.
pub fn random_clock(dice: &mut Dice) -> Clock {
    let error = match dice.below(4) {
        0 => 0,
        1 => 2 * CLOCK_ERROR_PPM,
        2 => CLOCK_ERROR_PPM,
        _ => dice.within(0..=2 * CLOCK_ERROR_PPM),
    };
    let offset_ns = (dice.within(86_400..=864_000) * SECOND) as i64;
    Clock { offset_ns, speed_ppm: 1_000_000 - CLOCK_ERROR_PPM + error }
}

impl Host {
    pub fn disk(&self) -> MutexGuard<'_, Disk> {
        self.disk.lock()
    }

    pub fn controller(&self) -> Option<&Arc<Controller>> {
        self.running.as_ref()?.controller.as_ref()
    }

    pub fn is_paused(&self) -> bool {
        self.running.as_ref().is_some_and(|running| running.deferred.is_some())
    }
}

impl World {
    /// The hosts, of which the first few form the cluster.
    pub(super) fn make_hosts(&mut self) {
        let members = match self.options.lasting {
            Some(kind) => kind.hosts(&mut self.dice),
            None if self.dice.chance(650) => 3,
            None => 5,
        };
        for _ in 0..members {
            let clock = random_clock(&mut self.dice);
            let dice = Dice::new(self.dice.roll());
            let copy = StoreCopy::of_host(self.hosts.len());
            let host = Host { clock, disk: shared(dice), copy, running: None, starved_ns: 0 };
            host.disk().lies = self.options.disks_lie;
            self.hosts.push(host);
        }
        let nodes = self.hosts.iter().enumerate().map(|(host, it)| {
            (host as u64 + 1, Member { peer_addr: address(host), identity: it.disk().identity })
        });
        let nodes: BTreeMap<u64, Member> = nodes.collect();
        for host in 0..members {
            let member_id = host as u64 + 1;
            self.hosts[host].disk().naming =
                Some(Naming { cluster_id: CLUSTER.to_owned(), member_id, founding: None });
            self.start_host(host, (host == 0).then(|| nodes.clone()));
        }
    }

    /// The process, if it still runs and is a member.
    pub fn controller(&self, owner: Owner) -> Option<Arc<Controller>> {
        let running = self.hosts[owner.host].running.as_ref().filter(|it| it.start == owner.start)?;
        running.controller.clone()
    }

    /// Starts the controller of a host. `initialises`: the first membership, if it has to write that.
    pub fn start_host(&mut self, host: usize, initialises: Option<BTreeMap<u64, Member>>) {
        if self.hosts[host].running.is_some() || self.stays_faulty(host) {
            return;
        }
        let start = self.number();
        let clock = self.hosts[host].clock;
        let process = runtime::new_process(clock);
        let disk = self.hosts[host].disk.clone();
        let (naming, me) = {
            let mut disk = self.hosts[host].disk();
            disk.starts.begin();
            let name = DiskName { identity: disk.identity, starts: disk.starts.clone() };
            (disk.naming.clone(), name)
        };
        self.hosts[host].running = Some(Running {
            start,
            process,
            identity: me.identity,
            controller: None,
            deferred: None,
            failing_since: None,
        });
        let Some(naming) = naming else {
            self.note(|| format!("host {host} starts and waits to be named"));
            return;
        };
        let owner = Owner { host, start, member: naming.member_id };
        self.note(|| format!("host {host} starts as member {}", owner.member));
        let me = Me { id: owner.member, cluster_id: naming.cluster_id, disk: me };
        let config = self.raft_config(host);
        let sweep_pause_ms = self.sweep_pause_ms;
        let timeout_ms = self.election_timeout_ms;
        let formation = self.formation;
        let keep_ms = self.options.terminated_keep_ms();
        let checks = self.options.checks_identity;
        let keeps_keys =
            (self.options.has_templates || self.options.has_alarms) && self.options.starts_kept_keys;
        let settles_alarms = self.options.has_alarms && self.options.has_files;
        let follows_saves = self.options.has_built_in_store;
        let store_url = self.options.store_url();
        let copy = self.hosts[host].copy.clone();
        spawn_in(process, async move {
            let stamper = Arc::new(Stamper::with_clock(boot_ms));
            let members = tokio::sync::watch::Sender::default();
            let membership = MembershipView::new(members.clone());
            let endpoint = Arc::new(Endpoint::new(me, format!("http://h{host}"), membership));
            let state = SharedState::open(owner, &disk, stamper.clone(), members);
            let log = LogStore::open(owner.member, &disk, state.clone(), stamper.clone());
            let start = endpoint.me.disk.starts.last().number;
            let election = Arc::new(Election::new(owner.member, start, Timing::from_ms(timeout_ms), boot_ms));
            let links = Links {
                owner,
                endpoint: endpoint.clone(),
                election: election.clone(),
                notices_losses: checks,
            };
            let machine = StateMachine(state.clone());
            let raft = Raft::new(owner.member, Arc::new(config), links, log.clone(), machine).await;
            // The disk fails. If a log and a state did not fit together, the cluster would not heal.
            let Ok(raft) = raft else { return super::later(move |world| world.has_failed(owner)) };
            let (reads, read_groups) = read_queue();
            let controller = Arc::new(Controller {
                owner,
                raft: raft.clone(),
                log,
                state,
                endpoint,
                leader_link: Default::default(),
                refused_by: Default::default(),
                reads,
                stamper,
                election,
                disk: DiskJudge::new(0, timeout_ms).into(),
                store_url,
                copy,
                wanted_indexes: Default::default(),
                turns: Default::default(),
            });
            let started = controller.clone();
            super::later(move |world| world.started(started));
            let elector = controller.clone();
            let follower = controller.clone();
            spawn_in(process, async move { elect(&*elector).await });
            spawn_in(process, async move { elect_early(&*follower).await });
            let reader = controller.clone();
            spawn_in(
                process,
                async move { read_groups.run::<Simulated, _>(|| confirm_reads(&reader)).await },
            );
            spawn_in(process, watch(controller.clone()));
            if settles_alarms {
                spawn_in(process, settle_alarms(controller.clone()));
            }
            if follows_saves {
                spawn_in(process, follow_saves(controller.clone()));
            }
            if keeps_keys {
                spawn_in(process, run_start_loop(controller.clone()));
            }
            spawn_in(process, lead(controller, formation, keep_ms, sweep_pause_ms));
            if let Some(members) = initialises {
                raft.initialize(members).await.expect("the log is empty");
            }
        });
    }

    fn raft_config(&self, host: usize) -> openraft::Config {
        let config = StoreConfig {
            data_dir: "unused".into(),
            peer_listen: ([127, 0, 0, 1], 1).into(),
            advertise_url: format!("http://h{host}"),
            terminated_keep_ms: 0,
            key_events_kept: 1,
            election_timeout_ms: self.election_timeout_ms,
            snapshot_every: self.snapshot_every,
            disk_reserve_bytes: 0,
            state_memory: Default::default(),
            peer_tls: None,
            owner_only: false,
        };
        let mut config = raft_config(&config).expect("the settings are in bounds");
        if !self.options.checks_identity {
            // A member that has lost its disk is to be taken for what it was.
            config.allow_log_reversion = Some(true);
        }
        config
    }

    fn started(&mut self, controller: Arc<Controller>) {
        let owner = controller.owner;
        if let Some(running) = &mut self.hosts[owner.host].running
            && running.start == owner.start
        {
            running.controller = Some(controller);
        }
    }

    /// Ends the controller of a host at once, as `kill -9` or a power loss does.
    pub fn kill_host(&mut self, host: usize) {
        let Some(running) = self.hosts[host].running.take() else { return };
        self.note(|| format!("host {host} crashes"));
        runtime::kill(running.process);
        if let Some(controller) = running.controller {
            controller.log.crash(&mut self.dice);
        }
        self.close_connections(host, running.start);
        self.host_is_gone(host);
    }

    /// A controller has failed for good. Its supervisor starts it again.
    pub fn has_failed(&mut self, owner: Owner) {
        if self.hosts[owner.host].running.as_ref().is_some_and(|running| running.start == owner.start) {
            self.kill_host(owner.host);
            self.after(SECOND, move |world| world.start_host(owner.host, None));
        }
    }

    pub fn pause_host(&mut self, host: usize) {
        let Some(running) = self.hosts[host].running.as_mut().filter(|it| it.deferred.is_none()) else {
            return;
        };
        runtime::pause(running.process);
        running.deferred = Some(Vec::new());
        self.note(|| format!("host {host} is paused"));
        self.host_is_silent(host);
    }

    pub(super) fn mend_disk(&mut self, host: usize) {
        if !self.stays_faulty(host) {
            self.hosts[host].disk().mend();
        }
    }

    pub fn resume_host(&mut self, host: usize) {
        if self.stays_faulty(host) {
            return;
        }
        let Some(running) = &mut self.hosts[host].running else { return };
        let Some(deferred) = running.deferred.take() else { return };
        runtime::resume(running.process);
        self.note(|| format!("host {host} continues"));
        for job in deferred {
            job(self);
        }
    }

    /// Does something as the process of a host, which may be paused. `false` if it is.
    pub(super) fn defers(&mut self, host: usize, job: impl FnOnce(&mut World) + 'static) -> bool {
        match self.hosts[host].running.as_mut().and_then(|running| running.deferred.as_mut()) {
            Some(deferred) => {
                deferred.push(Box::new(job));
                true
            }
            None => {
                job(self);
                false
            }
        }
    }

    /// Replaces the disk of a host by an empty one. With identities a new process waits on it; without them, it starts
    /// with the settings of the old one, and so as the same member.
    pub fn lose_disk(&mut self, host: usize) {
        self.kill_host(host);
        let dice = Dice::new(self.dice.roll());
        let new = shared(dice);
        {
            let old = self.hosts[host].disk();
            let mut new = new.lock();
            new.lies = self.options.disks_lie;
            if !self.options.checks_identity {
                new.identity = old.identity;
                new.naming = old.naming.clone();
            }
        }
        self.hosts[host].disk = new;
        self.hosts[host].copy.lock().empty();
        self.note(|| format!("host {host} has lost its disk"));
    }
}
