//! Whether a state is stuck: a fair schedule without further faults must start the key and close its record.

use holdfast_types::files::{OnLoss, SaveKind, SaveProblemKind};

use super::state::{DRONES, Link, State};
use super::{Files, FilesStep};

/// More steps than a start or a save takes if nothing interferes.
const STEPS_MAX: usize = 16;
/// A start may fail once for each of: a lost copy, a damaged head, and the repair of either.
const ATTEMPTS_MAX: usize = 4;

impl Files {
    pub(super) fn recovers(&self, state: &State) -> bool {
        let mut state = state.clone();
        state.in_flight.clear();
        for drone in &mut state.drones {
            (drone.link, drone.lacks_store) = (Link::Heard, false);
        }
        self.take(&mut state, FilesStep::TakeOver);
        for attempt in 0..ATTEMPTS_MAX {
            self.settle(&mut state);
            // A drain would wait for this record forever.
            let record = &state.log.record;
            let is_open = (0..DRONES).any(|drone| record.is_open_at(state.caller(drone).1));
            if is_open && !(record.has_save_problem(SaveProblemKind::Missing) && self.may_be_missing(&state))
            {
                return false;
            }
            let runs = state.truth.runs;
            let mut drones = (0..DRONES).map(|drone| (drone + attempt) % DRONES);
            if let Some(drone) = drones.find(|drone| self.may_place(&state, *drone, true)) {
                self.take(&mut state, FilesStep::Acquire(drone));
                self.finish(&mut state, drone);
                self.take(&mut state, FilesStep::Free);
            }
            if state.truth.runs > runs {
                self.settle(&mut state);
                return !state.log.record.is_open;
            }
            if attempt > 0 {
                self.call_operator(&mut state);
            }
        }
        false
    }

    fn may_be_missing(&self, state: &State) -> bool {
        // The save that was never committed may also arrive after the restore.
        let has_other_save = state.store.largest() != state.log.record.head;
        state.truth.has_lost_copy
            || state.truth.has_damage
            || (state.truth.is_unnoted_in_backup && has_other_save)
    }

    /// An operator is needed only where the documentation says so.
    fn call_operator(&self, state: &mut State) {
        let is_damaged =
            state.head().is_some_and(|head| !state.store.can_download(head.id)) && state.truth.has_damage;
        let awaits_unknown_home = self.limits.on_loss == OnLoss::Wait
            && self.may_be_missing(state)
            && !state.log.record.is_current(state.log.epoch)
            && state.head().is_some_and(|head| head.is_intermediate());
        if is_damaged || awaits_unknown_home {
            for step in [FilesStep::Replace(SaveKind::Delete), FilesStep::Deliver(0), FilesStep::Free] {
                self.take(state, step);
            }
        } else if let Some(home) = state.home()
            && self.limits.on_loss == OnLoss::Wait
            && self.may_be_missing(state)
        {
            state.declare_lost(home);
            self.take(state, FilesStep::Recover(home));
        }
    }

    fn settle(&self, state: &mut State) {
        for drone in 0..DRONES {
            // The first jobs may only reopen the record, and close the note.
            self.finish(state, drone);
            self.finish(state, drone);
            self.finish(state, drone);
            self.take(state, FilesStep::Listed(drone));
        }
    }

    fn finish(&self, state: &mut State, drone: usize) {
        for _ in 0..STEPS_MAX {
            self.take(state, FilesStep::Work(drone));
            if state.drones[drone].job.is_none() {
                return;
            }
        }
    }
}
