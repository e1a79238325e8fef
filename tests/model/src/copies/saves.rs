//! How objects reach a copy and leave it, and the commit.

use super::state::{MEMBERS, Save, State, bits, copy_id, mask};
use super::{Copies, Variant, Violation};

impl State {
    pub(super) fn begin_upload(&mut self, key: usize, is_full: bool) -> Option<()> {
        let inherited = if is_full { 0 } else { self.saves[usize::from(self.log.heads[key]?)].packs };
        self.saves.push(Save { key, packs: inherited | 1 << self.saves.len(), index: None });
        self.upload = Some([None; MEMBERS]);
        Some(())
    }

    fn uploaded(&self) -> Option<usize> {
        self.upload.map(|_| self.saves.len() - 1)
    }

    /// The saves that a member tries to complete.
    pub(super) fn aimed_at(&self, member: usize) -> u8 {
        let controller = &self.controllers[member];
        mask(controller.applied.heads().chain(controller.job.map(usize::from)).chain(self.uploaded()))
    }

    /// The packs and the manifests that the drone or any member can send.
    fn available(&self) -> (u8, u8) {
        let uploaded = mask(self.uploaded());
        let directories = self.running().map(|member| self.directory(member));
        directories
            .fold((uploaded, uploaded), |(packs, manifests), it| (packs | it.packs, manifests | it.manifests))
    }

    pub(super) fn take_pack(&mut self, member: usize, save: usize) -> Option<()> {
        let (packs, _) = self.available();
        (packs & 1 << save != 0).then(|| self.directory_mut(member).packs |= 1 << save)
    }
}

impl Copies {
    pub(super) fn take_manifest(&self, state: &mut State, member: usize, save: usize) -> Option<()> {
        if !self.limits.has_packs {
            state.take_pack(member, save)?;
        }
        let (_, manifests) = state.available();
        let lacks_packs = state.saves[save].packs & !state.directory(member).packs != 0;
        if manifests & 1 << save == 0 || (lacks_packs && !self.breaks(Variant::ManifestBeforePacks)) {
            return None;
        }
        state.directory_mut(member).manifests |= 1 << save;
        if state.uploaded() == Some(save) && state.may_confirm(member) {
            state.upload.as_mut()?[member] = Some(state.controllers[member].directory);
        }
        Some(())
    }

    pub(super) fn commit(&self, state: &mut State) -> Option<()> {
        let save = state.uploaded()?;
        let confirmed = state.upload.take()?;
        let membership = state.log.voters;
        let named =
            if self.breaks(Variant::ConfirmsWithoutDirectory) { membership.directories } else { confirmed };
        let members = (0..MEMBERS).filter(|member| confirmed[*member].is_some());
        let copies: Vec<_> = members.filter_map(|member| Some(copy_id(member, named[member]?))).collect();
        let mut voters = membership.real();
        match self.variant {
            Some(Variant::CommitOnOneCopy) => voters.sets = vec![vec![copies.first()?.member]],
            Some(Variant::CommitIgnoresJoint) => voters.sets.truncate(1),
            _ => {}
        }
        if !voters.are_enough(&copies) {
            return None;
        }
        state.log.index += 1;
        state.saves[save].index = Some(state.log.index);
        state.log.heads[state.saves[save].key] = Some(save as u8);

        let restores = |id: u8| state.restores(&state.directories[usize::from(id)], save);
        let having =
            mask((0..MEMBERS).filter(|member| membership.directories[*member].is_some_and(restores)));
        let are_too_few = membership.sets().any(|set| 2 * (set & having).count_ones() <= set.count_ones());
        self.forbid(state, Violation::TooFewCopies, are_too_few);
        Some(())
    }

    pub(super) fn collect(&self, state: &mut State, member: usize, key: usize) -> Option<()> {
        let before = *state.directory(member);
        let base = if self.breaks(Variant::CollectsFromUpload) {
            bits(before.manifests & state.saves_of(key)).last()?
        } else {
            usize::from(state.controllers[member].applied.heads[key]?)
        };
        if before.manifests & 1 << base == 0 {
            return None;
        }
        let earlier = state.saves_of(key) & mask(0..base);
        let kept = if self.breaks(Variant::CollectsSharedPacks) { 0 } else { state.saves[base].packs };
        let directory = state.directory_mut(member);
        directory.manifests &= !earlier;
        directory.packs &= !earlier | kept;

        let is_broken =
            |save| state.restores(&before, save) && !state.restores(state.directory(member), save);
        let has_broken = state.log.heads().chain(state.uploaded()).any(is_broken);
        self.forbid(state, Violation::Collected, has_broken);
        Some(())
    }
}
