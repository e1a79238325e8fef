//! Forks a save to another key of the same store.
//!
//! Each object of the source save becomes a pack of the new save, with the same bytes and index, so the
//! listing stays valid. The keys share no object name afterwards, so each is garbage-collected on its own.

use crate::format::chunk::{Object, free_slot};
use crate::format::manifest::{Listing, NewListing, NewSave};
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::store::objects::ObjectName;
use crate::transfer::complete::Chunks;
use bytes::Bytes;
use holdfast_types::files::{Save, SaveId, SaveKind};

/// The limit on concurrent copies, in a store that cannot link objects.
const OBJECTS_AT_ONCE: usize = 4;

impl KeyStore {
    /// Writes a save that has the content and the time of the save `from` of `source`.
    ///
    /// Set `is_checked` if `new.parent` is known to be this key's last save. Otherwise this looks in the
    /// store first, and returns `None` without writing if the key has files there unknown to the cluster.
    pub async fn fork(
        &self,
        source: &Self,
        from: SaveId,
        mut new: NewSave,
        is_checked: bool,
    ) -> Result<Option<Save>> {
        if !is_checked && let Some(largest) = self.largest().await? {
            if largest.kind != SaveKind::Delete {
                // The key has files. Succeed only if they were saved under this fencing token, as on a retry.
                return Ok((largest.id.generation == new.id.generation).then_some(largest));
            }
            new.parent = new.parent.max(Some(largest.id));
        }
        let manifest = source.manifest(from).await?;
        let mut slots: Vec<Option<Object>> = Vec::new();
        let mut copies: Vec<(Object, ObjectName)> = Vec::new();
        for (part, slot) in (1u32..).zip(manifest.slots.iter().copied()) {
            // Don't copy the source's manifest if it holds no chunks. All other objects always hold some.
            let object = slot.filter(|object| object.len > 0 || object.name() != manifest.name());
            slots.push(object.map(|object| Object { save: new.id, part, ..object }));
            copies.extend(object.map(|object| (object, ObjectName { save: new.id, part })));
        }
        let name = manifest.name();
        let listing = match manifest.listing {
            Listing::Paged(index) => {
                let tail_slot = free_slot(&mut slots);
                NewListing::Paged { slots, tail_slot, index }
            }
            Listing::Whole { range, hash } => {
                let tree = source.read_tree(name, &Bytes::new(), range, hash).await?;
                NewListing::Whole { objects: slots.into_iter().flatten().collect(), tree }
            }
        };
        let names: Vec<(String, String)> =
            copies.iter().map(|(object, to)| (object.name().to_string(), to.to_string())).collect();
        if !self.link(source, names).await? {
            self.copy_objects(source, copies, &Chunks::new(), OBJECTS_AT_ONCE).await?;
        }
        let earlier = self.earlier(None, &new).await?;
        // A save imported from an archive is recognised by `as_of_ms == id.sequence`, so keep the two equal.
        let as_of_ms = if manifest.save.is_from_archive() { new.id.sequence } else { manifest.save.as_of_ms };
        let save = Save { id: new.id, kind: new.kind, as_of_ms, ..manifest.save };
        Ok(Some(self.put_manifest(save, earlier, listing, Bytes::new()).await?.save))
    }
}
