//! Lost copies, new directories, and changes of the voters.

use holdfast_types::files::ReplicaId;

use super::state::{Directory, State, bits, copy_id, ids};
use super::{Copies, Fault, Variant};

impl State {
    fn append_membership(&mut self) {
        self.log.index += 1;
        self.log.voters.index = self.log.index;
    }

    pub(super) fn record_directory(&mut self, member: usize) -> Option<()> {
        *self.log.voters.directories[member].as_mut()? = self.controllers[member].directory;
        self.append_membership();
        Some(())
    }

    pub(super) fn leave_joint(&mut self) {
        let [old, new] = self.log.voters.sets;
        for member in bits(old & !new) {
            self.log.voters.directories[member] = None;
        }
        self.log.voters.sets = [new, 0];
        self.append_membership();
    }

    /// Whether every majority with the predecessor of this member's directory has a voter that has noted the
    /// successor.
    pub(super) fn may_confirm(&self, member: usize) -> bool {
        let own = Some(self.controllers[member].directory);
        let is_witness = |other: &usize| {
            *other != member
                && self.directory(*other).noted.is_some_and(|(_, it)| it.directories[member] == own)
        };
        let has_witnesses = |set| 2 * bits(set).filter(is_witness).count() >= bits(set).count();
        !self.directory(member).is_replacement || self.log.voters.sets().all(has_witnesses)
    }

    /// The last report of a member, which the leader keeps when the member is destroyed.
    fn report(&self, member: usize) -> (ReplicaId, u64) {
        (copy_id(member, self.controllers[member].directory), self.directory(member).published.into())
    }
}

impl Copies {
    pub(super) fn fail(&self, state: &mut State, member: usize, fault: Fault) {
        state.faults += 1;
        state.lost |= 1 << member;
        state.controllers[member].job = None;
        state.controllers[member].lacking = 0;
        let directory = state.directory_mut(member);
        let Directory { packs, manifests, published, .. } = *directory;
        let destroyed = Directory { packs, manifests, is_destroyed: true, ..Directory::default() };
        match fault {
            Fault::Destroyed => *directory = Directory { published, ..destroyed },
            Fault::Emptied if self.breaks(Variant::EmptyDiskIsComplete) => {
                *directory = Directory { packs: 0, manifests: 0, ..*directory };
            }
            Fault::Emptied => {
                *directory = destroyed;
                state.give_empty_directory(member);
            }
            Fault::Unmounted => {
                state.give_empty_directory(member);
                state.directory_mut(member).is_replacement = !self.breaks(Variant::ReplacementConfirmsAtOnce);
            }
        }
    }

    pub(super) fn enter_joint(&self, state: &mut State, member: usize) -> Option<()> {
        let wanted = state.wanted[member].take()?;
        let next = state.log.voters.sets[0] ^ 1 << member;
        let complete: Vec<_> = bits(state.log.voters.members()).map(|member| state.report(member)).collect();
        let mut voters = state.log.voters.real();
        match self.variant {
            Some(Variant::KeepsWantedIndex) => voters.index = 0,
            Some(Variant::ChangeIgnoresPresentVoters) => voters.sets.clear(),
            _ => {}
        }
        if !voters.may_become(&ids(next), wanted.into(), &complete)
            && !self.breaks(Variant::ChangeDoesNotWait)
        {
            return None;
        }
        state.log.voters.sets[1] = next;
        state.append_membership();
        Some(())
    }
}
