//! The quorum rules of the built-in store, in which each controller's replica has every save. No IO.
//!
//! A *replica* is a directory with a random id, which is lost along with its content. A controller's
//! confirmations for one directory therefore never count for an empty directory that replaces it.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

pub const CLUSTER_STORE: &str = "cluster://";

/// Returns true if `url` is [`CLUSTER_STORE`], with any number of slashes.
pub fn is_cluster_store(url: &str) -> bool {
    url.trim().trim_end_matches('/').eq_ignore_ascii_case("cluster:")
}

pub type DirectoryId = u64;

/// A controller and its replica directory. In a commit, it confirms that the directory has the whole save.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct ReplicaId {
    pub member: u64,
    pub directory: DirectoryId,
}

/// The Raft voters as of a log entry, and the directory in which each member keeps its replica of the saves.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Encode, Decode)]
pub struct Voters {
    /// The voter set, or two sets in a joint membership. Empty until they are known.
    pub sets: Vec<Vec<u64>>,
    /// The id of each member's replica directory, including the learners'.
    pub directories: BTreeMap<u64, DirectoryId>,
    /// The log index of the last change to `sets` or `directories`.
    pub index: u64,
}

fn is_majority<T: Copy>(set: &[T], counts: impl Fn(T) -> bool) -> bool {
    2 * set.iter().filter(|it| counts(**it)).count() > set.len()
}

impl Voters {
    pub fn contains(&self, member: u64) -> bool {
        self.sets.iter().any(|set| set.contains(&member))
    }

    /// Returns true if `replica` names the directory that the Raft log has registered for that member.
    pub fn knows(&self, replica: ReplicaId) -> bool {
        self.directories.get(&replica.member) == Some(&replica.directory)
    }

    /// Returns true if `replicas` are a majority of each voter set, which a save needs to be committed.
    pub fn are_enough(&self, replicas: &[ReplicaId]) -> bool {
        let counts = |member| replicas.iter().any(|replica| replica.member == member && self.knows(*replica));
        !self.sets.is_empty() && self.sets.iter().all(|set| is_majority(set, counts))
    }

    /// Returns true if the voters can change to `next` without losing a save. `complete` gives each replica's
    /// log index up to which it has all saves. The change was first requested at log index `wanted`.
    ///
    /// A majority of `next` must have all saves up to `wanted` and up to the last change, [`Self::index`]. A
    /// later save is safe too: it is on a majority of the current voters, which overlaps every majority of
    /// `next`. The change after this one waits for that save to be copied, even if it was requested first.
    ///
    /// A majority of the current voters must have reached [`Self::index`] too. Replicas record the voters
    /// before reporting an index, so voters that are two changes old cannot satisfy [`have_all_saves`].
    pub fn may_become(&self, next: &[u64], wanted: u64, complete: &[(ReplicaId, u64)]) -> bool {
        let have_reached = |set: &[u64], wanted: u64| {
            is_majority(set, |member| {
                complete.iter().any(|(replica, index)| {
                    replica.member == member && self.knows(*replica) && *index >= wanted
                })
            })
        };
        let are_noted = self.sets.iter().all(|set| have_reached(set, self.index));
        are_noted && have_reached(next, wanted.max(self.index))
    }

    /// Converts the voters to the form that a replica stores on disk. `epoch` is the store's ownership epoch.
    pub fn recorded(&self, epoch: u64, was_complete: bool) -> RecordedVoters {
        let directories = |set: &Vec<u64>| set.iter().map(|id| self.directories.get(id).copied()).collect();
        RecordedVoters {
            epoch,
            index: self.index,
            sets: self.sets.iter().map(directories).collect(),
            was_complete,
        }
    }
}

/// The Raft voters as stored in a replica's directory. A cluster restored from a backup reads them to tell
/// whether the directories that it finds have every save.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode)]
pub struct RecordedVoters {
    pub epoch: u64,
    pub index: u64,
    /// The Raft voter sets, with each voter given as its replica directory, or `None` if it has none.
    pub sets: Vec<Vec<Option<DirectoryId>>>,
    /// Whether this replica has ever caught up on all committed saves since the log registered it.
    pub was_complete: bool,
}

/// Returns true if the `found` directories together have every committed save, because they include a
/// majority of the latest voters that any of them has recorded.
pub fn have_all_saves(found: &[(DirectoryId, Option<RecordedVoters>)]) -> bool {
    let recorded = found.iter().filter_map(|(_, voters)| voters.as_ref());
    let Some(latest) = recorded.max_by_key(|voters| (voters.epoch, voters.index)) else { return false };
    let counts = |directory: Option<DirectoryId>| {
        found.iter().any(|(id, voters)| {
            Some(*id) == directory
                && voters.as_ref().is_some_and(|it| it.was_complete && it.epoch == latest.epoch)
        })
    };
    !latest.sets.is_empty() && latest.sets.iter().all(|set| is_majority(set, counts))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Member `n` has the directory `10 * n`.
    fn voters(sets: &[&[u64]]) -> Voters {
        let directories = (1..=4).map(|member| (member, 10 * member)).collect();
        Voters { sets: sets.iter().map(|set| set.to_vec()).collect(), directories, index: 5 }
    }

    fn replica(member: u64) -> ReplicaId {
        ReplicaId { member, directory: 10 * member }
    }

    #[test]
    fn a_save_needs_the_present_directories_of_a_majority_of_each_set() {
        let three = voters(&[&[1, 2, 3]]);
        assert!(three.are_enough(&[replica(1), replica(3)]));
        let emptied = ReplicaId { member: 2, directory: 7 };
        for too_few in [[replica(1), replica(1)], [replica(1), replica(4)], [replica(1), emptied]] {
            assert!(!three.are_enough(&too_few), "{too_few:?}");
        }
        let joint = voters(&[&[1, 2, 3], &[1, 2]]);
        assert!(joint.are_enough(&[replica(1), replica(2)]) && !joint.are_enough(&[replica(1), replica(3)]));
        assert!(!Voters::default().are_enough(&[replica(1)]));
    }

    #[test]
    fn growing_to_two_waits_for_the_new_copy_and_growing_to_three_does_not() {
        let complete = [(replica(1), 9), (replica(2), 8), (replica(3), 0)];
        assert!(!voters(&[&[1]]).may_become(&[1, 2], 9, &complete));
        assert!(voters(&[&[1]]).may_become(&[1, 2], 8, &complete));
        assert!(voters(&[&[1, 2]]).may_become(&[1, 2, 3], 8, &complete));
        assert!(!voters(&[&[1, 2, 3]]).may_become(&[1, 3], 8, &complete));
    }

    #[test]
    fn a_change_waits_until_the_previous_one_has_reached_the_present_and_the_next_voters() {
        let two = voters(&[&[1, 2]]);
        assert!(!two.may_become(&[1, 2, 3], 5, &[(replica(1), 4), (replica(2), 5), (replica(3), 5)]));
        let three = voters(&[&[1, 2, 3]]);
        assert!(!three.may_become(&[1, 3], 4, &[(replica(1), 5), (replica(2), 5), (replica(3), 4)]));
    }

    #[test]
    fn a_take_over_counts_only_directories_that_have_caught_up() {
        let three = voters(&[&[1, 2, 3]]);
        let found = |id, was_complete| (id, Some(three.recorded(1, was_complete)));
        assert!(have_all_saves(&[found(10, true), found(30, true), (7, None)]));
        assert!(!have_all_saves(&[found(10, true), found(30, false)]));
        assert!(!have_all_saves(&[found(10, true), found(10, true)]) && !have_all_saves(&[(7, None)]));
        let alone = (10, Some(Voters { index: 1, ..voters(&[&[1]]) }.recorded(1, true)));
        assert!(!have_all_saves(&[alone, found(40, true)]));
    }
}
