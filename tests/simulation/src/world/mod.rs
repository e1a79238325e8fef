//! The simulated world: machines, processes, connections, clients, and what goes wrong. It is a queue of events in the order
//! of real time. openraft's tasks run in between; what they want of the world they add to the queue ([`later`]).

mod alarms;
mod clients;
mod copies;
mod deploys;
mod describe;
mod dials;
mod faults;
mod files;
mod fleet;
mod formation;
mod heals;
mod hosts;
mod joins;
mod kept_keys;
mod key_settings;
mod lasting;
mod liveness;
mod lock_holders;
mod lock_rounds;
mod net;
mod operator;
mod peers;
mod plan;
mod programs;
mod proposals;
mod registration;
mod renewals;
mod restores;
pub mod scripted;
mod sessions;
mod templates;

pub use alarms::{ALARM_KEYS, wall_ms};
pub use clients::{Client, Operation};
pub use copies::{SharedCopy, StoreObject};
pub use faults::Fault;
pub use files::FILES_KEYS;
pub use fleet::{Breakage, MACHINES_MIN, StartFailure};
pub use formation::Formation;
pub use hosts::{Host, host_at};
pub use lasting::Lasting;
pub use plan::Moment;
pub use registration::Handshake;

use crate::dice::Dice;
use crate::drone::Machine;
use crate::invariants::{self, Violation, observe};
use crate::options::Options;
use crate::report::Counts;
use crate::runtime;
use holdfast_raft_store::simulated::Incoming;
use net::Net;
use plan::Plan;
use proposals::Waiting;
use sessions::Session;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::{Duration, Instant};

/// Something that happens.
pub type Job = Box<dyn FnOnce(&mut World)>;

thread_local! {
    static JOBS: RefCell<VecDeque<Job>> = RefCell::default();
}

/// Has the world do something as soon as the current task waits.
pub fn later(job: impl FnOnce(&mut World) + 'static) {
    JOBS.with(|it| it.borrow_mut().push_back(Box::new(job)));
}

pub const MS: u64 = 1_000_000;
pub const SECOND: u64 = 1_000 * MS;

/// A run that broke an invariant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Failure {
    pub violation: Violation,
    /// Number of the step, as in the event log.
    pub step: u64,
    pub at_ns: u64,
}

/// See the module.
pub struct World {
    pub options: Options,
    pub dice: Dice,
    /// Of the present cluster. Its format level may have been raised since.
    pub formation: Formation,
    /// The backup of the cluster before the present one.
    backup: Option<restores::Backup>,
    pub election_timeout_ms: u64,
    pub snapshot_every: u64,
    /// Pause between two sweeps. With many keys the sweep lags, and other commands meet keys that have expired.
    sweep_pause_ms: u64,
    plan: Plan,
    /// While the lasting fault of this run lasts.
    phase: Option<liveness::Phase>,
    events: BTreeMap<(u64, u64), Job>,
    event_count: u64,
    /// Events that have happened.
    pub step: u64,
    pub net: Net,
    /// Where controllers run, or can run.
    pub hosts: Vec<Host>,
    /// Where drones run.
    pub machines: Vec<Machine>,
    pub clients: Vec<Client>,
    pub files: files::Files,
    joins: joins::Joins,
    sessions: BTreeMap<u64, Session>,
    /// Proposals of drone sessions that have no answer yet.
    waiting: BTreeMap<u64, Vec<Waiting>>,
    /// Connections between controllers' processes, by the numbers of both.
    connected: BTreeMap<(u64, u64), Incoming>,
    /// When each of their connections is open, or will be.
    dialled: BTreeMap<dials::Connection, u64>,
    /// Processes, sessions and proposals that there were so far: each has a number of its own.
    numbers: u64,
    pub counts: Counts,
    /// Where the clocks of the real decisions begin, which use the standard library's.
    epoch: Instant,
    /// Faults come, or everything has yet to heal after them.
    has_faults: bool,
    /// Faults have ended at this time, and everything must heal.
    heals_since: Option<u64>,
    /// How often all faults have ended.
    heal_count: u64,
    /// Keys whose backend was seen ready since then.
    served: BTreeSet<String>,
    /// Members whose disk was lost, ever.
    lost_members: BTreeSet<u64>,
    /// The member that the operator is replacing.
    replaces: Option<u64>,
    /// What clients asked and were answered, if that is wanted.
    pub history: Vec<Operation>,
    /// Events in words, if they are wanted.
    pub log: Option<Vec<String>>,
}

impl World {
    /// The world of a seed.
    pub fn new(mut options: Options) -> Self {
        options.has_files &= options.lasting.is_none() && options.broken_drone.is_none();
        options.has_built_in_store &= options.has_files;
        options.has_alarms &= options.lasting.is_none() && options.broken_drone.is_none();
        options.has_joins &= options.lasting.is_none() && options.broken_drone.is_none();
        options.has_lock_rounds &= options.lasting.is_none() && options.broken_drone.is_none();
        runtime::reset(options.seed);
        invariants::reset();
        observe(|it| it.only_exclusion = options.only_exclusion);
        JOBS.with(|it| it.borrow_mut().clear());
        let mut dice = Dice::new(options.seed ^ 0x686f_6c64_6661_7374);
        let mut world = Self {
            formation: Formation::first(&mut dice, options.seed),
            backup: None,
            election_timeout_ms: dice.pick(&[1_000, 2_000, 3_000]).unwrap_or(2_000),
            snapshot_every: dice.within(50..=400),
            sweep_pause_ms: if dice.chance(500) { 0 } else { 30_000 },
            plan: Plan::default(),
            phase: None,
            events: BTreeMap::new(),
            event_count: 0,
            step: 0,
            net: Net::default(),
            hosts: Vec::new(),
            machines: Vec::new(),
            clients: Vec::new(),
            files: files::Files::default(),
            joins: joins::Joins::new(options.seed),
            sessions: BTreeMap::new(),
            waiting: BTreeMap::new(),
            connected: BTreeMap::new(),
            dialled: BTreeMap::new(),
            numbers: 0,
            counts: Counts::default(),
            epoch: Instant::now(),
            has_faults: false,
            heals_since: None,
            heal_count: 0,
            served: BTreeSet::new(),
            lost_members: BTreeSet::new(),
            replaces: None,
            history: Vec::new(),
            log: options.logs.then(Vec::new),
            dice,
            options,
        };
        if world.options.lasting.is_some() {
            world.formation = Formation::usual();
            world.election_timeout_ms = world.options.lasting_election_timeout_ms;
            world.sweep_pause_ms = 0;
        }
        if world.options.has_short_retention {
            world.sweep_pause_ms = 0;
        }
        world.make_hosts();
        world.make_machines();
        world.make_clients();
        world.make_program();
        world.net = Net::new(world.hosts.len() + world.machines.len() + world.clients.len());
        world.begin_operator();
        if world.options.has_templates {
            world.use_templates();
            world.poll_kept_keys();
        }
        if world.options.has_files {
            world.use_files();
        }
        if world.options.has_alarms {
            world.use_alarms();
        }
        if world.options.has_key_settings && world.options.has_files {
            world.use_key_settings();
        }
        if world.options.has_joins {
            world.use_join_tokens();
        }
        if world.options.has_lock_rounds {
            world.make_lock_holders();
        }
        if let Some(breakage) = world.options.broken_drone {
            world.begin_fleet(breakage);
        }
        match world.options.lasting {
            Some(kind) => world.begin_liveness(kind),
            None => world.begin_faults(),
        }
        world
    }

    /// Until when phases of random faults come, in real time. The run ends when everything has healed after them.
    fn end_ns(&self) -> u64 {
        if self.options.lasting.is_some() { 0 } else { self.options.minutes * 60 * SECOND }
    }

    pub fn now_ns(&self) -> u64 {
        runtime::now_ns()
    }

    /// A number that nothing else has.
    pub fn number(&mut self) -> u64 {
        self.numbers += 1;
        self.numbers
    }

    /// Has something happen at a moment of real time.
    pub fn at(&mut self, at_ns: u64, job: impl FnOnce(&mut World) + 'static) {
        self.event_count += 1;
        self.events.insert((at_ns.max(self.now_ns()), self.event_count), Box::new(job));
    }

    /// Has something happen after a while.
    pub fn after(&mut self, in_ns: u64, job: impl FnOnce(&mut World) + 'static) {
        self.at(self.now_ns() + in_ns, job);
    }

    /// Adds a line to the event log.
    pub fn note(&mut self, line: impl FnOnce() -> String) {
        if let Some(log) = &mut self.log {
            let at_ms = runtime::now_ns() / MS;
            log.push(format!("{:>8} {:>4}.{:03} s  {}", self.step, at_ms / 1000, at_ms % 1000, line()));
        }
    }

    /// A clock that may be as wrong as clocks may be.
    pub fn random_clock(&mut self) -> runtime::Clock {
        hosts::random_clock(&mut self.dice)
    }

    /// A host's `CLOCK_BOOTTIME` as the standard library's clock, for decisions that use that.
    fn instant(&self, host: usize) -> Instant {
        self.epoch + Duration::from_nanos(self.hosts[host].clock.shows(self.now_ns()))
    }

    /// Runs to the end, or to the first broken invariant.
    pub fn run(&mut self) -> Result<(), Failure> {
        let end_ns = self.end_ns();
        loop {
            self.settle();
            if let Some(violation) = observe(|it| it.violation.clone()) {
                return Err(Failure { violation, step: self.step, at_ns: self.now_ns() });
            }
            let event = self.events.first_key_value().map(|((at_ns, _), _)| *at_ns);
            let next_ns = event.into_iter().chain(runtime::next_timer()).min().unwrap_or(end_ns);
            let is_over = next_ns >= end_ns && !self.has_faults;
            if is_over || self.options.until_step.is_some_and(|until| self.step >= until) {
                break;
            }
            runtime::advance_to(next_ns);
            if event == Some(next_ns)
                && let Some((_, job)) = self.events.pop_first()
            {
                self.step += 1;
                runtime::mix(self.step);
                job(self);
            }
        }
        Ok(())
    }

    /// Does everything that can be done before time passes.
    fn settle(&mut self) {
        loop {
            runtime::run_ready();
            let Some(job) = JOBS.with(|it| it.borrow_mut().pop_front()) else { return };
            job(self);
        }
    }

    /// A broken invariant that the world itself has noticed.
    pub fn violated(&mut self, invariant: &'static str, what: String) {
        observe(|it| it.check(invariant, Err(what)));
    }
}
