//! A restore of the controllers with some of the directories.

use holdfast_types::files::have_all_saves;

use super::state::{Controller, KEYS, Log, State, bits, mask};
use super::{Copies, Variant, Violation};

/// A restored cluster gets empty directories until it has so many voters.
const VOTERS_MIN: usize = 3;

impl Copies {
    /// The directories that an operator can still find, also those of removed members.
    pub(super) fn surviving(&self, state: &State) -> u8 {
        mask((0..state.directories.len()).filter(|id| !state.directories[*id].is_destroyed))
    }

    pub(super) fn take_over(&self, state: &mut State, found: u8) -> Option<()> {
        let recorded = |id: usize| {
            let directory = &state.directories[id];
            let was_complete = directory.was_complete || self.breaks(Variant::CountsIncomplete);
            (
                id as u64,
                directory.noted.map(|(epoch, voters)| voters.real().recorded(epoch.into(), was_complete)),
            )
        };
        if !have_all_saves(&bits(found).map(recorded).collect::<Vec<_>>()) {
            return None;
        }
        let is_found = |save: &usize| bits(found).any(|id| state.restores(&state.directories[id], *save));
        let newest: [_; KEYS] = std::array::from_fn(|key| {
            bits(state.saves_of(key)).filter(is_found).last().map(|save| save as u8)
        });
        let has_missed = (0..KEYS).any(|key| newest[key] < state.log.heads[key]);
        self.forbid(state, Violation::MissedSave, has_missed);
        state.take_overs += 1;
        if state.take_overs < self.limits.take_overs {
            self.restore(state, found);
            state.adopt(newest);
        } else {
            state.end_run();
        }
        Some(())
    }

    fn restore(&self, state: &mut State, found: u8) {
        let voters = bits(found).count().max(VOTERS_MIN);
        state.log = Log { index: 1, ..Log::default() };
        state.log.voters.index = 1;
        state.log.voters.sets = [mask(0..voters), 0];
        state.controllers = Default::default();
        let mut found = bits(found);
        for member in 0..voters {
            match found.next() {
                Some(id) => {
                    state.controllers[member] = Controller { directory: id as u8, ..Controller::default() }
                }
                None => state.give_empty_directory(member),
            }
            state.log.voters.directories[member] = Some(state.controllers[member].directory);
        }
        for member in 0..voters {
            state.apply(member);
            let directory = state.directory_mut(member);
            directory.published = 0;
            if !self.breaks(Variant::CursorSurvivesRestore) {
                directory.cursor = 0;
            }
            if !self.breaks(Variant::ClaimsBeforeNoting) {
                directory.was_complete = false;
                state.note(member);
            }
        }
        state.upload = None;
        state.wanted = Default::default();
        state.lost = 0;
    }
}

impl State {
    /// Completes each save in a bare majority of the copies, and requires it.
    fn adopt(&mut self, newest: [Option<u8>; KEYS]) {
        self.saves.iter_mut().for_each(|save| save.index = None);
        self.log.heads = newest;
        let majority = bits(self.log.voters.sets[0]).count() / 2 + 1;
        for save in newest.into_iter().flatten().map(usize::from) {
            self.log.index += 1;
            self.saves[save].index = Some(self.log.index);
            let packs = self.saves[save].packs;
            for member in 0..majority {
                let directory = self.directory_mut(member);
                directory.packs |= packs;
                directory.manifests |= 1 << save;
            }
        }
    }

    /// Keeps only what the properties read, so that the last take-over adds few states.
    fn end_run(&mut self) {
        let saves = std::mem::take(&mut self.saves);
        let Self { faults, take_overs, violation, .. } = *self;
        *self = Self { saves, faults, take_overs, violation, ..Self::default() };
    }
}
