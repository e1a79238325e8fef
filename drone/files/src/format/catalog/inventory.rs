//! Tracks the objects and chunks that a save can refer to, and chooses the objects to compact.

use crate::format::chunk::{BLOCK_BYTES, Chunk, Hash, Object, PACK_BYTES, Slots, free_slot};
use crate::store::objects::ObjectName;
use holdfast_types::files::SaveId;
use std::collections::BTreeMap;

/// The base limit on the objects that a save refers to. Each [`PACK_BYTES`] of its data allows two more.
const OBJECTS_BASE_MAX: u64 = 32;
/// A code upload with at most this many new bytes may put off compaction, up to [`DEFERRED_OBJECTS_MAX`].
const SMALL_UPLOAD_BYTES: u64 = 512 << 10;
const DEFERRED_OBJECTS_MAX: u64 = 256;

#[derive(Clone, Copy)]
struct Slot {
    object: Object,
    /// The number of extents and pages that refer to the object.
    references: u64,
    /// The referenced bytes. A chunk with several references counts once.
    used: u64,
    /// True if the object is being dropped: the next save must not refer to it.
    is_leaving: bool,
}

/// A [`Chunk`] without its hash, and the number of its references.
#[derive(Clone, Copy)]
struct IndexedChunk {
    len: u32,
    slot: u32,
    offset: u32,
    stored_len: u32,
    references: u32,
}

#[derive(Default)]
pub(crate) struct Inventory {
    slots: Vec<Option<Slot>>,
    /// One location per hash, although a loaded save may have duplicates. This is a B-tree because a hash
    /// table needs up to three times the memory while it grows.
    by_hash: BTreeMap<Hash, IndexedChunk>,
    /// Possibly unreferenced chunks. They stay until the save ends, since their content may only have moved.
    unreferenced: Vec<Hash>,
}

impl Inventory {
    pub fn new(slots: &Slots) -> Self {
        Self { slots: slots.iter().map(|object| object.map(Slot::new)).collect(), ..Self::default() }
    }

    pub fn find(&self, hash: &Hash) -> Option<Chunk> {
        let &IndexedChunk { len, slot, offset, stored_len, .. } = self.by_hash.get(hash)?;
        (!self.is_leaving(slot)).then_some(Chunk { hash: *hash, len, slot, offset, stored_len })
    }

    pub fn is_leaving(&self, slot: u32) -> bool {
        self.slots[slot as usize].is_none_or(|slot| slot.is_leaving)
    }

    pub fn add_object(&mut self, object: Object) -> u32 {
        let slot = free_slot(&mut self.slots);
        self.slots[slot as usize] = Some(Slot::new(object));
        slot
    }

    pub fn set_object(&mut self, slot: u32, object: Object) {
        self.slots[slot as usize].get_or_insert(Slot::new(object)).object = object;
    }

    pub fn add_chunk(&mut self, chunk: &Chunk) {
        if let Some(slot) = &mut self.slots[chunk.slot as usize] {
            slot.object.len = chunk.offset + chunk.stored_len;
        }
        self.by_hash.insert(chunk.hash, IndexedChunk::new(chunk));
        self.unreferenced.push(chunk.hash);
    }

    pub fn acquire(&mut self, chunk: &Chunk) {
        let Some(slot) = &mut self.slots[chunk.slot as usize] else { return };
        let indexed = self.by_hash.entry(chunk.hash).or_insert(IndexedChunk::new(chunk));
        let is_indexed = (indexed.slot, indexed.offset) == chunk.location();
        if !is_indexed || indexed.references == 0 {
            slot.used += u64::from(chunk.stored_len);
        }
        indexed.references += u32::from(is_indexed);
        slot.references += 1;
    }

    pub fn release(&mut self, chunk: &Chunk) {
        let Some(slot) = &mut self.slots[chunk.slot as usize] else { return };
        slot.references -= 1;
        let indexed = self.by_hash.get_mut(&chunk.hash);
        if let Some(indexed) =
            indexed.filter(|it| (it.slot, it.offset) == chunk.location() && it.references > 0)
        {
            indexed.references -= 1;
            if indexed.references > 0 {
                return;
            }
            self.unreferenced.push(chunk.hash);
        }
        slot.used = slot.used.saturating_sub(chunk.stored_len.into());
    }

    /// Marks the `lost` objects to be dropped, so that the next save does not refer to them.
    pub fn abandon(&mut self, lost: &[ObjectName]) {
        self.slots
            .iter_mut()
            .flatten()
            .for_each(|slot| slot.is_leaving |= lost.contains(&slot.object.name()));
    }

    /// Marks the older objects that the save `own` should drop, and returns true if there are any. Mostly
    /// unused objects go first, which bounds the store's size. The least used follow until few enough remain,
    /// which bounds a download's requests. `unsent` bytes are still to be stored.
    ///
    /// A running backend's saves compact rarely but in bulk. A few chunks moved into an object with
    /// frequently changing data would soon have to move again.
    pub fn mark_for_compaction(&mut self, own: SaveId, mut unsent: u64, is_running: bool) -> bool {
        let mut slots: Vec<&mut Slot> =
            self.slots.iter_mut().flatten().filter(|it| it.references > 0).collect();
        let used: u64 = slots.iter().map(|slot| slot.used).sum();
        let unused: u64 = slots.iter().map(|slot| slot.object.size().saturating_sub(slot.used)).sum();
        let mut objects_max = OBJECTS_BASE_MAX + 2 * used / PACK_BYTES as u64;
        // Counts the objects that `unsent` bytes may need: a manifest, and packs that may each lack a block.
        let to_come = |unsent: u64| unsent / (PACK_BYTES - BLOCK_BYTES) as u64 + 1;
        let own_packs = slots.extract_if(.., |slot| slot.object.save == own).map(|slot| slot.object.len);
        unsent += own_packs.map(u64::from).sum::<u64>();
        let mut kept = slots.len() as u64;
        let is_within_bounds =
            kept + to_come(unsent) <= objects_max && unused <= 2 * used + PACK_BYTES as u64;
        if !(is_running && is_within_bounds) {
            objects_max -= if is_running { OBJECTS_BASE_MAX / 2 } else { 0 };
            slots.sort_by_key(|slot| (!slot.is_wasteful(), slot.used));
            for slot in &mut slots {
                if !slot.is_wasteful() && kept + to_come(unsent) <= objects_max {
                    break;
                }
                slot.is_leaving = true;
                kept -= 1;
                unsent += slot.used;
            }
        }
        slots.iter().any(|slot| slot.is_leaving)
    }

    /// Returns true if the save `own`, an upload of a template's code, may skip compaction. A small edit then
    /// stays a small upload, as long as the number and size of the objects are within limits.
    pub fn may_defer_compaction(&self, own: SaveId) -> bool {
        let slots = || self.slots.iter().flatten().filter(|slot| slot.references > 0);
        let new: u64 = slots().filter(|slot| slot.object.save == own).map(|slot| slot.used).sum();
        let used: u64 = slots().map(|slot| slot.used).sum();
        let stored: u64 = slots().map(|slot| slot.object.size()).sum();
        let objects_max = OBJECTS_BASE_MAX + DEFERRED_OBJECTS_MAX + 2 * used / PACK_BYTES as u64;
        new <= SMALL_UPLOAD_BYTES
            && (slots().count() as u64) < objects_max
            && stored <= 3 * used + PACK_BYTES as u64
            && !slots().any(|slot| slot.is_leaving)
    }

    pub fn objects(&self) -> Vec<Option<Object>> {
        self.slots.iter().map(|slot| slot.map(|slot| slot.object)).collect()
    }

    /// Forgets unreferenced chunks and objects, which become garbage once this save is the key's latest.
    pub fn sweep(&mut self) {
        for hash in std::mem::take(&mut self.unreferenced) {
            if self.by_hash.get(&hash).is_some_and(|indexed| indexed.references == 0) {
                self.by_hash.remove(&hash);
            }
        }
        self.slots.iter_mut().for_each(|slot| *slot = slot.filter(|slot| slot.references > 0));
    }
}

impl Slot {
    fn new(object: Object) -> Self {
        Self { object, references: 0, used: 0, is_leaving: false }
    }

    /// Returns true if under 40 % of the object's chunk bytes are in use, or if the manifest data before its
    /// chunks is larger than the bytes in use. A threshold of 50 % would make most saves of a database
    /// compact, since they reuse just under half of the previous object.
    fn is_wasteful(&self) -> bool {
        5 * self.used < 2 * u64::from(self.object.len) || self.used < self.object.start.into()
    }
}

impl IndexedChunk {
    fn new(&Chunk { len, slot, offset, stored_len, .. }: &Chunk) -> Self {
        Self { len, slot, offset, stored_len, references: 0 }
    }
}
