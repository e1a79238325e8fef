//! Finds a key's saves in the store.
//!
//! Each manifest lists the earlier saves that it retains. If a manifest is damaged or missing, the newest
//! readable older manifest supplies the list. This fallback must not revive deleted files, so a deletion also
//! writes a *marker* object. A key is restored to a save found by the fallback only if an operator names it.

use crate::format::retention;
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result, unless_damaged};
use crate::store::objects::ObjectName;
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::collections::BTreeSet;

pub(crate) const DELETION_TEXT: &str = "The files of this key were deleted.\n";

/// Returns the name of the object that records a deletion even if its manifest is lost.
pub(crate) fn deletion_marker(save: SaveId) -> ObjectName {
    ObjectName { save, part: u32::MAX }
}

/// Returns the saves with a manifest or deletion marker in `listing`. Some may be incomplete: a manifest can
/// be kept only because a later save uses the blocks in it.
pub(crate) fn saves_in(listing: &[(ObjectName, u64)]) -> BTreeSet<SaveId> {
    let objects = listing.iter().map(|(object, _)| *object);
    objects.filter(|it| it.part == 0 || *it == deletion_marker(it.save)).map(|it| it.save).collect()
}

/// Returns the deletion `id` if the sorted `listing` contains its marker.
pub(crate) fn marked_deletion(listing: &[(ObjectName, u64)], id: SaveId) -> Option<Save> {
    listing.binary_search_by_key(&deletion_marker(id), |(object, _)| *object).ok()?;
    Some(Save { id, kind: SaveKind::Delete, as_of_ms: id.sequence, bytes: 0, files: 0 })
}

/// Returns true if a lost drone uploaded `older` too late, so that the cluster fell back to an earlier save.
/// `next` records that fallback and has the earlier save's capture time, which is before `older`'s.
fn is_abandoned_upload(older: &Save, next: &Save) -> bool {
    next.kind == SaveKind::Resume && older.as_of_ms > next.as_of_ms
}

impl KeyStore {
    /// Returns the newest save in the store. Fails if it is damaged, rather than roll the files back.
    pub async fn largest(&self) -> Result<Option<Save>> {
        let listing = self.list().await?;
        let Some(id) = saves_in(&listing).pop_last() else { return Ok(None) };
        match self.read_save(id).await {
            Err(damage @ FilesError::Damaged(_)) => marked_deletion(&listing, id).ok_or(damage).map(Some),
            read => read.map(Some),
        }
    }

    /// Returns the newest save's id even if it is damaged, for use as the parent of its replacement.
    pub async fn largest_id(&self) -> Result<Option<SaveId>> {
        Ok(saves_in(&self.list().await?).pop_last())
    }

    /// Returns the ids of all saves in the store, newest first.
    pub async fn save_ids(&self) -> Result<Vec<SaveId>> {
        Ok(saves_in(&self.list().await?).into_iter().rev().collect())
    }

    pub async fn read_save(&self, id: SaveId) -> Result<Save> {
        Ok(self.manifest(id).await?.save)
    }

    /// Returns the key's latest save, `head`, and the saves that it retains at `now_ms`, newest first. If its
    /// manifest is damaged, `head` is left out unless it is `logged_head`, the last committed save.
    pub async fn history(
        &self,
        head: SaveId,
        logged_head: Option<Save>,
        now_ms: u64,
        keep_ms: u64,
    ) -> Result<Vec<Save>> {
        let lineage = self.lineage(head, logged_head).await?;
        let Some((first, earlier)) = lineage.split_first() else { return Ok(Vec::new()) };
        let present = saves_in(&self.list().await?);
        let kept = retention::kept(first, earlier, now_ms, keep_ms).into_iter().map(|(save, _)| save);
        Ok(std::iter::once(*first).chain(kept.filter(|save| present.contains(&save.id))).collect())
    }

    /// Returns the `saves` that lack no object. A manifest does not prove that its save is complete: a backup
    /// may keep one only because later saves use the chunks in it.
    pub async fn without_incomplete(&self, saves: &[Save]) -> Result<Vec<Save>> {
        let present: BTreeSet<_> = self.list().await?.into_iter().map(|(object, _)| object).collect();
        let mut complete = Vec::new();
        for save in saves {
            let manifest = unless_damaged(self.manifest(save.id).await)?;
            if manifest.is_none_or(|manifest| manifest.objects().all(|object| present.contains(&object))) {
                complete.push(*save);
            }
        }
        Ok(complete)
    }

    /// Returns the save `head` and the earlier ones that it lists, newest first. Tolerates damaged manifests.
    pub(crate) async fn lineage(&self, head: SaveId, logged_head: Option<Save>) -> Result<Vec<Save>> {
        if let Some(manifest) = unless_damaged(self.manifest(head).await)? {
            return Ok([vec![manifest.save], manifest.earlier].concat());
        }
        let listing = self.list().await?;
        let mut ids = saves_in(&listing);
        ids.extend(logged_head.map(|save| save.id));
        let mut lineage: Vec<Save> = Vec::new();
        for &id in ids.range(..=head).rev() {
            match unless_damaged(self.manifest(id).await)? {
                Some(manifest)
                    if lineage.last().is_some_and(|next| is_abandoned_upload(&manifest.save, next)) => {}
                Some(manifest) => return Ok([lineage, vec![manifest.save], manifest.earlier].concat()),
                None => {
                    let known = logged_head.filter(|save| save.id == id).or(marked_deletion(&listing, id));
                    lineage.extend(known);
                    if known.is_some_and(|save| save.kind == SaveKind::Delete) {
                        break;
                    }
                }
            }
        }
        Ok(lineage)
    }
}
