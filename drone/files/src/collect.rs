//! Which saves of a key the store has, and the deletion of objects that none of the kept ones needs.

use crate::error::{FilesError, Result};
use crate::retention;
use crate::store::{KeyStore, ObjectName};
use futures::{StreamExt, TryStreamExt};
use holdfast_types::files::{Save, SaveId};
use std::collections::BTreeSet;

/// How long the objects of an expired save stay, so that a download, export or restore that has begun can finish.
const GRACE_MS: u64 = 60 * 60 * 1000;
const DELETIONS_PER_OWNER_CHECK: usize = 100;
/// Deletions in flight. They must keep up with a backend that is saved for every write.
const DELETIONS_MAX: usize = 16;

/// The saves whose manifest object is in a listing. It may be there only for its blocks.
fn manifests(listing: &[(ObjectName, u64)]) -> BTreeSet<SaveId> {
    listing.iter().filter(|(object, _)| object.part == 0).map(|(object, _)| object.save).collect()
}

impl KeyStore {
    /// The newest save by the store's own listing. If it is damaged, that is the error: an older one would turn the files back.
    pub async fn largest(&self) -> Result<Option<Save>> {
        let Some(id) = manifests(&self.list().await?).pop_last() else { return Ok(None) };
        Ok(Some(self.manifest(id).await?.save))
    }

    /// The head and the saves that it keeps at `now_ms`, newest first.
    pub async fn history(&self, head: SaveId, now_ms: u64, keep_ms: u64) -> Result<Vec<Save>> {
        let head = self.manifest(head).await?;
        let present = manifests(&self.list().await?);
        let kept =
            retention::kept(&head.save, &head.earlier, now_ms, keep_ms).into_iter().map(|(save, _)| save);
        Ok(std::iter::once(head.save).chain(kept.filter(|save| present.contains(&save.id))).collect())
    }

    /// Deletes the objects older than `anchor` that neither it, nor a save that it keeps, nor a later save needs. The anchor must
    /// have been the head at least an hour ago. Returns the milliseconds until more can be deleted, or `None` if the anchor keeps
    /// no other save.
    pub async fn collect(
        &self,
        anchor: SaveId,
        cluster_id: &str,
        epoch: u64,
        now_ms: u64,
        keep_ms: u64,
    ) -> Result<Option<u64>> {
        let listing = self.list().await?;
        let present = manifests(&listing);
        let mut garbage: BTreeSet<_> = listing.iter().map(|it| it.0).filter(|it| it.save < anchor).collect();
        let as_of_ms = now_ms.saturating_sub(GRACE_MS);
        let mut kept = {
            let manifest = self.manifest(anchor).await?;
            garbage = &garbage - &manifest.objects().collect();
            retention::kept(&manifest.save, &manifest.earlier, as_of_ms, keep_ms)
        };
        kept.retain(|(save, _)| present.contains(&save.id));
        for (save, _) in &kept {
            self.spare(save.id, &mut garbage).await?;
        }
        // A later restore may refer to a save that has expired since, if this collection is overdue. A damaged manifest cannot be
        // restored, and if it was abandoned it would otherwise stop this collection permanently.
        // Of a running backend's many saves, all but the first and the last refer only to objects that their parents do.
        let later: Vec<SaveId> = present.iter().copied().filter(|id| *id > anchor).collect();
        let ends =
            later.chunk_by(|a, b| a.generation == b.generation).flat_map(|all| [all[0], all[all.len() - 1]]);
        let ends: BTreeSet<SaveId> = ends.collect();
        for later in ends {
            match self.spare(later, &mut garbage).await {
                Err(FilesError::Damaged(_)) => {}
                result => result?,
            }
        }

        // Manifests go first, so that an interrupted collection leaves no save that looks whole and is not.
        let mut garbage = Vec::from_iter(garbage);
        garbage.sort_by_key(|object| object.part != 0);
        for batch in garbage.chunks(DELETIONS_PER_OWNER_CHECK) {
            self.store.check_owner(cluster_id, epoch).await?;
            for alike in batch.chunk_by(|a, b| (a.part == 0) == (b.part == 0)) {
                let deletions: Vec<_> = alike.iter().map(|object| self.delete(*object)).collect();
                futures::stream::iter(deletions).buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;
            }
        }
        Ok(kept.iter().map(|(_, until_ms)| until_ms - as_of_ms).min())
    }

    /// Takes what a save needs out of `garbage`.
    async fn spare(&self, save: SaveId, garbage: &mut BTreeSet<ObjectName>) -> Result<()> {
        if !garbage.is_empty() {
            for object in self.manifest(save).await?.objects() {
                garbage.remove(&object);
            }
        }
        Ok(())
    }
}
