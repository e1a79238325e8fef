//! Which saves of one key a backup keeps, and why. No IO.

use holdfast_types::files::{Save, SaveId, SaveKind};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The number of the backup generation being made, and the time by the backup's own clock.
#[derive(Debug, Clone, Copy)]
pub(super) struct RunStamp {
    pub generation: u64,
    pub clock_ms: u64,
}

/// Why a save stays in the backup even if no retained backup run (generation) includes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum SaveHold {
    /// Keep the save for one retention period from this time, which is on the backup's own clock.
    Since(u64),
    /// Kept until the key is deleted, because the cluster was restored to a state without this save.
    SetAside,
}

/// A key's latest save or one of its checkpoints, with the range of backup generations that include it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptSave {
    pub save: Save,
    /// The checkpoint's name, or `None` if this save is kept for having been the key's latest.
    pub name: Option<String>,
    /// The damage that a backup run found in this save and could not repair.
    pub damage: Option<String>,
    since: u64,
    /// The first generation that does not include this save.
    until: Option<u64>,
    hold: Option<SaveHold>,
}

impl KeptSave {
    fn new(save: Save, name: Option<String>, hold: Option<SaveHold>, now: RunStamp) -> Self {
        Self { save, name, damage: None, since: now.generation, until: None, hold }
    }

    /// Returns true if the cluster was restored to a state without this save, and went on from there.
    pub fn is_set_aside(&self) -> bool {
        self.hold == Some(SaveHold::SetAside)
    }

    fn is_head(&self) -> bool {
        self.name.is_none() && self.until.is_none()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptSaves {
    /// The saves, in the order in which they were added.
    pub saves: Vec<KeptSave>,
    /// The id of the key's newest save and why it is unusable. Set only if the backup's index lacks the key.
    #[serde(skip)]
    pub unreadable: Option<(SaveId, String)>,
    /// The cluster's epoch when the checkpoints were recorded. A restore of the cluster raises it.
    epoch: u64,
    /// When the key's saves were last read in full, by `GenerationIndex::clock_ms`.
    pub(super) read_ms: u64,
}

impl KeptSaves {
    pub(super) fn new(now: RunStamp) -> Self {
        Self { read_ms: now.clock_ms, ..Self::default() }
    }

    /// Returns the distinct saves, including deletions, in descending order of id.
    pub fn newest_first(&self) -> Vec<Save> {
        let mut saves: Vec<Save> = self.saves.iter().map(|kept| kept.save).collect();
        saves.sort_unstable_by_key(|save| Reverse(save.id));
        saves.dedup_by_key(|save| save.id);
        saves
    }

    pub fn checkpoints(&self) -> BTreeMap<String, Save> {
        let current = self.saves.iter().filter(|kept| kept.until.is_none());
        current.filter_map(|kept| Some((kept.name.clone()?, kept.save))).collect()
    }

    /// Returns the key's latest save as of the last backup run that copied it.
    pub fn head_id(&self) -> Option<SaveId> {
        self.head().map(|head| head.save.id)
    }

    pub(super) fn head(&self) -> Option<&KeptSave> {
        self.saves.iter().find(|kept| kept.is_head())
    }

    pub(super) fn largest_id(&self) -> Option<SaveId> {
        self.saves.iter().map(|kept| kept.save.id).max()
    }

    /// Records `save` as the key's latest. `earlier` is the earlier saves that its manifest lists.
    pub(super) fn advance(&mut self, save: Save, earlier: &[Save], hold: Option<SaveHold>, now: RunStamp) {
        if self.head().is_some_and(|head| head.save.id == save.id) {
            return;
        }
        let deletion = std::iter::once(&save).chain(earlier).find(|it| it.kind == SaveKind::Delete);
        for kept in &mut self.saves {
            let is_deleted = deletion.is_some_and(|deletion| kept.save.id < deletion.id);
            if is_deleted && (kept.until.is_none() || kept.is_set_aside()) {
                // Keep the save even after its generations expire, so that the key's deletion can be undone.
                kept.hold = Some(SaveHold::Since(now.clock_ms));
                kept.until.get_or_insert(now.generation);
            } else if kept.is_head() {
                kept.until = Some(now.generation);
                if !supersedes(&save, earlier, &kept.save) {
                    kept.hold = Some(SaveHold::SetAside);
                }
            }
        }
        self.saves.push(KeptSave::new(save, None, hold, now));
    }

    /// Records the key's checkpoints (its named saves). If one is gone and the cluster was restored since the
    /// last run, its save is kept until the key is deleted, since the restore may have lost it by accident.
    pub(super) fn set_checkpoints(&mut self, mut named: BTreeMap<String, Save>, epoch: u64, now: RunStamp) {
        for kept in self.saves.iter_mut().filter(|kept| kept.until.is_none()) {
            let Some(name) = &kept.name else { continue };
            if named.get(name) == Some(&kept.save) {
                named.remove(name);
            } else {
                kept.until = Some(now.generation);
                kept.hold = (self.epoch != epoch).then_some(SaveHold::SetAside);
            }
        }
        self.epoch = epoch;
        for (name, save) in named {
            self.saves.push(KeptSave::new(save, Some(name), None, now));
        }
    }

    /// Drops saves outside `generations`, unless the latest save is damaged. Returns true if it drops any.
    pub(super) fn expire(&mut self, generations: &[u64], clock_ms: u64, keep_ms: u64) -> bool {
        if self.head().is_some_and(|head| head.damage.is_some()) {
            return false;
        }
        let before = self.saves.len();
        self.saves.retain(|kept| match (kept.until, kept.hold) {
            (None, _) | (_, Some(SaveHold::SetAside)) => true,
            (_, Some(SaveHold::Since(since_ms))) if clock_ms.saturating_sub(since_ms) < keep_ms => true,
            (Some(until), _) => generations.iter().any(|number| (kept.since..until).contains(number)),
        });
        self.saves.len() < before
    }
}

/// Returns true if `new` descends from `old` or from a later save. Comparing ids is not enough, because every
/// save after a restore of the cluster has a higher id.
fn supersedes(new: &Save, earlier: &[Save], old: &Save) -> bool {
    let continues = |it: &Save| it.id.generation.epoch == old.id.generation.epoch && it.id >= old.id;
    new.id > old.id && (old.kind == SaveKind::Delete || continues(new) || earlier.iter().any(continues))
}
