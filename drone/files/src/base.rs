//! What a new save reuses of an earlier one.

use crate::budget::Transfer;
use crate::catalog::Catalog;
use crate::chunk::Object;
use crate::error::{FilesError, Result};
use crate::manifest::{Manifest, NewSave};
use crate::objects::ObjectName;
use crate::store::KeyStore;
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::collections::HashMap;

/// The save that a new one is made from: its parent or its donor.
#[derive(Default)]
pub(crate) struct Base {
    /// Absent if nothing is reused.
    manifest: Option<Manifest>,
    pub catalog: Catalog,
    /// When the store was last seen to have its objects, in milliseconds since 1970.
    pub checked_ms: u64,
    /// How many of them the checks so far have covered.
    checked_objects: usize,
    /// The store has lost one of them.
    pub is_incomplete: bool,
}

impl Base {
    pub fn id(&self) -> Option<SaveId> {
        self.manifest.as_ref().map(|manifest| manifest.save.id)
    }

    pub fn parent(&self, new: &NewSave) -> Option<&Manifest> {
        self.manifest.as_ref().filter(|manifest| Some(manifest.save.id) == new.parent)
    }

    /// Becomes the save that was written from its catalog.
    pub fn advance(&mut self, manifest: Manifest, tail_slot: Option<u32>) {
        tail_slot.inspect(|&slot| self.catalog.inventory.set_object(slot, manifest.own));
        self.manifest = Some(manifest);
        self.is_incomplete = false;
    }
}

impl KeyStore {
    /// Ignores a damaged parent, which must not prevent the save that replaces it. Other errors are returned.
    pub(crate) async fn base(&self, new: &NewSave, transfer: &Transfer) -> Result<Base> {
        let mut base = Base::default();
        if new.reuses
            && let Some(id) = new.donor.or(new.parent)
        {
            match self.catalog(id, transfer).await {
                Ok((manifest, catalog)) => base = Base { manifest: Some(manifest), catalog, ..base },
                Err(FilesError::Damaged(error)) => {
                    tracing::warn!(error, "saving without the previous save, which is damaged");
                }
                Err(error) => return Err(error),
            }
        }
        // The directory may be gone after this save: the last chance to replace lost objects.
        self.check(&mut base, new, usize::MAX).await.map(|()| base)
    }

    /// Checks the base's next `count` objects, so that the next save avoids any that the store has lost.
    pub(crate) async fn check(&self, base: &mut Base, new: &NewSave, count: usize) -> Result<()> {
        if let Some(manifest) = &base.manifest {
            let mut objects: Vec<Object> = manifest.slots.iter().flatten().copied().collect();
            let first = base.checked_objects.checked_rem(objects.len()).unwrap_or(0);
            objects.rotate_left(first);
            objects.truncate(count);
            let lost = self.lost_objects(&manifest.save, &objects, new).await?;
            base.checked_objects = first + objects.len();
            base.catalog.inventory.abandon(&lost);
            base.is_incomplete |= !lost.is_empty();
        }
        base.checked_ms = new.now_ms;
        Ok(())
    }

    /// Those among some of a save's objects that are missing or have the wrong size.
    pub(crate) async fn lost_objects(
        &self,
        source: &Save,
        objects: &[Object],
        new: &NewSave,
    ) -> Result<Vec<ObjectName>> {
        // A running backend can leave so many objects that a listing takes minutes.
        let sizes: Vec<Option<u64>> = if [source.kind, new.kind].contains(&SaveKind::Running) {
            self.sizes(objects.iter().map(Object::name)).await?
        } else {
            let listing: HashMap<_, _> = self.list().await?.into_iter().collect();
            objects.iter().map(|object| listing.get(&object.name()).copied()).collect()
        };
        let lost = objects.iter().zip(sizes).filter(|(object, size)| *size != Some(object.size()));
        Ok(lost.map(|(object, _)| object.name()).collect())
    }
}
