//! What can happen in a run, the messages in flight, and what is counted.

use super::templates::TemplateOp;
use super::versions::VersionOp;
use holdfast_keys::RenewKey;
use holdfast_state::backends::DueAction;
use holdfast_state::drones::{Differences, HeartbeatItem};
use holdfast_state::log::Sweep;
use holdfast_types::BackendStatus;
use holdfast_types::{LeaseConfig, ListedBackend};

/// One thing that happens.
#[derive(Debug, Clone)]
pub enum Op {
    Connect {
        key: usize,
        tag: u8,
        first: usize,
        second: usize,
        ttl_ms: Option<u64>,
    },
    Template(TemplateOp),
    Version(VersionOp),
    Heartbeat(usize),
    Renew(usize),
    ReadActions(usize),
    Deliver(proptest::sample::Index),
    Repeat(proptest::sample::Index),
    Lose(proptest::sample::Index),
    /// Every drone sends what it has to send, and everything arrives, in order.
    Settle,
    Advance(u64),
    AdvanceToExpiry {
        key: usize,
        offset_ms: i64,
    },
    Restart {
        drone: usize,
        wall_ms: i64,
    },
    /// A drone of that name starts on another machine, where it ran before or with a fresh data directory. The machine
    /// where it ran so far does not notice.
    OtherMachine {
        drone: usize,
        wall_ms: i64,
    },
    /// The data directory is moved to a new machine, and the drone is started there. The processes stay where they are.
    MoveDisk {
        drone: usize,
        wall_ms: i64,
    },
    /// The processes on machines that a drone has left send renewals and reports on their old sessions.
    OldMachineSpeaks(usize),
    /// The last drone, a Plane drone, gets a spawn whose acknowledgement is lost; the backend ends; the drone comes back
    /// and gets the spawn again before anything of the first process was heard.
    SecondSending {
        key: usize,
    },
    Crash(usize),
    /// A cluster of format level 1 gets the newest level.
    RaiseLevel,
    /// Every machine dies on which a drone of that name has run, and an operator says so. Later it is started again. What it has
    /// sent before is still in flight.
    MachineDies(usize),
    Reconnect {
        drone: usize,
        /// From another address.
        moved: bool,
    },
    ReportAgain(usize),
    BackendExits(usize),
    Terminate {
        key: usize,
        hard: bool,
    },
    AllowRenew {
        key: usize,
        allow: bool,
    },
    ProposeSweep,
    EnforceTimeLimits,
    Drain {
        drone: usize,
        deadline_ms: Option<u64>,
        undo: bool,
    },
    Revoke(usize),
    LeaderChange {
        outage_ms: u64,
        rate_permille: u64,
        boot_ms: u64,
    },
}

/// A message in flight, which may never arrive.
#[derive(Debug, Clone)]
pub enum Message {
    Heartbeat(HeartbeatItem),
    Renew {
        drone: usize,
        session: u64,
        local_time_ms: i64,
        keys: Vec<RenewKey>,
    },
    Report {
        drone: usize,
        session: u64,
        backend_id: String,
        status: BackendStatus,
        token: u64,
    },
    Ack {
        drone: usize,
        session: u64,
        action_id: String,
    },
    Register {
        drone: usize,
        session: u64,
        incarnation: String,
        data_id: Option<String>,
        address: u64,
        own_leases: bool,
        digest: holdfast_types::BackendsDigest,
    },
    /// All pages of a list.
    List {
        drone: usize,
        session: u64,
        backends: Vec<ListedBackend>,
    },
    /// What the controller of the session has made of them.
    Listed {
        drone: usize,
        session: u64,
        differences: Differences,
    },
    /// An order to end what holds no key, which is in no table.
    End {
        drone: usize,
        session: u64,
        backend_id: String,
    },
    Sweep(Sweep),
    Action {
        drone: usize,
        session: u64,
        action: Box<DueAction>,
    },
    Renewed {
        drone: usize,
        session: u64,
        local_time_ms: i64,
        granted: Vec<(String, LeaseConfig)>,
    },
}

/// What is wrong with this world on purpose.
#[derive(Debug, Clone, Copy)]
pub struct Faults {
    pub ignore_deadlines: bool,
    pub drone_rate_permille: Option<u64>,
    pub leader_rate_permille: Option<u64>,
}

impl Faults {
    pub fn none() -> Self {
        Self { ignore_deadlines: false, drone_rate_permille: None, leader_rate_permille: None }
    }
}

macro_rules! stats {
    ($($name:ident),* $(,)?) => {
        /// What happened, to see that something did.
        #[derive(Debug, Clone, Copy, Default)]
        pub struct Stats { $(pub $name: u64),* }
        impl Stats {
            pub fn add(&mut self, other: Stats) { $(self.$name += other.$name;)* }
        }
    };
}
stats!(
    acquired,
    found,
    leaving,
    tag_mismatch,
    no_drone,
    taken_over,
    released,
    swept,
    renewed,
    renewals_refused,
    started,
    late_spawns,
    killed_at_deadline,
    successors,
    adopted,
    ended_by_time,
    listed,
    sent_again,
    leaving_by_list,
    ended_as_listed,
    asked_again,
    ended_as_reported,
    old_reports,
    foreign_ends,
    kept_for_second,
    started_again,
    freed_as_lost,
    refused_as_lost,
    resumed,
    renewed_shorter,
    renewed_longer,
    pages_filed_earlier,
    started_by_leader,
    started_by_url,
    kept_taken_over,
    refused_as_kept,
    other_template,
    suspended,
    void_urls,
    started_on_trial,
    withdrawn,
    rolled_back,
    due_with_egress,
);
