//! Deletes the objects of a key that none of its kept saves needs.

use crate::error::{FilesError, Result};
use crate::history::{marked_deletion, saves_in};
use crate::objects::ObjectName;
use crate::retention;
use crate::store::KeyStore;
use futures::{StreamExt, TryStreamExt};
use holdfast_types::files::{SaveId, SaveKind};
use std::collections::BTreeSet;

/// How long the objects of an expired save stay, so that a download, export or restore that has begun can finish.
const GRACE_MS: u64 = 60 * 60 * 1000;
const DELETIONS_PER_OWNER_CHECK: usize = 100;
/// Deletions in flight. They must keep up with a backend that is saved for every write.
const DELETIONS_MAX: usize = 16;

impl KeyStore {
    /// Deletes the objects older than `anchor` that neither it, nor a save that it keeps, nor a `named` or later save needs. The
    /// anchor must have been the head at least an hour ago, and `named` must be as of then or later. Returns the milliseconds
    /// until more can be deleted, or `None` if the anchor keeps no other save.
    pub async fn collect(
        &self,
        anchor: SaveId,
        named: &[SaveId],
        cluster_id: &str,
        epoch: u64,
        now_ms: u64,
        keep_ms: u64,
    ) -> Result<Option<u64>> {
        self.collect_as(Some((cluster_id, epoch)), anchor, named, now_ms.saturating_sub(GRACE_MS), keep_ms)
            .await
    }

    /// The same in a store that only the caller deletes from. It keeps the saves that had not expired at `as_of_ms`.
    pub async fn collect_own(
        &self,
        anchor: SaveId,
        named: &[SaveId],
        as_of_ms: u64,
        keep_ms: u64,
    ) -> Result<Option<u64>> {
        self.collect_as(None, anchor, named, as_of_ms, keep_ms).await
    }

    async fn collect_as(
        &self,
        owner: Option<(&str, u64)>,
        anchor: SaveId,
        named: &[SaveId],
        as_of_ms: u64,
        keep_ms: u64,
    ) -> Result<Option<u64>> {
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
            match self.spare(save.id, &mut garbage).await {
                Err(FilesError::Damaged(_)) if save.kind == SaveKind::Delete => {}
                // It may be put back before it expires, and can need any object up to its own.
                Err(FilesError::Damaged(_)) => garbage.retain(|object| object.save > save.id),
                result => result?,
            }
        }
        for &id in named {
            match self.spare(id, &mut garbage).await {
                Err(FilesError::Damaged(_)) if present.contains(&id) => {
                    garbage.retain(|object| object.save > id)
                }
                // A record from a backup can have a name that was forgotten since.
                Err(FilesError::Damaged(_)) => {}
                result => result?,
            }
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
            if let Some((cluster_id, epoch)) = owner {
                self.store.check_owner(cluster_id, epoch).await?;
            }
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
