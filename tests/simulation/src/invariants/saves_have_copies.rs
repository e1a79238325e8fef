//! With the built-in store, a save is committed only when a majority of the voters could each restore it
//! alone. A copy that publishes an index has every key's head as of that index, or a later one. When the
//! voters change, a majority of the new ones has every head from before the change was asked for.
//!
//! A destroyed directory counts with what it had for as long as the log has it on record, since the log
//! cannot know better.

use super::files_follow_their_key::files_change;
use super::{Check, Committed};
use crate::world::StoreObject;
use holdfast_state::files::CopyReads;
use holdfast_tables::View;
use holdfast_types::files::{CLUSTER_STORE, DirectoryId, ReplicaId, SaveId};
use openraft::entry::RaftEntry;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub struct SavesHaveCopies {
    objects: BTreeMap<DirectoryId, BTreeSet<StoreObject>>,
    destroyed: BTreeSet<DirectoryId>,
    /// The heads of each key, with the log indexes of their commits.
    heads: BTreeMap<String, Vec<(u64, SaveId)>>,
    /// Of the last committed membership; two sets in a joint one.
    voters: Vec<BTreeSet<u64>>,
    /// The members' directories, as the log has them.
    on_record: BTreeMap<u64, DirectoryId>,
    /// The earliest log index at which a leader was asked for each new set of voters.
    asked: BTreeMap<BTreeSet<u64>, u64>,
    pub saves: u64,
    /// Changes of the voters after the first save.
    pub voter_changes: u64,
}

impl SavesHaveCopies {
    pub fn written(&mut self, directory: DirectoryId, object: StoreObject) {
        self.objects.entry(directory).or_default().insert(object);
    }

    /// An empty directory has taken the place of another.
    pub fn replaced(&mut self, destroyed: DirectoryId, empty: DirectoryId) {
        self.destroyed.insert(destroyed);
        self.objects.remove(&empty);
    }

    pub fn change_asked(&mut self, next: &BTreeSet<u64>, index: u64) {
        let earliest = self.asked.entry(next.clone()).or_insert(index);
        *earliest = index.min(*earliest);
    }

    pub fn published(&self, copy: ReplicaId, index: u64) -> Check {
        match self.lacking_key(copy.directory, index) {
            Some(key) => {
                Err(format!("{copy:?} claims to be complete up to {index}, and cannot restore {key}"))
            }
            None => Ok(()),
        }
    }

    /// How many other voters have all heads in the directory on record. None count in a joint membership.
    pub fn complete_others(&self, member: u64) -> usize {
        let [voters] = self.voters.as_slice() else { return 0 };
        let others =
            voters.iter().filter(|id| **id != member).filter_map(|id| self.on_record.get(id).copied());
        others.filter(|it| !self.destroyed.contains(it) && self.lacking_key(*it, u64::MAX).is_none()).count()
    }

    fn can_restore(&self, directory: DirectoryId, save: SaveId) -> bool {
        self.objects.get(&directory).is_some_and(|objects| {
            objects.contains(&StoreObject::Pack(save)) && objects.contains(&StoreObject::Manifest(save))
        })
    }

    /// A key of which the directory has neither the head as of this log index nor a later one.
    fn lacking_key(&self, directory: DirectoryId, index: u64) -> Option<&str> {
        self.heads.iter().find_map(|(key, heads)| {
            let head = heads.partition_point(|(at, _)| *at <= index).checked_sub(1)?;
            let has_it = heads[head..].iter().any(|(_, save)| self.can_restore(directory, *save));
            (!has_it).then_some(key.as_str())
        })
    }

    fn majority_has(&self, voters: &BTreeSet<u64>, what: &str, has: impl Fn(DirectoryId) -> bool) -> Check {
        let having: Vec<u64> =
            voters.iter().copied().filter(|id| self.on_record.get(id).is_some_and(|it| has(*it))).collect();
        if 2 * having.len() > voters.len() {
            return Ok(());
        }
        Err(format!("of the voters {voters:?} only {having:?} can restore {what}"))
    }

    fn voters_become(&mut self, sets: &[BTreeSet<u64>], index: u64) -> Check {
        let before = std::mem::replace(&mut self.voters, sets.to_vec());
        let Some(next) = sets.iter().find(|set| !before.contains(set)) else { return Ok(()) };
        let asked = std::mem::take(&mut self.asked).get(next).copied().unwrap_or(index);
        if self.heads.values().flatten().all(|(at, _)| *at > asked) {
            return Ok(());
        }
        self.voter_changes += 1;
        let what = format!("the saves up to {asked}, when they were asked to take over");
        self.majority_has(next, &what, |directory| self.lacking_key(directory, asked).is_none())
    }

    pub(super) fn committed(&mut self, committed: &Committed<'_>) -> Check {
        let index = committed.entry.log_id.index;
        self.on_record = View(committed.rows).copies().expect("the state can be read").voters.directories;
        if let Some(membership) = committed.entry.get_membership() {
            return self.voters_become(membership.get_joint_config(), index);
        }
        let Some((key, _, _, record)) = files_change(committed) else { return Ok(()) };
        if record.store != CLUSTER_STORE {
            return Ok(());
        }
        let Some(head) = record.head_id() else { return Ok(()) };
        let heads = self.heads.entry(key.name.clone()).or_default();
        if heads.last().is_some_and(|(_, last)| *last == head) {
            return Ok(());
        }
        heads.push((index, head));
        self.saves += 1;
        let what = format!("the new head {head} of {}", key.name);
        let has = |directory: DirectoryId| self.can_restore(directory, head);
        self.voters.iter().try_for_each(|voters| self.majority_has(voters, &what, has))
    }
}
