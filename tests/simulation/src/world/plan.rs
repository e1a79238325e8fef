//! Which faults come, and when.
//!
//! Most phases have only some kinds of faults, so that these meet each other often. Some faults wait for a moment at which
//! something is half done: such a moment lasts for milliseconds, and a fault at a random time would seldom hit it.

use super::faults::{Fault, WEIGHTS};
use super::{MS, SECOND, World};
use crate::dice::Dice;
use holdfast_tables::codec::FORMAT_LEVEL_MIN;

/// How long faults come, before everything has to heal.
const PHASE_NS: (u64, u64) = (60 * SECOND, 180 * SECOND);
/// No faults begin any more when the run has less time left than this.
const PHASE_NS_MIN: u64 = 30 * SECOND;
/// The cluster forms before the first fault.
const FIRST_FAULT_NS: u64 = 12 * SECOND;
/// Longest pause between two faults. Each phase draws one.
const PAUSES_MS_MAX: [u64; 3] = [5_000, 9_000, 15_000];
/// A fault comes at most so long after the moment that it has waited for.
const AFTER_MOMENT_NS_MAX: u64 = 10 * MS;
/// Most faults that wait for a leader to propose the raise of an old format level.
const FAULTS_IN_RAISE_MAX: u64 = 3;

/// What a fault can wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    Vote,
    Snapshot,
    MembershipChange,
    CutMoves,
    Raise,
    ActionArrives,
    BackendStarts,
    Renewal,
    List,
    Adoption,
    BackendEnds,
}

const OF_HOSTS: &[Moment] = &[Moment::Vote, Moment::Snapshot, Moment::MembershipChange, Moment::CutMoves];
const OF_MACHINES: &[Moment] = &[
    Moment::ActionArrives,
    Moment::BackendStarts,
    Moment::Renewal,
    Moment::List,
    Moment::Adoption,
    Moment::BackendEnds,
];

/// The faults of one phase.
#[derive(Default)]
pub struct Plan {
    /// Each kind as many times as its weight says.
    kinds: Vec<Fault>,
    pause_ms_max: u64,
    waiting: Vec<(Moment, Fault)>,
}

impl Plan {
    fn draw(dice: &mut Dice, given: &[Fault]) -> Self {
        let permille = if dice.chance(300) { 1000 } else { 350 };
        let chosen = WEIGHTS.iter().filter(|(fault, _)| {
            if given.is_empty() { dice.chance(permille) } else { given.contains(fault) }
        });
        let kinds = chosen.flat_map(|(fault, weight)| std::iter::repeat_n(*fault, *weight)).collect();
        Self { kinds, pause_ms_max: PAUSES_MS_MAX[dice.index(PAUSES_MS_MAX.len())], waiting: Vec::new() }
    }
}

impl World {
    /// Faults come from now on, for a while, unless the run is nearly over.
    pub(super) fn begin_faults(&mut self) {
        self.heals_since = None;
        let left_ns = self.end_ns().saturating_sub(self.now_ns());
        self.has_faults = left_ns >= PHASE_NS_MIN;
        if !self.has_faults {
            return;
        }
        let lasts_ns = self.dice.within(PHASE_NS.0..=PHASE_NS.1);
        // What would be left for another phase is added to this one.
        let is_last = left_ns < lasts_ns + PHASE_NS_MIN;
        let until_ns = self.now_ns() + if is_last { left_ns } else { lasts_ns };
        self.cause_faults_until(until_ns);
        self.at(until_ns, Self::heal);
    }

    pub(super) fn cause_faults_until(&mut self, until_ns: u64) {
        self.plan = Plan::draw(&mut self.dice, &self.options.faults);
        if self.heal_count == 0 && self.formation.format_level < FORMAT_LEVEL_MIN {
            self.plan_faults_in_raise();
        }
        let first_ns = if self.heal_count == 0 { FIRST_FAULT_NS } else { SECOND };
        self.after(first_ns, move |world| world.next_fault(until_ns));
    }

    /// A level is raised only once, so random faults would seldom meet the raise.
    fn plan_faults_in_raise(&mut self) {
        let of_hosts: Vec<_> = self.plan.kinds.iter().copied().filter(|it| !it.hits_a_machine()).collect();
        for _ in 0..self.dice.within(1..=FAULTS_IN_RAISE_MAX) {
            self.plan.waiting.extend(self.dice.pick(&of_hosts).map(|fault| (Moment::Raise, fault)));
        }
    }

    /// The leader on that host proposes to raise the format level.
    pub fn raise_proposed(&mut self, host: usize) {
        let is_awaited = self.plan.waiting.iter().any(|(moment, _)| *moment == Moment::Raise);
        self.counts.faults_in_raises += u64::from(is_awaited);
        self.has_come(Moment::Raise, host);
    }

    fn next_fault(&mut self, until_ns: u64) {
        if self.now_ns() >= until_ns {
            return;
        }
        let Some(fault) = self.dice.pick(&self.plan.kinds) else { return };
        let (moments, places) = if fault.hits_a_machine() {
            (OF_MACHINES, self.machines.len())
        } else {
            (OF_HOSTS, self.hosts.len())
        };
        if let Some(moment) = fault.own_moment() {
            self.plan.waiting.push((moment, fault));
        } else if self.dice.chance(400) {
            self.plan.waiting.push((moments[self.dice.index(moments.len())], fault));
        } else {
            let place = self.dice.index(places);
            self.inject(fault, place);
        }
        let pause_ns = self.dice.within(0..=self.plan.pause_ms_max) * MS;
        self.after(pause_ns, move |world| world.next_fault(until_ns));
    }

    /// A moment has come at a host or a machine. The first fault that waits for it happens there.
    pub fn has_come(&mut self, moment: Moment, place: usize) {
        let Some(at) = self.plan.waiting.iter().position(|(awaited, _)| *awaited == moment) else { return };
        let (_, fault) = self.plan.waiting.remove(at);
        let after_ns = self.dice.below(AFTER_MOMENT_NS_MAX);
        self.after_in_phase(after_ns, move |world| world.inject(fault, place));
    }

    /// Has something happen after a while, unless all faults have ended by then.
    pub(super) fn after_in_phase(&mut self, in_ns: u64, job: impl FnOnce(&mut World) + 'static) {
        let phase = self.heal_count;
        self.after(in_ns, move |world| {
            if world.heal_count == phase {
                job(world);
            }
        });
    }

    fn inject(&mut self, fault: Fault, place: usize) {
        if self.cause(fault, place) {
            self.note(|| format!("fault: {fault:?} ({place})"));
            self.counts.fault(fault);
        }
    }
}
