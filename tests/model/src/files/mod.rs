//! A model of a key's files: one key, two drones, the log and a store.
//!
//! # The question
//!
//! Does a backend start with the files that the previous backend of its key left, whatever is lost, late or restored in between?
//! And does it find every write that was acknowledged, even if the home is lost?
//!
//! The decisions are the real functions of [`holdfast_types::files`]. The model adds what surrounds them: the order of a drone's
//! steps, a disk with a page cache, and the part of `apply` that looks up the holder and the home.
//!
//! # The properties
//!
//! [`Violation`] lists them, and each [`Variant`] shows that a rule is needed. The content of a directory is a set of writes.
//! A backend must find exactly what the previous one left, with these exceptions:
//!
//! - After a power loss it finds at least the last save. A copy that was written since its last sync may be
//!   torn, and is never used.
//! - After a recorded loss it finds at least the last committed save.
//! - After an operator's restore or delete it finds exactly that save.
//! - After a restore of the controllers it finds at least the last committed save, if the last home has lost
//!   its copy or was declared lost. That loss is recorded only if the backup names that home, or the backend
//!   was saved while it ran. A home that merely lists its copy late is waited for, or its loss is recorded.
//! - After a restore of the controllers an operator's manifest counts although it was never committed, unless a later backend's
//!   files are in the store or on a present drone.
//!
//! In runs with [`Limits::writes`], running backends are saved and responses wait. Once a response is released, every later backend
//! must find its write and all that came before it. Of the exceptions above, only an operator's restore or delete applies to that.
//!
//! [`Violation::Stuck`] is checked by running a fair schedule from every state in which no one holds or works
//! on the key. That schedule has an operator only for a damaged head, and for a key that waits after a power
//! loss, a copy that is lost or was set aside after the backup, a copy that was closed without a save and
//! evicted after the backup, or a backup that was made during a start which then failed, if the store has a
//! save that was never committed.
//!
//! Two cases do not hold, and no scenario has them. If the controllers are restored twice, a home that missed the first take-over can
//! win against one that has not saved since. And an operator's restore that was never committed can be a damaged head after a
//! take-over, once a collection has deleted the save that it copies.
//!
//! # What is left out
//!
//! - *Time.* A silent home counts as gone at once, a claim succeeds at once, and a collection is due at once. That only adds
//!   behaviours. Two assumptions remain: a healthy drone lists its notes before the wait after a take-over ends, and a save does not
//!   expire from the history between an operator's choice of it and the commit of that restore.
//! - *Leases*, which [`crate::leases`] checks. Here a backend runs only while its token holds the key, and a spawn starts once.
//! - *The format of saves.* An upload is atomic, since its manifest is written last.
//! - *How a scan finds changes.* Here it misses none, and no write undoes another.
//! - *Renames that a power loss undoes.* A copy that was deleted or set aside stays so.

mod config;
mod drone;
mod faults;
mod log;
mod recovery;
mod responses;
mod saver;
pub mod scenarios;
mod state;
mod store;

use holdfast_types::files::{FilesChange, OnLoss, SaveKind};
use stateright::{Model, Property};

use crate::Explored;
use config::Milestone;
pub use config::{Fault, FilesStep, Limits, Variant, Violation};
use drone::Worker;
pub use state::State;
use state::{DRONES, Link, Stage};

/// The name of the property which shows that a run is not vacuous.
const MOVED: &str = "reached: a backend finds an earlier one's write on the second drone";

/// The model: the protocol within bounds, with at most one broken rule.
#[derive(Clone, Debug)]
pub struct Files {
    /// The bounds.
    pub limits: Limits,
    /// The rule that is broken.
    pub variant: Option<Variant>,
    /// The only violation that is looked for; `None` for all.
    pub watched: Option<Violation>,
}

impl Files {
    fn breaks(&self, variant: Variant) -> bool {
        self.variant == Some(variant)
    }

    fn watches(&self, violation: Violation) -> bool {
        self.watched.is_none_or(|watched| watched == violation)
    }

    fn may_reboot(&self, state: &State) -> bool {
        state.used.faults < self.limits.faults_max && self.has_reboots()
    }

    fn has_reboots(&self) -> bool {
        self.limits.faults.iter().any(|fault| matches!(fault, Fault::Reboot { .. } | Fault::Tear))
    }

    fn has_responses(&self) -> bool {
        self.limits.writes > 0
    }

    /// Returns `None` if the step is not possible.
    fn take(&self, state: &mut State, step: FilesStep) -> Option<()> {
        match step {
            FilesStep::Acquire(drone) => self.acquire(state, drone)?,
            FilesStep::Work(drone) => Worker { model: self, state, drone, fault: None }.work()?,
            FilesStep::Write(drone) => self.write(state, drone)?,
            FilesStep::Ask(at) => state.ask(at)?,
            FilesStep::Save(drone) => Worker { model: self, state, drone, fault: None }.save()?,
            FilesStep::Listed(drone) => self.listed(state, drone)?,
            FilesStep::Sync(drone) => self.sync(state, drone)?,
            FilesStep::Recover(drone) => {
                (state.drones[drone].link, state.drones[drone].lacks_store) = (Link::Heard, false)
            }
            FilesStep::Fail(drone, fault) => self.fail(state, drone, fault)?,
            FilesStep::Free if state.working_holder().is_some() => return None,
            FilesStep::Free => state.log.holder = None,
            FilesStep::Deliver(at) => {
                let request = (at < state.in_flight.len()).then(|| state.in_flight.remove(at))?;
                self.apply(state, &request);
            }
            FilesStep::Arrive(at) => {
                let manifest = state.store.in_flight.remove(at);
                state.store.put(manifest);
            }
            FilesStep::Replace(kind) => self.replace(state, kind)?,
            FilesStep::Backup => state.backup = Some(state.log.record.clone()),
            FilesStep::Restore => state.restore(),
            FilesStep::TakeOver => state.log.is_restored.then(|| state.take_over())?,
            FilesStep::StopWaiting => state.stop_waiting()?,
            FilesStep::Age => state.store.manifests.iter_mut().for_each(|it| it.parent = None),
            FilesStep::Mark => self.mark(state)?,
            FilesStep::Sweep => self.sweep(state)?,
        }
        Some(())
    }

    fn drone_steps(&self, state: &State, drone: usize, steps: &mut Vec<FilesStep>) {
        // The drones are alike, so the first start is on the first one.
        if state.used.starts == 0 && drone > 0 && state.used.take_overs == 0 {
            return;
        }
        let own = &state.drones[drone];
        let is_running = own.job.as_ref().is_some_and(|job| job.next == Stage::End);
        let possible = [
            (FilesStep::Work(drone), true),
            (FilesStep::Write(drone), is_running && state.used.writes < self.limits.writes),
            (FilesStep::Save(drone), is_running && self.has_responses()),
            (FilesStep::Acquire(drone), state.used.starts < self.limits.starts && state.log.holder.is_none()),
            (FilesStep::Listed(drone), state.log.awaited[drone]),
            (FilesStep::Sync(drone), self.may_reboot(state) || self.breaks(Variant::SyncsEarlierBoot)),
            (FilesStep::Recover(drone), own.link != Link::Heard || own.lacks_store),
        ];
        steps.extend(possible.into_iter().filter_map(|(step, is_possible)| is_possible.then_some(step)));
        if state.used.faults < self.limits.faults_max {
            steps.extend(self.limits.faults.iter().map(|fault| FilesStep::Fail(drone, *fault)));
        }
    }

    fn is_stuck(&self, state: &State) -> bool {
        let is_quiet = state.log.holder.is_none() && state.drones.iter().all(|drone| drone.job.is_none());
        is_quiet && state.violation.is_none() && !self.recovers(state)
    }
}

impl Explored for Files {
    const STATES_MAX: usize = 40_000_000;
}

impl Model for Files {
    type State = State;
    type Action = FilesStep;

    fn init_states(&self) -> Vec<State> {
        let mut state = State::default();
        state.log.epoch = 1;
        vec![state]
    }

    fn actions(&self, state: &State, steps: &mut Vec<FilesStep>) {
        if state.violation.is_some() {
            return;
        }
        for drone in 0..DRONES {
            self.drone_steps(state, drone, steps);
        }
        steps.extend((0..state.responses.len()).map(FilesStep::Ask));
        steps.extend((0..state.in_flight.len()).map(FilesStep::Deliver));
        steps.extend((0..state.store.in_flight.len()).map(FilesStep::Arrive));
        let used = state.used;
        let limits = &self.limits;
        let log = &state.log;
        let may_restore = used.take_overs < limits.take_overs && used.starts > 0 && !log.is_restored;
        let may_replace = used.replacements < limits.replacements && used.starts > 0;
        let may_collect = used.collections < limits.collections && !log.is_restored;
        let is_replacing = state.in_flight.iter().any(|it| matches!(it.change, FilesChange::Replace { .. }));
        let possible = [
            (FilesStep::Free, log.holder.is_some()),
            (FilesStep::Replace(SaveKind::Restore), may_replace),
            (FilesStep::Replace(SaveKind::Delete), may_replace),
            (FilesStep::Backup, may_restore && state.backup.is_none() && log.record.generation.epoch > 0),
            (FilesStep::Restore, may_restore),
            (FilesStep::TakeOver, log.is_restored),
            (FilesStep::StopWaiting, log.awaited != [false; DRONES]),
            (FilesStep::Age, may_collect && !(is_replacing && log.holder.is_some())),
            (FilesStep::Mark, may_collect && state.marked.is_none()),
            (FilesStep::Sweep, state.marked.is_some()),
        ];
        steps.extend(possible.into_iter().filter_map(|(step, is_possible)| is_possible.then_some(step)));
    }

    fn next_state(&self, state: &State, step: FilesStep) -> Option<State> {
        let mut next = State { reached: None, ..state.clone() };
        self.take(&mut next, step)?;
        next.watch_record();
        if let Some(head) = next.head().filter(|_| next.used.collections > 0 && !next.log.is_restored) {
            let is_whole = next.store.needed_by(head.id).iter().all(|id| next.store.get(*id).is_some());
            next.forbid(Violation::Collected, !is_whole);
        }
        next.violation.take_if(|violation| !self.watches(*violation));
        if !self.may_reboot(&next) {
            // What the disk has no longer matters, and without it more states are equal.
            next.drones.iter_mut().filter_map(|drone| drone.copy.as_mut()).for_each(|copy| copy.flush());
        }
        (next != *state).then_some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        macro_rules! never {
            ($($violation:ident),*) => {
                vec![$(Property::always(Violation::$violation.property(), |_, state: &State| {
                    state.violation != Some(Violation::$violation)
                })),*]
            };
        }
        macro_rules! reaches {
            ($milestone:ident) => {
                Property::sometimes(Milestone::$milestone.property(), |_, state: &State| {
                    state.reached == Some(Milestone::$milestone)
                })
            };
        }
        let mut properties =
            never![WrongFiles, Torn, LossWithoutOperator, NeedlessLoss, LateSave, UnsavedDeleted, Collected];
        properties.push(Property::always(Violation::Stuck.property(), |model: &Self, state| {
            !model.watches(Violation::Stuck) || !model.is_stuck(state)
        }));
        if !self.has_responses() {
            properties.push(Property::sometimes(MOVED, |_, state: &State| {
                state.is_writer(1) && state.truth.at_least.count_ones() > 1
            }));
            return properties;
        }
        properties.extend(never![LostWrite, TornCapture]);
        properties.extend([reaches!(OwnSave), reaches!(Unchanged), reaches!(ClosingSave)]);
        properties.extend([reaches!(SuccessorsSave), reaches!(Moved)]);
        let resumes = self.limits.on_loss == OnLoss::Resume && self.limits.faults.contains(&Fault::DiskLost);
        properties.extend(resumes.then(|| reaches!(Resumed)));
        properties.extend(self.has_reboots().then(|| reaches!(Rebooted)));
        properties
    }
}
