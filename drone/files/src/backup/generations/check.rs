//! Checks that a key's saves can be restored, and repairs their objects from another store.

use crate::format::chunk::Object;
use crate::format::manifest::{DAMAGE_ADVICE, Listing, Manifest};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::store::objects::ObjectName;
use crate::transfer::complete::{Chunks, other_objects};
use bytes::Bytes;
use holdfast_types::files::SaveId;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// Moves a `Damaged` error into the inner result. Other errors stay in the outer result.
pub(super) fn finding<T>(result: Result<T>) -> Result<Result<T, String>> {
    match result {
        // Strip the repair advice from the message, since it applies only to the cluster's own store.
        Err(FilesError::Damaged(why)) => Ok(Err(why.trim_end_matches(DAMAGE_ADVICE).to_owned())),
        other => other.map(Ok),
    }
}

#[derive(Default)]
pub(super) struct SavesRead {
    pub damage: BTreeMap<SaveId, String>,
    pub repaired_objects: u64,
    /// The offsets of the verified chunks in each object, so that a shared object is read only once.
    verified: HashMap<ObjectName, HashSet<u32>>,
}

impl KeyStore {
    /// Fails unless the key's sorted listing has every object of the save, with the right size.
    pub(super) fn check_listed(&self, manifest: &Manifest, listing: &[(ObjectName, u64)]) -> Result<()> {
        let mut objects = manifest.slots.iter().flatten();
        match objects.find(|object| listing.binary_search(&(object.name(), object.size())).is_err()) {
            Some(object) => Err(FilesError::Damaged(format!(
                "the object {}/{} is missing or has the wrong size",
                self.folder.path(),
                object.name()
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn listed_save(&self, id: SaveId, listing: &[(ObjectName, u64)]) -> Result<Manifest> {
        let manifest = self.manifest(id).await?;
        self.check_listed(&manifest, listing).map(|()| manifest)
    }

    /// Reads the saves `ids` in full, and returns the cause for each unrestorable one. Writes nothing.
    pub async fn damage_in(&self, ids: BTreeSet<SaveId>) -> Result<BTreeMap<SaveId, String>> {
        Ok(self.read_saves(ids, None).await?.damage)
    }

    /// Verifies every byte that these saves need, and repairs bad objects from `source` where it can.
    pub(super) async fn read_saves(&self, ids: BTreeSet<SaveId>, source: Option<&Self>) -> Result<SavesRead> {
        let mut read = SavesRead::default();
        // Go oldest first: the oldest save uses most of a shared object, so later saves need not reread it.
        for id in ids {
            if let Err(why) = finding(self.read_in_full(id, source, &mut read).await)? {
                read.damage.insert(id, why);
            }
        }
        if read.repaired_objects > 0 {
            // Recheck the damaged saves: a repaired object may hold the file listing of an earlier save.
            for id in Vec::from_iter(read.damage.keys().copied()) {
                if finding(self.read_in_full(id, source, &mut read).await)?.is_ok() {
                    read.damage.remove(&id);
                }
            }
        }
        Ok(read)
    }

    async fn read_in_full(&self, id: SaveId, source: Option<&Self>, read: &mut SavesRead) -> Result<()> {
        let (manifest, chunks) = match (self.chunks(id).await, source) {
            (Err(damage @ FilesError::Damaged(_)), Some(source)) => {
                source.chunks(id).await.map_err(|_| damage)?
            }
            (listed, _) => listed?,
        };
        let mut result = Ok(());
        // Repair the manifest last, after the objects that it needs.
        for object in other_objects(&manifest).into_iter().chain([manifest.own]) {
            let name = object.name();
            let offsets = || chunks.get(&name).into_iter().flatten().map(|chunk| chunk.offset);
            if name.save != id
                && read.verified.get(&name).is_some_and(|good| offsets().all(|it| good.contains(&it)))
            {
                continue;
            }
            if let Err(why) = finding(self.good_object(id, &object, &chunks).await)? {
                let replacement = match source {
                    Some(source) => source.good_object(id, &object, &chunks).await.ok(),
                    None => None,
                };
                let Some(bytes) = replacement else {
                    result = Err(FilesError::Damaged(why));
                    continue;
                };
                self.put(name, vec![bytes]).await?;
                read.repaired_objects += 1;
            }
            read.verified.entry(name).or_default().extend(offsets());
        }
        result
    }

    /// Reads an object, and verifies the parts that the save `id` uses.
    async fn good_object(&self, id: SaveId, object: &Object, chunks: &Chunks) -> Result<Bytes> {
        let bytes = self.get(object.name(), None).await?;
        self.check_object(object, &bytes, chunks)?;
        if object.name() == (ObjectName { save: id, part: 0 })
            && let Listing::Whole { range, hash } = self.manifest_of(id, &bytes).await?.listing
        {
            self.read_tree(object.name(), &bytes, range, hash).await?;
        }
        Ok(bytes)
    }
}
