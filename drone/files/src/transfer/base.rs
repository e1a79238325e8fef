//! Loads and checks the earlier save whose chunks a new save reuses.

use crate::budget::Transfer;
use crate::format::catalog::Catalog;
use crate::format::chunk::Object;
use crate::format::manifest::{Manifest, NewSave};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::store::objects::ObjectName;
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::collections::HashMap;

/// The earlier save whose chunks a new save reuses: its parent, or else [`NewSave::donor`].
#[derive(Default)]
pub(crate) struct Base {
    /// `None` if no earlier save is reused.
    manifest: Option<Manifest>,
    pub catalog: Catalog,
    /// When the base's objects were last checked in the store, in milliseconds since 1970.
    pub checked_ms: u64,
    /// The position in the base's objects at which the next check resumes.
    checked_objects: usize,
    /// True if the store has lost an object of the base.
    pub is_incomplete: bool,
}

impl Base {
    pub fn id(&self) -> Option<SaveId> {
        self.manifest.as_ref().map(|manifest| manifest.save.id)
    }

    pub fn parent(&self, new: &NewSave) -> Option<&Manifest> {
        self.manifest.as_ref().filter(|manifest| Some(manifest.save.id) == new.parent)
    }

    /// Makes the save that was just written from `self.catalog` the base of the next save.
    pub fn advance(&mut self, manifest: Manifest, tail_slot: Option<u32>) {
        tail_slot.inspect(|&slot| self.catalog.inventory.set_object(slot, manifest.own));
        self.manifest = Some(manifest);
        self.is_incomplete = false;
    }
}

impl KeyStore {
    /// Loads the base for `new`. A damaged parent is ignored, so that it cannot block its own replacement.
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
        // Check the store for every reused object now, while the local files can still replace lost ones.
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

    /// Returns the names of the `objects` that are missing from the store or have the wrong size.
    pub(crate) async fn lost_objects(
        &self,
        source: &Save,
        objects: &[Object],
        new: &NewSave,
    ) -> Result<Vec<ObjectName>> {
        // A running backend saves so often that listing the key's objects takes minutes. Query each one.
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
