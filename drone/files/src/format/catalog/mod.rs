//! A save's listing, split into pages so that a change rewrites only the pages that it touches. No IO.
//!
//! ```text
//!   summary ──▶ index pages ──▶ leaves ──▶ items: the node, the names and the extents of each inode, sorted by its id
//! ```
//!
//! A catalog is loaded from a save, changed, and written as the next. Only the leaf in use is decoded.

mod convert;
mod inventory;
mod item;

pub(crate) use convert::{Pages, build_tree};
pub(crate) use inventory::Inventory;
pub(crate) use item::{Item, PAGE_BYTES_MAX, PAGES_BYTES_MAX, Part, ROOT_ID, Record, SavedId, decode_page};

use crate::format::chunk::{Chunk, Extent};
use crate::store::error::{FilesError, Result};
use holdfast_types::files::SaveFormat;
use item::{Key, append, extent_key, first_key};
use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::ops::Range;

const FIRST: Key = first_key(ROOT_ID);
/// The target size of split and merged leaves, and the size above which a leaf is split.
const LEAF_BYTES: usize = 2 << 10;
const LEAF_BYTES_MAX: usize = 3 << 10;
/// The target and the maximum number of leaves in an index page.
const INDEX_LEAVES: usize = 64;
const INDEX_LEAVES_MAX: usize = 128;
/// The leaf being edited is encoded and split above this many items, which bounds its memory.
const OPEN_ITEMS_MAX: usize = 1_024;

#[derive(Default)]
struct Leaf {
    bytes: Box<[u8]>,
    /// The leaf's location in the store, or `None` if the leaf has changed.
    stored: Option<Chunk>,
    /// The indexes, among the save's objects, of those that hold the data of this leaf's extents.
    slots: Box<[u32]>,
}

impl Leaf {
    fn new(bytes: &[u8], items: &[Item], stored: Option<Chunk>) -> Self {
        let mut slots: Vec<u32> = items.iter().filter_map(|item| Some(item.extent()?.chunk.slot)).collect();
        slots.sort_unstable();
        slots.dedup();
        Self { bytes: bytes.into(), stored, slots: slots[..].into() }
    }

    fn items(&self) -> Result<Vec<Item>> {
        decode_page(&self.bytes).ok_or_else(|| FilesError::Invalid("a page in memory is malformed".into()))
    }
}

struct OpenLeaf {
    key: Key,
    items: Vec<Item>,
    has_changed: bool,
}

#[derive(Default, Clone, Copy)]
pub(crate) struct Totals {
    pub entries: u64,
    pub extents: usize,
    pub data_bytes: u64,
}

pub(crate) struct Catalog {
    /// The leaves, by the lower bound of their keys. There is always a leaf for [`FIRST`].
    leaves: BTreeMap<Key, Leaf>,
    /// The index pages, by the lower bound of their keys. `None` if any of a page's leaves has changed.
    index: BTreeMap<Key, Option<Chunk>>,
    open: Option<OpenLeaf>,
    pub inventory: Inventory,
    pub totals: Totals,
    /// The lowest format that can represent this catalog.
    pub format: SaveFormat,
}

impl Default for Catalog {
    fn default() -> Self {
        Self {
            leaves: [(FIRST, Leaf::default())].into(),
            index: [(FIRST, None)].into(),
            open: None,
            inventory: Inventory::default(),
            totals: Totals::default(),
            format: SaveFormat::V1,
        }
    }
}

impl Catalog {
    pub fn get(&mut self, id: SavedId) -> Result<Option<Record>> {
        Ok(Record::of(self.items(first_key(id)..first_key(id + 1))?))
    }

    /// Returns the extents of the file `id` that begin within `positions`.
    pub fn extents(&mut self, id: SavedId, positions: Range<u64>) -> Result<Vec<Extent>> {
        let items = self.items(extent_key(id, positions.start)..extent_key(id, positions.end))?;
        Ok(items.iter().filter_map(Item::extent).collect())
    }

    pub fn set(&mut self, id: SavedId, record: Option<Record>) -> Result<()> {
        let mut new = record.into_iter().flat_map(|record| record.into_items(id)).peekable();
        let mut at = first_key(id);
        while at < first_key(id + 1) {
            let (mut leaf, range, end) = self.take_open(at..first_key(id + 1))?;
            let items: Vec<Item> = std::iter::from_fn(|| new.next_if(|item| item.key() < end)).collect();
            if leaf.items[range.clone()] != items {
                items.iter().for_each(|item| self.add_to_totals(item));
                leaf.items.splice(range, items).for_each(|item| self.remove_from_totals(&item));
                leaf.has_changed = true;
            }
            if self.open.insert(leaf).items.len() > OPEN_ITEMS_MAX {
                self.close()?;
            }
            at = end;
        }
        Ok(())
    }

    pub fn each_item(&mut self, mut visit: impl FnMut(Item)) -> Result<()> {
        self.close()?;
        self.leaves
            .values()
            .try_for_each(|leaf| leaf.items().map(|items| items.into_iter().for_each(&mut visit)))
    }

    /// Returns the locations of the unchanged pages.
    pub fn stored_pages(&self) -> impl Iterator<Item = Chunk> {
        self.index.values().copied().chain(self.leaves.values().map(|leaf| leaf.stored)).flatten()
    }

    /// Prepares for dropping the objects that compaction has chosen: marks the pages stored in them as
    /// changed, and returns the files that have data in them.
    pub fn evacuate(&mut self) -> Result<Vec<SavedId>> {
        self.close()?;
        let is_leaving = |slot: u32| self.inventory.is_leaving(slot);
        let leaves = |stored: &Option<Chunk>| stored.is_some_and(|chunk| is_leaving(chunk.slot));
        let mut ids = Vec::new();
        for leaf in self.leaves.values().filter(|leaf| leaf.slots.iter().any(|&slot| is_leaving(slot))) {
            let items = leaf.items()?.into_iter();
            ids.extend(items.filter(|item| leaves(&item.extent().map(|it| it.chunk))).map(|item| item.id));
        }
        ids.dedup();
        let leaf_keys: Vec<Key> =
            self.leaves.iter().filter(|it| leaves(&it.1.stored)).map(|it| *it.0).collect();
        let index_keys: Vec<Key> = self.index.iter().filter(|it| leaves(it.1)).map(|it| *it.0).collect();
        for key in leaf_keys {
            let leaf = self.remove_leaf(key);
            self.leaves.insert(key, leaf);
        }
        index_keys.into_iter().for_each(|key| self.touch_index(key));
        Ok(ids)
    }

    /// Estimates the bytes that [`Self::write_pages`] will store. Drops references to outdated pages.
    pub fn changed_bytes(&mut self) -> Result<u64> {
        self.close()?;
        let keys = self.changed_index_pages().into_iter();
        let leaves = keys.flat_map(|key| self.leaves.range(self.index_range(key)).map(|(_, leaf)| leaf));
        Ok(leaves.filter(|leaf| leaf.stored.is_none()).map(|leaf| leaf.bytes.len() as u64).sum())
    }

    /// Passes each changed page to `store`, and returns all index pages.
    pub fn write_pages(
        &mut self,
        mut store: impl FnMut(&mut Inventory, &[u8]) -> Result<Chunk>,
    ) -> Result<Vec<Chunk>> {
        self.close()?;
        self.changed_index_pages().into_iter().rev().for_each(|key| self.balance_index(key));
        let mut store = |inventory: &mut Inventory, page: &[u8]| {
            store(inventory, page).inspect(|it| inventory.acquire(it))
        };
        // Store the index pages last, so that they are contiguous and can be read together.
        let mut pages = Vec::new();
        for key in self.changed_index_pages() {
            let mut page = Vec::new();
            let range = self.index_range(key);
            for (_, leaf) in self.leaves.range_mut(range) {
                let chunk = leaf.stored.map_or_else(|| store(&mut self.inventory, &leaf.bytes), Ok)?;
                append(&mut page, leaf.stored.insert(chunk));
            }
            pages.push((key, page));
        }
        for (key, page) in pages {
            self.index.insert(key, Some(store(&mut self.inventory, &page)?));
        }
        Ok(self.index.values().flatten().copied().collect())
    }

    fn items(&mut self, keys: Range<Key>) -> Result<Vec<Item>> {
        let mut items = Vec::new();
        let mut at = keys.start;
        while at < keys.end {
            let (leaf, range, end) = self.take_open(at..keys.end)?;
            items.extend_from_slice(&self.open.insert(leaf).items[range]);
            at = end;
        }
        Ok(items)
    }

    /// Takes out the decoded leaf that contains `keys.start`, which the caller must put back. Also returns
    /// the indexes of its items that lie in `keys`, and the key at which the leaf or `keys` ends.
    fn take_open(&mut self, keys: Range<Key>) -> Result<(OpenLeaf, Range<usize>, Key)> {
        let key = floor(&self.leaves, keys.start);
        let leaf = match self.open.take_if(|open| open.key == key) {
            Some(open) => open,
            None => {
                self.close()?;
                let key = floor(&self.leaves, keys.start);
                OpenLeaf { key, items: self.leaves[&key].items()?, has_changed: false }
            }
        };
        let end = next(&self.leaves, leaf.key).map_or(keys.end, |next| next.min(keys.end));
        let [first, last] = [keys.start, end].map(|key| leaf.items.partition_point(|item| item.key() < key));
        Ok((leaf, first..last, end))
    }

    /// Encodes the open leaf if it has changed, splitting it or merging it with its neighbours as needed.
    fn close(&mut self) -> Result<()> {
        let Some(OpenLeaf { mut key, mut items, has_changed: true }) = self.open.take() else {
            return Ok(());
        };
        self.remove_leaf(key);
        if items.is_empty() && key != FIRST {
            return Ok(());
        }
        let (mut bytes, mut ends) = encode_items(&items);
        let before = self.leaves.range(..key).next_back().map(|(key, _)| *key);
        for neighbour in [before, next(&self.leaves, key)].into_iter().flatten() {
            if bytes.len() + self.leaves[&neighbour].bytes.len() <= LEAF_BYTES {
                let at = if neighbour < key { 0 } else { items.len() };
                items.splice(at..at, self.remove_leaf(neighbour).items()?);
                key = key.min(neighbour);
                (bytes, ends) = encode_items(&items);
            }
        }
        let count = if bytes.len() > LEAF_BYTES_MAX { bytes.len().div_ceil(LEAF_BYTES) } else { 1 };
        let share = bytes.len().div_ceil(count);
        let mut first = 0;
        let mut start = 0;
        loop {
            let last = (ends.partition_point(|&end| end < start + share) + 1).min(items.len());
            let end = ends[..last].last().copied().unwrap_or(0);
            self.leaves.insert(key, Leaf::new(&bytes[start..end], &items[first..last], None));
            self.touch_index(key);
            let Some(following) = items.get(last) else { return Ok(()) };
            key = following.key();
            first = last;
            start = end;
        }
    }

    fn remove_leaf(&mut self, key: Key) -> Leaf {
        let mut leaf = self.leaves.remove(&key).unwrap_or_default();
        if let Some(chunk) = leaf.stored.take() {
            self.inventory.release(&chunk);
        }
        self.touch_index(key);
        leaf
    }

    fn touch_index(&mut self, key: Key) {
        if let Some(chunk) = self.index.range_mut(..=key).next_back().and_then(|(_, stored)| stored.take()) {
            self.inventory.release(&chunk);
        }
    }

    fn changed_index_pages(&self) -> Vec<Key> {
        self.index.iter().filter(|(_, stored)| stored.is_none()).map(|(key, _)| *key).collect()
    }

    fn index_range(&self, key: Key) -> (std::ops::Bound<Key>, std::ops::Bound<Key>) {
        (Included(key), next(&self.index, key).map_or(Unbounded, Excluded))
    }

    /// Rebalances an index page that has changed: removes it, splits it, or merges the next page into it.
    fn balance_index(&mut self, key: Key) {
        let keys: Vec<Key> = self.leaves.range(self.index_range(key)).map(|(key, _)| *key).collect();
        if keys.is_empty() {
            self.index.remove(&key);
        } else if keys.len() > INDEX_LEAVES_MAX {
            let share = keys.len().div_ceil(keys.len().div_ceil(INDEX_LEAVES));
            self.index.extend(keys.chunks(share).skip(1).map(|group| (group[0], None)));
        } else if let Some(after) = next(&self.index, key)
            && keys.len() + self.leaves.range(self.index_range(after)).count() <= INDEX_LEAVES
        {
            self.touch_index(after);
            self.index.remove(&after);
        }
    }

    fn add_to_totals(&mut self, item: &Item) {
        self.totals.entries += u64::from(matches!(item.part, Part::Link { .. }));
        if let Some(Extent { chunk, .. }) = item.extent() {
            self.totals.extents += 1;
            self.totals.data_bytes += u64::from(chunk.len);
            self.inventory.acquire(&chunk);
        }
    }

    fn remove_from_totals(&mut self, item: &Item) {
        self.totals.entries -= u64::from(matches!(item.part, Part::Link { .. }));
        if let Some(Extent { chunk, .. }) = item.extent() {
            self.totals.extents -= 1;
            self.totals.data_bytes -= u64::from(chunk.len);
            self.inventory.release(&chunk);
        }
    }
}

fn floor<T>(pages: &BTreeMap<Key, T>, key: Key) -> Key {
    pages.range(..=key).next_back().map_or(FIRST, |(key, _)| *key)
}

fn next<T>(pages: &BTreeMap<Key, T>, key: Key) -> Option<Key> {
    pages.range((Excluded(key), Unbounded)).next().map(|(key, _)| *key)
}

/// Encodes `items`, and also returns each item's end offset.
fn encode_items(items: &[Item]) -> (Vec<u8>, Vec<usize>) {
    let mut bytes = Vec::with_capacity(LEAF_BYTES_MAX);
    let mut ends = Vec::with_capacity(items.len());
    for item in items {
        append(&mut bytes, item);
        ends.push(bytes.len());
    }
    (bytes, ends)
}

#[cfg(test)]
mod tests;
