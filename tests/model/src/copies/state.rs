//! The log, the controllers and their directories, and the history that none of them knows.

use holdfast_types::files::{ReplicaId, Voters};

use super::{Limits, Violation};

pub const MEMBERS: usize = 4;
pub const KEYS: usize = 2;

/// The elements of a set.
pub fn bits(set: u8) -> impl Iterator<Item = usize> + Clone {
    (0..8).filter(move |bit| set & 1 << bit != 0)
}

pub fn mask(elements: impl IntoIterator<Item = usize>) -> u8 {
    elements.into_iter().fold(0, |set, bit| set | 1 << bit)
}

pub fn ids(members: u8) -> Vec<u64> {
    bits(members).map(|member| member as u64).collect()
}

pub fn copy_id(member: usize, directory: u8) -> ReplicaId {
    ReplicaId { member: member as u64, directory: directory.into() }
}

/// [`Voters`] in a form that is cheap to copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The second is empty outside a joint membership.
    pub sets: [u8; 2],
    /// Present for each voter and learner.
    pub directories: [Option<u8>; MEMBERS],
    pub index: u8,
}

impl Membership {
    pub fn sets(&self) -> impl Iterator<Item = u8> {
        self.sets.into_iter().filter(|set| *set != 0)
    }

    pub fn members(&self) -> u8 {
        mask((0..MEMBERS).filter(|member| self.directories[*member].is_some()))
    }

    pub fn real(&self) -> Voters {
        let directories = (0..).zip(self.directories).filter_map(|(id, it)| Some((id, u64::from(it?))));
        Voters {
            sets: self.sets().map(ids).collect(),
            directories: directories.collect(),
            index: self.index.into(),
        }
    }
}

/// The replicated state as of an entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Log {
    pub index: u8,
    pub voters: Membership,
    /// The required save of each key.
    pub heads: [Option<u8>; KEYS],
}

impl Log {
    pub fn heads(&self) -> impl Iterator<Item = usize> {
        self.heads.into_iter().flatten().map(usize::from)
    }
}

/// Each save adds one pack, which has its number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Save {
    pub key: usize,
    /// All that it needs.
    pub packs: u8,
    /// Of its commit in the present cluster's log.
    pub index: Option<u8>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Directory {
    pub packs: u8,
    pub manifests: u8,
    pub cursor: u8,
    pub published: u8,
    /// The epoch and the voters.
    pub noted: Option<(u8, Membership)>,
    pub was_complete: bool,
    /// It has replaced a directory that may come back.
    pub is_replacement: bool,
    /// It has passed over a lost save.
    pub has_skipped: bool,
    /// No one can read it any more. Its objects stay, to judge its confirmations.
    pub is_destroyed: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Controller {
    pub directory: u8,
    pub applied: Log,
    /// The save of the entry that its scan is at.
    pub job: Option<u8>,
    /// The members that have responded that they lack it.
    pub lacking: u8,
}

/// A state of the model.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    pub(super) log: Log,
    pub(super) controllers: [Controller; MEMBERS],
    /// All that there ever were, by id.
    pub(super) directories: Vec<Directory>,
    pub(super) saves: Vec<Save>,
    /// While the last save is being uploaded: the directory with which each member has confirmed it.
    pub(super) upload: Option<[Option<u8>; MEMBERS]>,
    /// The index that each member's promotion or removal waits for.
    pub(super) wanted: [Option<u8>; MEMBERS],
    pub(super) faults: u8,
    /// Also the epoch.
    pub(super) take_overs: u8,
    /// The members whose copy is lost and not yet rebuilt.
    pub(super) lost: u8,
    /// At some time those were not a minority of the voters.
    pub(super) has_lost_too_many: bool,
    /// The saves that no member had while they were heads.
    pub(super) gone: u8,
    pub(super) violation: Option<Violation>,
}

impl State {
    /// Members that will be promoted are learners from the start.
    pub(super) fn new(limits: &Limits) -> Self {
        let mut state = Self::default();
        state.log.index = 1;
        state.log.voters = Membership { sets: [limits.voters, 0], index: 1, ..Membership::default() };
        for member in bits(limits.voters | limits.changes) {
            state.give_empty_directory(member);
            state.log.voters.directories[member] = Some(state.controllers[member].directory);
        }
        for member in bits(limits.voters | limits.changes) {
            state.apply(member);
            let directory = state.directory_mut(member);
            directory.published = 1;
            directory.was_complete = limits.take_overs > 0;
            if limits.take_overs > 0 {
                state.note(member);
            }
        }
        state
    }

    pub(super) fn give_empty_directory(&mut self, member: usize) {
        self.controllers[member].directory = self.directories.len() as u8;
        self.directories.push(Directory::default());
    }

    pub(super) fn directory(&self, member: usize) -> &Directory {
        &self.directories[usize::from(self.controllers[member].directory)]
    }

    pub(super) fn directory_mut(&mut self, member: usize) -> &mut Directory {
        &mut self.directories[usize::from(self.controllers[member].directory)]
    }

    /// The members that are neither removed nor destroyed.
    pub(super) fn running(&self) -> impl Iterator<Item = usize> {
        bits(self.log.voters.members()).filter(|member| !self.directory(*member).is_destroyed)
    }

    pub(super) fn is_on_record(&self, member: usize) -> bool {
        self.log.voters.directories[member] == Some(self.controllers[member].directory)
    }

    pub(super) fn restores(&self, directory: &Directory, save: usize) -> bool {
        directory.manifests & 1 << save != 0 && self.saves[save].packs & !directory.packs == 0
    }

    pub(super) fn saves_of(&self, key: usize) -> u8 {
        mask((0..self.saves.len()).filter(|save| self.saves[*save].key == key))
    }

    pub(super) fn watch_losses(&mut self) {
        let has_heads = |member| self.log.heads().all(|head| self.restores(self.directory(member), head));
        let rebuilt = mask(self.running().filter(|member| self.is_on_record(*member) && has_heads(*member)));
        self.lost &= self.log.voters.members() & !rebuilt;
        let is_too_many = |set: u8| 2 * (set & self.lost).count_ones() >= set.count_ones();
        self.has_lost_too_many |= self.log.voters.sets().any(is_too_many);
        let is_gone =
            |head: &usize| !self.running().any(|member| self.restores(self.directory(member), *head));
        self.gone |= mask(self.log.heads().filter(is_gone));
    }

    pub(super) fn is_as_complete_as_published(&self, member: usize) -> bool {
        let directory = self.directory(member);
        let committed = self.saves.iter().enumerate().filter(|(_, save)| save.index.is_some());
        committed.clone().filter(|(_, save)| save.index <= Some(directory.published)).all(|(id, save)| {
            let mut later = committed.clone().filter(|(other, it)| *other >= id && it.key == save.key);
            later.any(|(other, _)| self.restores(directory, other) || self.gone & 1 << other != 0)
        })
    }
}
