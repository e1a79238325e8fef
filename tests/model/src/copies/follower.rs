//! A controller follows the log of required saves, and publishes how far it is complete.

use super::state::{State, mask};
use super::{Copies, Variant};

impl State {
    pub(super) fn apply(&mut self, member: usize) {
        let controller = &mut self.controllers[member];
        if controller.applied.voters != self.log.voters {
            controller.lacking = 0;
        }
        controller.applied = self.log;
    }

    pub(super) fn note(&mut self, member: usize) {
        self.directory_mut(member).noted = Some((self.take_overs, self.controllers[member].applied.voters));
    }

    /// Whether `caller` has applied the entry that records the present directory of `member`.
    fn knows_directory(&self, caller: usize, member: usize) -> bool {
        self.controllers[caller].applied.voters.directories[member]
            == Some(self.controllers[member].directory)
    }
}

impl Copies {
    pub(super) fn scan(&self, state: &mut State, member: usize) -> Option<()> {
        let controller = state.controllers[member];
        let directory = *state.directory(member);
        if !self.limits.has_cursor {
            let lacks_nothing = mask(controller.applied.heads()) & !directory.manifests == 0;
            return lacks_nothing.then(|| self.publish(state, member));
        }
        if let Some(save) = controller.job.map(usize::from) {
            let head = controller.applied.heads[state.saves[save].key].map(usize::from);
            let is_done = directory.manifests & (1 << save | mask(head)) != 0;
            return is_done.then(|| self.finish_job(state, member))?;
        }
        let later =
            controller.applied.heads().filter(|head| state.saves[*head].index > Some(directory.cursor));
        match later.min_by_key(|head| state.saves[*head].index) {
            Some(head) => state.controllers[member].job = Some(head as u8),
            None => self.publish(state, member),
        }
        Some(())
    }

    fn finish_job(&self, state: &mut State, member: usize) -> Option<()> {
        let controller = &mut state.controllers[member];
        controller.lacking = 0;
        let index = state.saves[usize::from(controller.job.take()?)].index?;
        let directory = state.directory_mut(member);
        directory.cursor = index;
        if self.breaks(Variant::PublishesMidScan) {
            directory.published = index;
        }
        Some(())
    }

    fn publish(&self, state: &mut State, member: usize) {
        state.directory_mut(member).published = state.controllers[member].applied.index;
        if self.limits.take_overs == 0 {
            return;
        }
        if !self.breaks(Variant::PublishesBeforeNoting) {
            state.note(member);
        }
        let is_on_record =
            state.knows_directory(member, member) || self.breaks(Variant::CompleteBeforeRecord);
        let directory = state.directory_mut(member);
        let has_all = !directory.has_skipped || self.breaks(Variant::CompleteDespiteLoss);
        directory.was_complete |= is_on_record && has_all;
    }

    pub(super) fn respond_lacking(&self, state: &mut State, caller: usize, member: usize) -> Option<()> {
        let job = state.controllers[caller].job?;
        let has_it = |member| state.directory(member).manifests & 1 << job != 0;
        let knows_later =
            state.controllers[member].applied.heads[state.saves[usize::from(job)].key] > Some(job);
        if member == caller
            || has_it(caller)
            || has_it(member)
            || (knows_later && !self.breaks(Variant::LacksCollectedSave))
            || (!state.knows_directory(caller, member) && !self.breaks(Variant::AnyDirectoryMayLack))
        {
            return None;
        }
        let controller = &mut state.controllers[caller];
        controller.lacking |= 1 << member;
        if controller.applied.voters.members() & !controller.lacking == 1 << caller {
            state.directory_mut(caller).has_skipped = true;
            self.finish_job(state, caller)?;
        }
        Some(())
    }
}
