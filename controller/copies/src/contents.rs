//! Tracks each key's disk usage in this replica, and indexes objects by content for deduplication. No IO.
//!
//! Both are rebuilt from the disk whenever the directory is opened, concurrently with writes.

use holdfast_files::ObjectName;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Limits the content index to about 25 MB. It keeps the largest objects, up to 800 GB of packs.
const INDEXED_MAX: usize = 200_000;

/// An object's size and checksum. Objects with the same fingerprint are very likely equal.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Fingerprint {
    pub size: u64,
    /// 64 bits of the object's checksum, or 0 if it has none.
    pub checksum: u64,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FolderUsage {
    pub bytes: u64,
    /// The bytes added since the reclaimer last deleted the folder's superseded saves.
    pub new_bytes: u64,
    pub new_objects: u64,
    /// The number of manifests added since the collector last reset this count.
    pub new_saves: u64,
}

#[derive(Default)]
pub(crate) struct Contents {
    folders: BTreeMap<Arc<str>, FolderUsage>,
    index: BTreeMap<Fingerprint, (Arc<str>, ObjectName)>,
    /// The folders being measured, with the sizes of the objects that were added or removed meanwhile.
    measuring: BTreeMap<Arc<str>, BTreeMap<ObjectName, Option<u64>>>,
}

impl Contents {
    /// Returns the total size of all folders. An object that is shared by forked keys counts once for each.
    pub fn bytes(&self) -> u64 {
        self.folders.values().map(|usage| usage.bytes).sum()
    }

    pub fn folders(&self) -> impl Iterator<Item = (&Arc<str>, &FolderUsage)> {
        self.folders.iter()
    }

    pub fn usage_mut(&mut self, folder: &str) -> Option<&mut FolderUsage> {
        self.folders.get_mut(folder)
    }

    /// Returns the path of an object that had this fingerprint.
    pub fn find(&self, content: Fingerprint) -> Option<String> {
        self.index.get(&content).map(|(folder, object)| format!("{folder}/{object}"))
    }

    pub fn change(
        &mut self,
        folder: &str,
        object: ObjectName,
        before: Option<Fingerprint>,
        after: Option<Fingerprint>,
    ) {
        let usage = self.folders.entry(folder.into()).or_default();
        if let Some(before) = before {
            usage.bytes = usage.bytes.saturating_sub(before.size);
            usage.new_bytes = usage.new_bytes.min(usage.bytes);
            if self.index.get(&before).is_some_and(|it| *it.0 == *folder && it.1 == object) {
                self.index.remove(&before);
            }
        }
        if let Some(after) = after {
            usage.bytes += after.size;
            usage.new_bytes += after.size;
            usage.new_objects += 1;
            usage.new_saves += u64::from(object.part == 0);
            self.add_to_index(folder, object, after);
        }
        if let Some(changes) = self.measuring.get_mut(folder) {
            changes.insert(object, after.map(|it| it.size));
        }
    }

    /// Indexes an object for deduplication. An existing entry wins, since originals usually outlive copies.
    pub fn add_to_index(&mut self, folder: &str, object: ObjectName, content: Fingerprint) {
        if let Some((folder, _)) = self.folders.get_key_value(folder) {
            self.index.entry(content).or_insert_with(|| (folder.clone(), object));
        }
        if self.index.len() > INDEXED_MAX {
            self.index.pop_first();
        }
    }

    pub fn remove_from_index(&mut self, content: Fingerprint) {
        self.index.remove(&content);
    }

    /// Resets a folder's growth counters after a garbage collection. `seen` is its usage from before that.
    pub fn note_collected(&mut self, folder: &str, seen: FolderUsage) {
        if let Some(usage) = self.folders.get_mut(folder) {
            usage.new_bytes = usage.new_bytes.saturating_sub(seen.new_bytes);
            usage.new_objects = usage.new_objects.saturating_sub(seen.new_objects);
        }
    }

    pub fn begin_measuring(&mut self, folder: &str) {
        let folder: Arc<str> = folder.into();
        self.folders.entry(folder.clone()).or_default();
        self.measuring.insert(folder, BTreeMap::new());
    }

    /// Sets a folder's usage from `listing`, corrected for the changes since [`Self::begin_measuring`].
    pub fn end_measuring(&mut self, folder: &str, listing: &[(ObjectName, u64)]) {
        let Some((folder, changes)) = self.measuring.remove_entry(folder) else { return };
        let unchanged = listing.iter().filter(|(object, _)| !changes.contains_key(object));
        let sizes = unchanged.map(|(_, size)| size).chain(changes.values().flatten());
        let bytes = sizes.clone().sum();
        self.folders.insert(
            folder,
            FolderUsage { bytes, new_bytes: bytes, new_objects: sizes.count() as u64, new_saves: 0 },
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(part: u32) -> ObjectName {
        ObjectName { save: "1-1-1".parse().unwrap(), part }
    }

    fn content(size: u64) -> Fingerprint {
        Fingerprint { size, checksum: 7 }
    }

    #[test]
    fn what_changes_while_a_folder_is_measured_counts_once() {
        let mut contents = Contents::default();
        contents.change("a", object(1), None, Some(content(1)));
        contents.begin_measuring("a");
        contents.begin_measuring("b");
        contents.change("a", object(2), None, Some(content(20)));
        contents.change("a", object(3), None, Some(content(300)));
        contents.change("a", object(4), Some(content(9)), None);
        contents.change("b", object(1), None, Some(content(4_000)));
        contents.end_measuring("b", &[(object(2), 600_000)]);
        contents.end_measuring("a", &[(object(1), 1), (object(2), 20), (object(4), 9), (object(5), 50_000)]);
        assert_eq!(contents.bytes(), 654_321);
    }

    #[test]
    fn a_content_is_still_found_after_a_fork_is_deleted() {
        let mut contents = Contents::default();
        contents.change("base", object(1), None, Some(content(5)));
        contents.change("fork", object(1), None, Some(content(5)));
        contents.change("fork", object(1), Some(content(5)), None);
        assert_eq!(contents.find(content(5)), Some(format!("base/{}", object(1))));
        contents.change("base", object(1), Some(content(5)), None);
        assert_eq!(contents.find(content(5)), None);
    }
}
