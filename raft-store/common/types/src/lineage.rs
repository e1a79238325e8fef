//! Decides which states (snapshots of a cluster's database) and saves (snapshots of a key's files) belong to
//! the same line of restores from backups. No IO.
//!
//! Restoring a backup starts a branch. Its log indexes, fencing tokens and store epochs exceed those of its
//! parent cluster, even if the parent keeps running and writes later. They therefore give an order only
//! within one *history*: a cluster, and each of its ancestors up to the state that was restored.
//!
//! A state names only its parent. Two states count as diverged, and the operator is asked, unless the known
//! states or a backup's [`StoreClaim`]s link them. `tests/model/src/copies/lineage.rs` shows that each rule
//! is needed, except for [`link_by_claims`], since the model has no clock.

use crate::files::SaveId;
use serde::{Deserialize, Serialize};
use std::iter::successors;
use utoipa::ToSchema;

/// A point in a cluster's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct StatePosition {
    /// The cluster's id.
    pub cluster_id: String,
    /// The log index.
    pub index: u64,
}

/// The newest state found for one cluster. A list of these has one entry per cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownState {
    pub at: StatePosition,
    pub restored_from: Option<StatePosition>,
}

/// Returns true if log position `at` is `tip` or precedes it, in the same cluster or across restores.
fn includes(states: &[KnownState], tip: &StatePosition, at: &StatePosition) -> bool {
    let history = successors(Some(tip), |child| {
        states.iter().find(|state| state.at.cluster_id == child.cluster_id)?.restored_from.as_ref()
    });
    // Bound the walk, in case the state files' parents form a cycle.
    history.take(states.len() + 1).any(|end| end.cluster_id == at.cluster_id && at.index <= end.index)
}

/// Returns the indexes of the `states` from which no other state descends. Several mean diverged histories.
pub fn branches(states: &[KnownState]) -> Vec<usize> {
    let is_continued =
        |at: &StatePosition| states.iter().any(|tip| tip.at != *at && includes(states, &tip.at, at));
    (0..states.len()).filter(|&number| !is_continued(&states[number].at)).collect()
}

/// Picks, among the `states` that have no descendants, the one that continues the log position `own`: the one
/// in the same cluster, or else the only one that descends from `own`. Returns its index.
pub fn own_branch(states: &[KnownState], own: &StatePosition) -> Option<usize> {
    let mut found = branches(states);
    if let Some(&same) = found.iter().find(|&&number| states[number].at.cluster_id == own.cluster_id) {
        return Some(same);
    }
    found.retain(|&number| includes(states, &states[number].at, own));
    if found.len() == 1 { found.pop() } else { None }
}

/// An owner of a file store: a cluster's id, and the epoch in which it claimed the store. Stores and backups
/// list their owners oldest first.
pub type StoreClaim = (String, u64);

/// Returns `states`, with each state whose parent cluster is missing linked to its nearest known ancestor in
/// `claims`, the clusters that have owned the file store.
///
/// An ancestor's state is not linked if its wall-clock time (`as_of_ms`) is after the restore: it has
/// diverged. The restore's time comes from the log index, which a restore sets to the wall clock in µs.
pub fn link_by_claims(states: &[KnownState], as_of_ms: &[u64], claims: &[StoreClaim]) -> Vec<KnownState> {
    let state_of = |id: &str| states.iter().zip(as_of_ms).find(|(state, _)| state.at.cluster_id == id);
    let ancestor = |state: &KnownState| {
        let parent = state.restored_from.as_ref().filter(|it| state_of(&it.cluster_id).is_none())?;
        let earlier = &claims[..claims.iter().position(|(id, _)| *id == parent.cluster_id)?];
        let (found, at_ms) = earlier.iter().rev().find_map(|(id, _)| state_of(id))?;
        (*at_ms <= parent.index / 1000).then(|| found.at.clone())
    };
    let link = |state: &KnownState| KnownState {
        at: state.at.clone(),
        restored_from: ancestor(state).or_else(|| state.restored_from.clone()),
    };
    states.iter().map(link).collect()
}

fn has_claim(claims: &[StoreClaim], cluster_id: &str) -> bool {
    claims.iter().any(|(id, _)| id == cluster_id)
}

/// The inputs for deciding which of a backup's file saves may be copied into a restored cluster's store.
#[derive(Debug, Clone, Copy)]
pub struct FilesSources<'a> {
    /// The clusters that have owned the store, as its surviving replicas list them. Empty if none survives.
    pub copies: &'a [StoreClaim],
    pub backup: &'a [StoreClaim],
    pub restored_from: Option<&'a StatePosition>,
    /// The controller snapshots in the backup, which show how its clusters descend from each other. Used only
    /// if no replica of the built-in store survives.
    pub states: &'a [KnownState],
}

impl<'a> FilesSources<'a> {
    /// Returns the backup's list of the store's owner clusters, cut off after the last ancestor of the
    /// surviving replicas or the restored state. The rest diverged, but wrote to the same backup.
    pub fn shared_claims(&self) -> &'a [StoreClaim] {
        let backup = self.backup;
        let last = backup.iter().rposition(|(id, _)| self.belongs(id));
        last.map_or(&[][..], |last| &backup[..=last])
    }

    fn belongs(&self, cluster_id: &str) -> bool {
        let is_restored = self.restored_from.is_some_and(|from| from.cluster_id == cluster_id);
        if is_restored || !self.copies.is_empty() {
            // Accept the restored cluster's parent, and any owner that the surviving replicas list. Their
            // list of the store's owners may be newer than the backup's.
            return is_restored || has_claim(self.copies, cluster_id);
        }
        let Some(from) = self.restored_from else { return true };
        let is_root = self.backup.first().is_some_and(|(id, _)| id == cluster_id);
        let state = self.states.iter().find(|state| state.at.cluster_id == cluster_id);
        is_root || state.is_some_and(|state| includes(self.states, &state.at, from))
    }

    /// Returns true if the backup's `save` is in the history of `taken`, the clusters whose saves are copied
    /// ([`Self::shared_claims`]). `head` is the key's latest save according to the last backup run.
    pub fn admits(&self, taken: &[StoreClaim], save: SaveId, head: Option<SaveId>) -> bool {
        let is_claimed = |id: SaveId| taken.last().is_some_and(|(_, epoch)| id.generation.epoch <= *epoch);
        // If `taken` includes every owner that the backup lists, `head` is the newest save of their history.
        // Reject a newer save, since a different restored cluster must have left it in the backup.
        let is_owners = taken.len() == self.backup.len();
        is_claimed(save) && !head.is_some_and(|head| is_owners && is_claimed(head) && save > head)
    }

    /// Returns true if the store's surviving replicas may hold file saves from outside the history of the
    /// clusters in `taken`. The operator must see such saves, since the restored cluster picks by id alone.
    pub fn may_mix(&self, taken: &[StoreClaim]) -> bool {
        let (Some((owner, _)), Some((source, _))) = (self.copies.last(), taken.last()) else { return false };
        let has_other_state = self.restored_from.is_some_and(|from| from.cluster_id != *owner);
        source != owner && (has_other_state || !has_claim(self.copies, source))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(cluster_id: &str, index: u64) -> StatePosition {
        StatePosition { cluster_id: cluster_id.to_owned(), index }
    }

    fn state(at: StatePosition, restored_from: Option<StatePosition>) -> KnownState {
        KnownState { at, restored_from }
    }

    #[test]
    fn an_ancestor_belongs_to_a_history_up_to_its_fork_and_only_through_known_parents() {
        let child = state(at("b", 1_000), Some(at("a", 5)));
        let grandchild = state(at("c", 2_000), Some(at("b", 1_000)));
        let root = |index| state(at("a", index), None);
        assert_eq!(branches(&[root(5), child.clone(), grandchild.clone()]), [2]);
        assert_eq!(branches(&[root(6), child, grandchild.clone()]), [0, 2]);
        assert_eq!(branches(&[root(5), grandchild]), [0, 1]);
    }

    #[test]
    fn claims_link_a_state_to_its_grandparent_unless_that_went_on_after_the_fork() {
        let states = [state(at("a", 5), None), state(at("c", 30_000), Some(at("b", 20_007)))];
        let tips = |root_ms: u64, ids: &[&str]| {
            let claims: Vec<StoreClaim> = ids.iter().map(|id| id.to_string()).zip(1..).collect();
            branches(&link_by_claims(&states, &[root_ms, 31], &claims))
        };
        assert_eq!(tips(10, &["a", "b", "c"]), [1]);
        assert_eq!(tips(21, &["a", "b", "c"]), [0, 1]);
        assert_eq!(tips(10, &["a", "x"]), [0, 1]);
        assert_eq!(tips(10, &["b", "c"]), [0, 1]);
    }

    #[test]
    fn a_machine_from_before_two_forks_has_no_branch_of_its_own() {
        let states = [state(at("b", 1_000), Some(at("a", 5))), state(at("c", 2_000), Some(at("a", 7)))];
        let found = [at("a", 5), at("a", 6), at("b", 900), at("a", 8)].map(|own| own_branch(&states, &own));
        assert_eq!(found, [None, Some(1), Some(0), None]);
    }

    #[test]
    fn parents_in_a_circle_end_the_search() {
        let states = [state(at("a", 2), Some(at("b", 1))), state(at("b", 2), Some(at("a", 1)))];
        assert_eq!(branches(&states), [0, 1]);
    }
}
