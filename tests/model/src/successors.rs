//! A model of the choice between a cluster and its restore, with the real decision of
//! `raft-store/tables/src/successors.rs`.
//!
//! The old cluster is idle, and up to twice loses its leader or only its quorum. One restore is made at any
//! time and started at any later one. The old leader learns of it, and tells it the verdict, at any later times and
//! also repeatedly. One thing may go wrong: a wall clock is set or differs. Each step takes five seconds. Left out: Raft,
//! and the checks of the transport, which are repeated here.

use holdfast_tables::{Outage, QuorumGap, RestoreOrigin, SuccessorsRecord, TermStart, WallClockRecord};
use holdfast_types::time::{ClusterTime, WallTime};
use stateright::{Model, Property};

use crate::Explored;
use crate::scenarios::Scenario;

const STEP_MS: u64 = 5_000;
const START_MS: u64 = 1_000_000;
const END_MS: u64 = START_MS + 8 * STEP_MS;
/// How wrong a wall clock can be.
const SKEW_MS: i64 = 20_000;
/// A shorter time without a leader counts as having kept serving.
const OUTAGE_MS: u64 = 3 * STEP_MS;
/// The age of an idle leader's last tick.
const QUIET_MS: u64 = 1_000;
const ELECTION_TIMEOUT_MS: u64 = 1_000;
const LOSSES_MAX: u8 = 2;
const OLD: &str = "old";
const NEW: &str = "new";

/// The property. Wrong wall clocks around a restart excuse a stop for a restore from before that outage.
pub const JUSTIFIED: &str = "a cluster stops only once, and for its own restore during its outage";
/// The opposite property.
pub const STOPS: &str = "with right clocks, a cluster stops when it learns of such a restore";
/// It holds with any clocks.
pub const ONE: &str = "once a cluster and its restore have met, exactly one goes on";
/// Reached when an operator has resumed a stopped cluster.
pub const RESUMED: &str = "reached: a stopped cluster is resumed";

/// What responds to the old leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Source {
    /// A restore of the old cluster at a member's address.
    Own,
    /// A restore of an unrelated cluster at a member's address.
    Stranger,
}

/// How the old cluster stops serving.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Loss {
    /// Its leader is lost.
    Leader,
    /// Its controllers are restarted, and lose their monotonic clocks.
    Restart,
    /// Its leader is cut off or paused, and keeps its term.
    Quorum,
    /// Its members are cut off from each other. The leader's delayed messages arrive just before another is elected.
    Partition,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Restore {
    source: Source,
    made_ms: u64,
    /// The wall clock of its machine then.
    wall_ms: u64,
    started_ms: Option<u64>,
    record: SuccessorsRecord,
    is_in_outage: bool,
    is_before_election: bool,
}

/// One state. Times are real, unless their names say otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    now_ms: u64,
    cluster_ms: u64,
    /// How far the old leader's wall clock is ahead.
    skew_ms: i64,
    offsets: Vec<(u64, i64)>,
    /// Since when there is no leader, and why.
    leaderless: Option<(u64, Loss)>,
    record: SuccessorsRecord,
    restore: Option<Restore>,
    losses: u8,
    has_fault: bool,
    has_restarted: bool,
    has_learnt: bool,
    /// Whether the old cluster has dialled the restored one since its last decision.
    has_told: bool,
    has_resumed: bool,
    has_stopped_wrongly: bool,
    has_missed: bool,
}

/// One step. The numbers say how far a wall clock is ahead.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum SuccessorStep {
    /// Time passes.
    Wait,
    /// The old cluster stops serving.
    Lose(Loss),
    /// The old cluster elects a leader, or its leader regains a quorum.
    Elect(i64),
    /// The leader's wall clock is set.
    SetClock(i64),
    /// A cluster is restored and started.
    Restore(Source, i64),
    /// The old cluster is restored, and not yet started.
    RestoreOnly,
    /// That cluster is started.
    Start,
    /// The restored cluster responds to the old leader.
    Learn,
    /// The old cluster dials the restored one again.
    Tell,
    /// An operator resumes the old cluster.
    Resume,
}

/// A rule that is disabled, mostly by withholding its input from the decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Broken {
    MeasuresOutagesByWallClocks,
    CountsElections,
    WritesNothingWhileIdle,
    IgnoresLostQuorum,
    IgnoresRunTime,
    IgnoresIndex,
    IgnoresClusterTime,
    ForgetsVerdicts,
    BelievesStrangers,
    ForgetsSilence,
    CountsOnlyRunTime,
    TellsNothing,
    TellsWhileStopped,
}

/// The model.
#[derive(Clone, Debug)]
pub struct Successors {
    broken: Option<Broken>,
}

impl State {
    fn wall_ms(&self) -> u64 {
        self.now_ms.saturating_add_signed(self.skew_ms)
    }

    fn wall_clock(&self) -> WallClockRecord {
        let offsets =
            self.offsets.iter().map(|(at_ms, offset_ms)| (ClusterTime::from_ms(*at_ms), *offset_ms));
        WallClockRecord { offsets: offsets.collect() }
    }

    /// `None` if something has already gone wrong.
    fn add_fault(&mut self) -> Option<()> {
        (!std::mem::replace(&mut self.has_fault, true)).then_some(())
    }

    fn set_clock(&mut self, skew_ms: i64) -> Option<()> {
        if skew_ms != 0 {
            self.add_fault()?;
            self.skew_ms = skew_ms;
        }
        Some(())
    }

    fn make_restore(&mut self, source: Source, skew_ms: i64, started_ms: Option<u64>) -> Option<()> {
        if skew_ms != 0 {
            self.add_fault()?;
        }
        self.restore = Some(Restore {
            source,
            made_ms: self.now_ms,
            wall_ms: self.now_ms.saturating_add_signed(skew_ms),
            started_ms,
            record: SuccessorsRecord::default(),
            is_in_outage: false,
            is_before_election: false,
        });
        Some(())
    }

    fn pass_time(&mut self) {
        if self.leaderless.is_none_or(|(_, loss)| loss == Loss::Quorum) {
            let mut clock = self.wall_clock();
            clock.note(ClusterTime::from_ms(self.cluster_ms), WallTime::from_ms(self.wall_ms()));
            self.offsets =
                clock.offsets.iter().map(|(at, offset_ms)| (at.cluster_ms(), *offset_ms)).collect();
            self.cluster_ms += STEP_MS;
        }
        self.now_ms += STEP_MS;
    }
}

impl Successors {
    fn is(&self, broken: Broken) -> bool {
        self.broken == Some(broken)
    }

    fn step(&self, state: &State, step: SuccessorStep) -> Option<State> {
        let mut next = state.clone();
        let leads = state.leaderless.is_none();
        let may_restore = state.restore.is_none();
        match step {
            SuccessorStep::Wait => {}
            SuccessorStep::Lose(loss) if leads && state.losses < LOSSES_MAX => {
                next.leaderless = Some((state.now_ms, loss));
                next.losses += 1;
                next.has_restarted |= loss == Loss::Restart;
            }
            SuccessorStep::Elect(skew_ms) => {
                next.set_clock(skew_ms)?;
                self.elect(&mut next)?;
            }
            SuccessorStep::SetClock(skew_ms) if leads => next.set_clock(skew_ms)?,
            SuccessorStep::Restore(source, skew_ms) if may_restore => {
                next.make_restore(source, skew_ms, Some(state.now_ms))?
            }
            SuccessorStep::RestoreOnly if may_restore => next.make_restore(Source::Own, 0, None)?,
            SuccessorStep::Start => {
                next.restore.as_mut().filter(|it| it.started_ms.is_none())?.started_ms = Some(state.now_ms)
            }
            SuccessorStep::Learn if leads => self.learn(&mut next)?,
            SuccessorStep::Tell if state.has_learnt => self.tell(&mut next)?,
            SuccessorStep::Resume if leads => {
                next.record.superseded_by.take()?;
                (next.has_resumed, next.has_told) = (true, false);
            }
            _ => return None,
        }
        next.pass_time();
        Some(next)
    }

    fn elect(&self, state: &mut State) -> Option<()> {
        let (since_ms, loss) = state.leaderless.take()?;
        let length_ms = state.now_ms - since_ms;
        if let Some(outage) = self.outage(state, loss, length_ms) {
            state.record.note(outage);
        }
        if let Some(restore) = &mut state.restore {
            restore.is_in_outage |= restore.made_ms > since_ms && length_ms >= OUTAGE_MS;
            restore.is_before_election = true;
        }
        Some(())
    }

    fn outage(&self, state: &State, loss: Loss, length_ms: u64) -> Option<Outage> {
        if loss == Loss::Quorum {
            let gap = QuorumGap { at_ms: state.cluster_ms, wall_ms: state.wall_ms(), length_ms };
            return if self.is(Broken::IgnoresLostQuorum) { None } else { gap.outage(ELECTION_TIMEOUT_MS) };
        }
        let is_measured = loss != Loss::Restart && !self.is(Broken::MeasuresOutagesByWallClocks);
        let lost_wall_ms = state.wall_clock().time_at(ClusterTime::from_ms(state.cluster_ms))?.wall_ms();
        let is_silent = self.is(Broken::WritesNothingWhileIdle);
        let mut start = TermStart {
            at_ms: state.cluster_ms,
            wall_ms: state.wall_ms(),
            previous_wall_ms: if is_silent { START_MS } else { lost_wall_ms - QUIET_MS },
            leaderless_ms: is_measured.then_some(length_ms),
        };
        if loss == Loss::Partition && self.is(Broken::ForgetsSilence) {
            start.leaderless_ms = Some(ELECTION_TIMEOUT_MS);
        }
        if self.is(Broken::CountsElections) {
            start.previous_wall_ms -= OUTAGE_MS;
            start.leaderless_ms = start.leaderless_ms.map(|ms| ms.max(OUTAGE_MS));
        }
        start.outage(ELECTION_TIMEOUT_MS)
    }

    fn learn(&self, state: &mut State) -> Option<()> {
        let restore = state.restore.clone()?;
        let wall_ms = state.wall_ms();
        let is_stranger = restore.source == Source::Stranger;
        let mut origin = RestoreOrigin {
            cluster_id: NEW.to_owned(),
            from_cluster_id: if is_stranger { "stranger" } else { OLD }.to_owned(),
            index: restore.wall_ms * 1000,
            ran_ms: state.now_ms - restore.started_ms?,
        };
        if !self.is(Broken::CountsOnlyRunTime) {
            origin = origin.aged_by(restore.wall_ms + (state.now_ms - restore.made_ms));
        }
        let mut cluster_ms = state.cluster_ms;
        match self.broken {
            Some(Broken::IgnoresRunTime) => origin.ran_ms = wall_ms.saturating_sub(restore.wall_ms),
            Some(Broken::IgnoresIndex) => origin.index = u64::MAX,
            Some(Broken::IgnoresClusterTime) => cluster_ms = 0,
            Some(Broken::ForgetsVerdicts) => state.record.judged.clear(),
            _ => {}
        }
        let was_stopped = state.record.superseded_by.is_some();
        if origin.succeeds(OLD, None) || self.is(Broken::BelievesStrangers) {
            state.record.judge(&origin, cluster_ms, wall_ms);
        }
        let is_stopped = state.record.superseded_by.is_some();
        let is_news = restore.source == Source::Own && !state.has_learnt;
        let is_unknowable = state.skew_ms != 0 && state.has_restarted && restore.is_before_election;
        let may_stop = is_news && (restore.is_in_outage || is_unknowable);
        state.has_stopped_wrongly |= is_stopped && !was_stopped && !may_stop;
        state.has_missed |= is_news && restore.is_in_outage && !state.has_fault && !is_stopped;
        state.has_learnt = true;
        Some(())
    }

    fn tell(&self, state: &mut State) -> Option<()> {
        let named = match self.broken {
            Some(Broken::TellsNothing) => &[],
            Some(Broken::TellsWhileStopped) => state.record.judged.as_slice(),
            _ => state.record.outlasted(),
        };
        let restore = state.restore.as_mut().filter(|it| it.source == Source::Own)?;
        if named.iter().any(|id| id == NEW) {
            restore.record.yield_to(OLD);
        }
        state.has_told = true;
        Some(())
    }
}

impl Explored for Successors {}

impl Model for Successors {
    type State = State;
    type Action = SuccessorStep;

    fn init_states(&self) -> Vec<State> {
        vec![State { now_ms: START_MS, cluster_ms: START_MS, offsets: vec![(0, 0)], ..State::default() }]
    }

    fn actions(&self, state: &State, steps: &mut Vec<SuccessorStep>) {
        use SuccessorStep::{Elect, Learn, Lose, RestoreOnly, Resume, SetClock, Start, Tell, Wait};
        if state.now_ms >= END_MS {
            return;
        }
        steps.extend([Wait, Elect(0), RestoreOnly, Start, Learn, Tell, Resume]);
        steps.extend([Loss::Leader, Loss::Restart, Loss::Quorum, Loss::Partition].map(Lose));
        steps.extend([Source::Own, Source::Stranger].map(|source| SuccessorStep::Restore(source, 0)));
        for skew_ms in [-SKEW_MS, SKEW_MS] {
            steps.extend([Elect(skew_ms), SetClock(skew_ms), SuccessorStep::Restore(Source::Own, skew_ms)]);
        }
    }

    fn next_state(&self, state: &State, step: SuccessorStep) -> Option<State> {
        self.step(state, step)
    }

    fn properties(&self) -> Vec<Property<Successors>> {
        vec![
            Property::always(JUSTIFIED, |_, state: &State| !state.has_stopped_wrongly),
            Property::always(STOPS, |_, state: &State| !state.has_missed),
            Property::always(ONE, |_, state: &State| {
                let has_yielded = state.restore.as_ref().is_some_and(|it| it.record.superseded_by.is_some());
                !state.has_told || has_yielded != state.record.superseded_by.is_some()
            }),
            Property::sometimes(RESUMED, |_, state: &State| state.has_resumed),
        ]
    }
}

/// The rules, and the rules without each one.
pub fn scenarios() -> Vec<Scenario<Successors>> {
    let violating = |property, name, broken| Scenario {
        name,
        model: Successors { broken: Some(broken) },
        violates: Some(property),
    };
    let without = |name, broken| violating(JUSTIFIED, name, broken);
    vec![
        Scenario { name: "successors: stop", model: Successors { broken: None }, violates: None },
        without("successors: outages by wall clocks", Broken::MeasuresOutagesByWallClocks),
        without("successors: an election is an outage", Broken::CountsElections),
        without("successors: an idle leader writes nothing", Broken::WritesNothingWhileIdle),
        violating(STOPS, "successors: a lost quorum is no outage", Broken::IgnoresLostQuorum),
        without("successors: trusts the restore's clock", Broken::IgnoresRunTime),
        without("successors: ignores the restore's clock", Broken::IgnoresIndex),
        without("successors: trusts the leader's clock", Broken::IgnoresClusterTime),
        without("successors: judges a restore again", Broken::ForgetsVerdicts),
        without("successors: believes any restored cluster", Broken::BelievesStrangers),
        violating(STOPS, "successors: a delayed message ends the silence", Broken::ForgetsSilence),
        without("successors: a restore is as old as it has run", Broken::CountsOnlyRunTime),
        violating(ONE, "successors: the restore is not told", Broken::TellsNothing),
        violating(ONE, "successors: a stopped cluster stops its restore", Broken::TellsWhileStopped),
    ]
}
