//! A model of one key: its leases, the drones whose backends hold it, and the clocks that measure them.
//!
//! # The question
//!
//! Does the key ever have two running backends? The crate's other model asks this of the log, with disks that are lost and
//! members that change; there a lease is one step that ends some time. Here time passes, and the log is abstract: a sequence
//! of entries, of which committed ones stay. What the entries do is not modelled. The real state machine
//! (`holdfast_state::log`) applies them, the real agent (`holdfast_agent::Agent`) decides what a drone does with spawns and
//! renewals, and the real lease check decides which durations are allowed.
//!
//! # Why the two models make one
//!
//! The membership model shows, within its bounds, that whatever disks of a minority are lost, and with any leader: committed
//! entries are never lost or replaced, all replicas apply the same ones, and a new leader has all of them. This model takes
//! that for granted. Of everything else that can happen to the log, three things reach a key, and are steps here:
//!
//! - *Time.* A leader counts cluster time from the last stamp in its log. Without a leader, or while it is cut off, committed
//!   cluster time stands still. A deposed leader continues to count.
//! - *The end of the log.* A leader that is cut off appends one entry, stamped by its own clock. It is committed later, or
//!   truncated: three controllers keep it exactly if its leader is elected again, since no other one has it.
//! - *Lost disks.* Losing the leader's disk changes the leader and truncates what it alone had. No other disk may be lost
//!   before that controller is replaced, since two of three are no minority. Losing a follower's disk only prevents steps. So
//!   a lost disk allows nothing that a leader change does not, which a test checks, and the long runs only change leaders.
//!
//! In the other direction, the membership model's lease ends at any moment after its acquisition, so it assumes nothing
//! about time that this model would have to show.
//!
//! # Time
//!
//! Real time passes in ticks of 10 s. A slow clock counts 9.5 s in a tick, a fast one 10.5 s. The lease is chosen so
//! that the worst case is *on* a tick: a backend whose drone is slow is certainly gone after three ticks, not earlier, and
//! its key expires by the clock of a fast leader after three ticks, not later ([`scenarios::lease`]). One millisecond less
//! margin, and both exist in one state. Renewals are due after one tick, and the soft deadline comes just after the second,
//! so that what arrives at the last moment is in time.
//!
//! Runs with own timelines have ticks of 2 s and a ttl of 6.3 s, whose timeline is as tight: with a kill of one second, the
//! backend is gone after three ticks, when its key expires. Their clusters are formed with a lease of two or four ticks.
//!
//! Whole ticks are enough. Every rule compares one duration with one limit, and the limits above are whole numbers of ticks on
//! the clocks that matter. For such rules each schedule has one on whole ticks that takes the same steps (Henzinger, Manna,
//! Pnueli: "What good are digital clocks?", 1992). Clocks between the two rates only move the deadline forward or the
//! expiry back.
//!
//! Nothing depends on absolute time. All moments in a state are ages, and ages beyond every limit are equal, so time can go
//! on forever in finitely many states.
//!
//! # The network
//!
//! A message is handled when it is sent, or stays in flight: it arrives at any later moment, once or (if it is an entry
//! that a repetition could harm) several times, or never. [`Limits::in_flight`] bounds how many there are at a time. A
//! controller that lags behind sends what it could have sent earlier, which is the same as a message that arrives late.
//! Heartbeats arrive with each tick while a leader has a majority. A late one only makes deadlines earlier, and the first
//! acquisition after an outage uses a heartbeat from before it.
//!
//! # Guards and processes
//!
//! A backend counts as running from the moment at which the drone takes its spawn, until its guard has certainly killed it:
//! the hard deadline on the machine's clock, and the longest time that a kill may take. It may also end earlier by itself.
//! Orders to end a backend are never delivered here, since they only shorten that time. A drone process may be replaced on
//! its machine, or a drone of the same name may be started on another one, while the first continues.
//!
//! # Own timelines and restores
//!
//! Each acquisition has the timeline that [`Limits::ttls_ms`] gives it. A restore abandons all backends, as if no drone reached the
//! new cluster in time, and that cluster has two new drones. Its backup is of the last moment: an earlier one of the same cluster has
//! the same ceiling, and more of its wait left. The backup of an *earlier* cluster is safe only with `--quarantine`.
//!
//! # What is left out because it changes nothing
//!
//! - A backend ends by itself when its drone reports or lists that. If it ends earlier, no one can tell the difference.
//! - Times are forgotten when nothing depends on them any more: how long a lease lasted while the key has no holder, and
//!   heartbeats after the last acquisition.
//! - An entry that a cut-off leader appends, and that only advances time: the leader could have reached the others for a moment.
//! - States in which no backend runs and none can be started have no successors.
//!
//! [`scenarios`] has the bounds, and `make test-model` prints the numbers of states.
//!
//! # What is left out
//!
//! - Plane's drones, which have no incarnations: `the_invariants_hold_whatever_happens` in `raft-store/state` has them.
//! - Ends that are asked for, limits and drains: they end backends earlier.
//! - Guards that die. A backend without a guard is ended by the next look of its drone, which is outside of this model.
//! - Raising the format level: see [`crate::levels`].
//! - Other keys on the same drone, and renewals that are planned on an earlier state: see [`rounds`]. Here the key is the only
//!   member of its round.
//! - Locks: the simulation has them.

mod commands;
mod config;
mod drone;
pub mod reductions;
pub mod rounds;
pub mod scenarios;
mod state;
mod steps;
mod store;

use std::fmt;
use std::sync::Arc;

use holdfast_types::LeaseConfig;
use holdfast_types::lease::CLOCK_RATE_TOLERANCE_PERCENT;
use stateright::{Model, Property};

use crate::Explored;

pub use config::{LeaseStep, Limits, Variant, Way};
pub use state::State;
use state::{BACKENDS, Backend, BackendNumber, DRONES, Drone, Host, HostNumber, Message, Request};

/// What can go wrong in a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Violation {
    /// Two backends of the key may run at once.
    TwoRunning,
    /// An acquisition has a token that is not larger than all before it.
    TokenShrinks,
    /// A key was taken from its holder before its lease can have expired.
    EarlyExpiry,
    /// A renewal extended a key that its sender does not hold.
    Resurrected,
    /// What was answered is gone after a leader change.
    AcknowledgedLost,
    /// A spawn or a renewal has another timeline than the key.
    WrongTimeline,
    /// A session was resumed although its list would have shown that a backend is absent whose spawn is not due.
    ListSkipped,
}

impl Violation {
    /// All of them.
    pub const ALL: [Violation; 7] = [
        Violation::TwoRunning,
        Violation::TokenShrinks,
        Violation::EarlyExpiry,
        Violation::Resurrected,
        Violation::AcknowledgedLost,
        Violation::WrongTimeline,
        Violation::ListSkipped,
    ];

    /// The property that is violated.
    pub fn property(self) -> &'static str {
        match self {
            Violation::TwoRunning => "1: one running backend per key",
            Violation::TokenShrinks => "2: tokens grow",
            Violation::EarlyExpiry => "3: no key expires early",
            Violation::Resurrected => "4: only its holder renews a key",
            Violation::AcknowledgedLost => "5: what was answered is kept",
            Violation::WrongTimeline => "a key keeps its timeline",
            Violation::ListSkipped => "a drone that resumes has or gets all its backends",
        }
    }
}

/// Reached when a backend runs after the lease of an earlier one expired.
pub const TAKEN_OVER: &str = "reached: a backend runs after an earlier one's key expired";
/// Reached when a backend runs although all faults within the bounds have happened.
pub const RUNS_AFTER_FAULTS: &str = "reached: a backend runs after all faults";
/// Reached when a drone that was started again must be sent a spawn.
pub const SENT_AGAIN: &str = "reached: a spawn is sent to a drone that was started again";
/// Reached when a backend runs after a drone that had missed a spawn has resumed.
pub const RESUMED: &str = "reached: a drone resumes without a list";
/// Reached when a backend of the last restored cluster runs.
pub const RUNS_AFTER_RESTORE: &str = "reached: a restored cluster starts a backend";
/// Reached when a backend runs that its drone cannot adopt.
pub const ABANDONED: &str = "reached: a backend runs without its drone";

/// The model: the protocol with its variants, within bounds.
#[derive(Clone)]
pub struct Leases {
    /// The bounds.
    pub limits: Limits,
    /// The rules that are broken.
    pub variants: Vec<Variant>,
    /// Only this violation is looked for.
    pub watch: Option<Violation>,
    machine: Arc<store::Machine>,
    /// For each backend.
    decisions: Arc<[drone::Decisions; BACKENDS]>,
}

impl fmt::Debug for Leases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} {:?}", self.limits, self.variants)
    }
}

impl Leases {
    /// The protocol within these bounds, with these rules broken.
    pub fn new(limits: Limits, variants: &[Variant]) -> Leases {
        Leases {
            machine: Arc::new(store::Machine::new(limits.clone(), variants.to_vec())),
            decisions: Arc::new(std::array::from_fn(|at| {
                drone::Decisions::new(&limits, at as BackendNumber)
            })),
            limits,
            variants: variants.to_vec(),
            watch: None,
        }
    }

    /// Looks only for this violation.
    pub fn watching(mut self, violation: Violation) -> Leases {
        self.watch = Some(violation);
        self
    }

    /// How many different states and changes of the log there were.
    pub fn sizes(&self) -> (usize, usize) {
        self.machine.sizes()
    }

    fn is(&self, variant: Variant) -> bool {
        self.variants.contains(&variant)
    }

    fn check(&self, next: &mut State, holds: bool, violation: Violation) {
        let is_watched = self.watch.is_none_or(|watched| watched == violation);
        if !holds && is_watched && !next.violations.contains(&violation) {
            next.violations.push(violation);
        }
    }

    /// The shortest real time in which a key with this timeline can expire.
    fn lasts_ms(lease: LeaseConfig) -> u32 {
        (lease.expiry_ms * 100 / (100 + CLOCK_RATE_TOLERANCE_PERCENT)) as u32
    }

    /// The same of the key as it was last acquired.
    fn shortest_lease_ms(&self, state: &State) -> u32 {
        Self::lasts_ms(self.limits.lease_of(state.acquired.saturating_sub(1)))
    }

    /// Every step that might be possible; [`Leases::step`] decides.
    fn steps(&self, state: &State, steps: &mut Vec<LeaseStep>) {
        let limits = &self.limits;
        let has_room = state.network.len() < limits.in_flight;
        let commits = state.cut.is_none();
        let appends = state.cut.as_ref().is_some_and(|cut| cut.appended.is_none());
        let late = has_room.then_some(Way::Late);
        let now = commits.then_some(Way::AtOnce).or(appends.then_some(Way::Uncommitted));
        let ways = || now.into_iter().chain(late);
        steps.push(LeaseStep::Tick);
        if state.acquired < limits.acquires {
            // Drones whose clocks have the same rate are exchangeable until one of them has a backend.
            let is_first =
                state.acquired == 0 && limits.drone_rates_permille[0] == limits.drone_rates_permille[1];
            let drones = if is_first { 1 } else { DRONES as Drone };
            steps.extend((0..drones).flat_map(|drone| now.map(|way| LeaseStep::Acquire { drone, way })));
        }
        for due in &state.store.spawns {
            let drone = due.drone;
            let backend = due.backend;
            steps.extend([Some(Way::AtOnce), late].into_iter().flatten().map(|way| LeaseStep::Spawn {
                drone,
                backend,
                way,
            }));
            if limits.refusals {
                steps.push(LeaseStep::Refuse { drone, backend });
            }
        }
        for (number, host) in state.hosts() {
            self.steps_of(state, number, host, steps);
            let registered = state.store.drones[usize::from(host.drone)];
            if !host.is_registered {
                // A registration is proposed once. One that follows a lost one stands for another session.
                let is_own = |request: &Request| matches!(request, Request::Register { session, .. } if *session == host.session);
                if !state.pending().any(is_own) {
                    steps.extend(ways().map(|way| LeaseStep::Register { host: number, way }));
                }
            } else if registered.session == host.session && !registered.is_listed {
                let lists = (0..1 << BACKENDS).filter(|ended| ended & !host.running() == 0);
                steps.extend(
                    lists.flat_map(|ended| {
                        ways().map(move |way| LeaseStep::List { host: number, ended, way })
                    }),
                );
            }
            for (backend, known) in host.backends.iter().enumerate() {
                let backend = backend as u8;
                if matches!(known, Backend::Runs { .. }) {
                    steps.extend(ways().map(|way| LeaseStep::Exit { host: number, backend, way }));
                    steps.extend(ways().map(|way| LeaseStep::Renew { host: number, backend, way }));
                    if commits && has_room {
                        steps.push(LeaseStep::Renew { host: number, backend, way: Way::AnswerLate });
                    }
                }
                if known.reported_as_over().is_some() {
                    steps.extend(ways().map(|way| LeaseStep::Report { host: number, backend, way }));
                }
            }
        }
        for (message, in_flight) in state.network.iter().enumerate() {
            let message = message as u8;
            steps.push(LeaseStep::Lose { message });
            let repeats = match in_flight {
                Message::ToLog(_) if !commits => continue,
                Message::ToLog(Request::Renew { .. } | Request::Register { .. })
                | Message::Spawn { .. }
                | Message::Renewed { .. } => false,
                Message::ToLog(_) => true,
            };
            steps.push(LeaseStep::Arrive { message, again: false });
            if repeats {
                steps.push(LeaseStep::Arrive { message, again: true });
            }
        }
        self.steps_of_controllers(state, steps);
    }

    /// What can happen to a drone process.
    fn steps_of(&self, state: &State, number: HostNumber, host: &Host, steps: &mut Vec<LeaseStep>) {
        if state.restarts < self.limits.restarts {
            steps.push(LeaseStep::Restart(number));
            if self.limits.other_machines {
                steps.push(LeaseStep::StartElsewhere(number));
            }
        }
        if state.reconnects < self.limits.reconnects && host.is_registered {
            steps.push(LeaseStep::Reconnect(number));
        }
    }

    /// What can happen to the controllers.
    fn steps_of_controllers(&self, state: &State, steps: &mut Vec<LeaseStep>) {
        if state.restores < self.limits.restores && state.acquired > 0 {
            steps.push(LeaseStep::Restore);
        }
        let may_change = state.leader_changes < self.limits.leader_changes;
        if may_change && state.lost_disks < self.limits.lost_disks && !state.is_vacant {
            steps.push(LeaseStep::LoseDisk);
        }
        let Some(cut) = &state.cut else {
            if may_change {
                steps.push(LeaseStep::CutOff);
            }
            if state.is_vacant {
                steps.push(LeaseStep::Replace);
            }
            return;
        };
        steps.push(LeaseStep::Heal);
        if may_change && cut.appended.is_some() {
            steps.push(LeaseStep::ElectAgain);
        }
        // With one disk lost, the vote of the deposed leader is needed, which has a longer log then.
        if may_change && (!state.is_vacant || cut.appended.is_none()) {
            steps.push(LeaseStep::Elect);
        }
    }
}

impl Explored for Leases {
    /// Two leader changes and a restart need 27 million.
    const STATES_MAX: usize = 40_000_000;
}

impl Model for Leases {
    type State = State;
    type Action = LeaseStep;

    fn init_states(&self) -> Vec<State> {
        let first_attempt = Message::ToLog(Host::first(0).registration(None));
        vec![State {
            store: self.machine.form(),
            cut: None,
            is_vacant: false,
            leader_changes: 0,
            lost_disks: 0,
            restarts: 0,
            reconnects: 0,
            restores: 0,
            has_resumed: false,
            sessions: DRONES as u8,
            acquired: 0,
            hosts: [Some(Host::first(0)), Some(Host::first(1)), None, None],
            network: Vec::from_iter(self.is(Variant::RegistersTwice).then_some(first_attempt)),
            lease_lasted_ms: 0,
            truncated_ahead_ms: 0,
            violations: Vec::new(),
        }]
    }

    fn actions(&self, state: &State, actions: &mut Vec<LeaseStep>) {
        if state.violations.is_empty() && !self.is_over(state) {
            self.steps(state, actions);
        }
    }

    fn next_state(&self, state: &State, step: LeaseStep) -> Option<State> {
        self.step(state, step).filter(|next| next != state)
    }

    fn properties(&self) -> Vec<Property<Leases>> {
        fn absent<const N: usize>(_: &Leases, state: &State) -> bool {
            !state.violations.contains(&Violation::ALL[N])
        }
        let conditions: [fn(&Leases, &State) -> bool; 7] =
            [absent::<0>, absent::<1>, absent::<2>, absent::<3>, absent::<4>, absent::<5>, absent::<6>];
        let always = Violation::ALL.iter().zip(conditions);
        let mut properties: Vec<_> =
            always.map(|(violation, condition)| Property::always(violation.property(), condition)).collect();
        if self.limits.acquires > 1 {
            properties.push(Property::sometimes(TAKEN_OVER, |_, state: &State| {
                state.store.has_expired && state.running() > 0
            }));
        }
        properties.push(Property::sometimes(RUNS_AFTER_FAULTS, |model: &Leases, state: &State| {
            let limits = &model.limits;
            (state.leader_changes, state.lost_disks, state.restarts)
                == (limits.leader_changes, limits.lost_disks, limits.restarts)
                && state.running() > 0
        }));
        if self.limits.restarts > 0 {
            properties.push(Property::sometimes(SENT_AGAIN, |_, state: &State| {
                state.store.spawns.iter().any(|due| due.is_sent_again)
            }));
        }
        if self.limits.reconnects > 0 && self.limits.has_own_timelines() {
            properties.push(Property::sometimes(RESUMED, |_, state: &State| {
                state.has_resumed && state.running() > 0
            }));
        }
        if self.limits.restores > 0 {
            properties.push(Property::sometimes(RUNS_AFTER_RESTORE, |model: &Leases, state: &State| {
                state.restores == model.limits.restores && state.hosts().any(|(_, host)| host.running() != 0)
            }));
            properties.push(Property::sometimes(ABANDONED, |_, state: &State| {
                let mut backends = state.hosts().flat_map(|(_, host)| host.backends);
                backends.any(|backend| matches!(backend, Backend::Abandoned { .. }))
            }));
        }
        properties
    }
}
