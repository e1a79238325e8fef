//! Garbage collection: deletes a key's objects that no retained save needs.

use crate::format::retention;
use crate::store::KeyStore;
use crate::store::error::{Result, unless_damaged};
use crate::store::objects::ObjectName;
use crate::transfer::history::{marked_deletion, saves_in};
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::files::{SaveId, SaveKind};
use std::collections::BTreeSet;

/// How long an expired save's objects stay, so that a running download, export or restore can finish.
const GRACE_MS: u64 = 60 * 60 * 1000;
const DELETIONS_PER_OWNER_CHECK: usize = 100;
/// The limit on concurrent deletions, which must keep up with a backend that is saved on every write.
const DELETIONS_MAX: usize = 16;

#[derive(Debug)]
pub struct Garbage {
    /// The objects to delete. Manifests come first, so that an interruption leaves none without its packs.
    pub objects: Vec<ObjectName>,
    /// The time until the next of the key's earlier saves expires, or `None` if none is retained.
    pub more_in_ms: Option<u64>,
}

impl KeyStore {
    /// Deletes the [garbage](Self::garbage) older than `anchor`, a save that was the key's latest at least an
    /// hour ago. Stops with an error once this cluster no longer owns the store. Returns how many
    /// milliseconds remain until `GRACE_MS` after the next retained save expires, if there is one.
    pub async fn collect(
        &self,
        anchor: SaveId,
        named: &[SaveId],
        cluster_id: &str,
        epoch: u64,
        now_ms: u64,
        keep_ms: u64,
    ) -> Result<Option<u64>> {
        let garbage = self.garbage(anchor, named, now_ms.saturating_sub(GRACE_MS), keep_ms).await?;
        for batch in garbage.objects.chunks(DELETIONS_PER_OWNER_CHECK) {
            self.store.check_owner(cluster_id, epoch).await?;
            self.delete_objects(batch.to_vec()).await?;
        }
        Ok(garbage.more_in_ms)
    }

    /// Deletes `objects`, manifests first, so that an interruption never leaves a manifest without packs.
    pub async fn delete_objects(&self, objects: Vec<ObjectName>) -> Result<()> {
        let (manifests, packs): (Vec<_>, Vec<_>) = objects.into_iter().partition(|object| object.part == 0);
        for alike in [manifests, packs] {
            let deletions: Vec<_> = alike.into_iter().map(|object| self.delete(object).boxed()).collect();
            futures::stream::iter(deletions).buffer_unordered(DELETIONS_MAX).try_collect::<()>().await?;
        }
        Ok(())
    }

    /// Finds deletable objects older than the save `anchor`. An object stays if it is needed by `anchor`, a
    /// later save, an earlier save that `anchor` still retains at `as_of_ms`, or a checkpoint in `named`. The
    /// caller must have read the key's checkpoints (`named`) after `anchor` was committed.
    pub async fn garbage(
        &self,
        anchor: SaveId,
        named: &[SaveId],
        as_of_ms: u64,
        keep_ms: u64,
    ) -> Result<Garbage> {
        let listing = self.list().await?;
        let present = saves_in(&listing);
        let mut garbage: BTreeSet<_> = listing.iter().map(|it| it.0).filter(|it| it.save < anchor).collect();
        let mut kept = if marked_deletion(&listing, anchor).is_some() {
            Vec::new()
        } else {
            let manifest = self.manifest(anchor).await?;
            garbage = &garbage - &manifest.objects().collect();
            retention::kept(&manifest.save, &manifest.earlier, as_of_ms, keep_ms)
        };
        kept.retain(|(save, _)| present.contains(&save.id));
        for (save, _) in &kept {
            // A damaged manifest may be repaired and may need any object up to its save, so keep all those.
            if !self.spare(save.id, &mut garbage).await? && save.kind != SaveKind::Delete {
                garbage.retain(|object| object.save > save.id);
            }
        }
        for &id in named {
            // If a checkpoint's manifest is damaged, keep all objects up to its save. Ignore a missing
            // manifest, since a cluster restored from a backup can still name a deleted checkpoint.
            if !self.spare(id, &mut garbage).await? && present.contains(&id) {
                garbage.retain(|object| object.save > id);
            }
        }
        // Keep the old objects that saves after `anchor` use: a restore reuses the objects of an old save,
        // which may have expired since. Read only the first and last save under each fencing token, as those
        // between use no other old objects. Skip damaged manifests, which would block collection forever.
        let later: Vec<SaveId> = present.iter().copied().filter(|id| *id > anchor).collect();
        let ends =
            later.chunk_by(|a, b| a.generation == b.generation).flat_map(|all| [all[0], all[all.len() - 1]]);
        let ends: BTreeSet<SaveId> = ends.collect();
        for later in ends {
            self.spare(later, &mut garbage).await?;
        }

        let mut objects = Vec::from_iter(garbage);
        objects.sort_by_key(|object| object.part != 0);
        Ok(Garbage { objects, more_in_ms: kept.iter().map(|(_, until_ms)| until_ms - as_of_ms).min() })
    }

    /// Removes the objects that `save` needs from `garbage`. Returns false if its manifest is unusable.
    async fn spare(&self, save: SaveId, garbage: &mut BTreeSet<ObjectName>) -> Result<bool> {
        if !garbage.is_empty() {
            let Some(manifest) = unless_damaged(self.manifest(save).await)? else { return Ok(false) };
            manifest.objects().for_each(|object| _ = garbage.remove(&object));
        }
        Ok(true)
    }
}
