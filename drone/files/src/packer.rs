//! Builds a save: decides which blocks are new, fills packs with them, and bounds what the save needs of its parent's objects.

use crate::budget::{Permit, SMALL_TREE_BYTES, Turn, cancelled};
use crate::error::Result;
use crate::fetch::COPIED_SPAN_BYTES_MAX;
use crate::manifest::{Content, Object, PACK_BYTES, encode};
use crate::store::{KeyStore, ObjectName};
use crate::tree::{BLOCK_BYTES, Block, BlockHash, Span, Tree, block_hash, check_data};
use futures::channel::mpsc::UnboundedSender;
use futures::executor::block_on;
use holdfast_types::files::{Save, SaveId};
use std::collections::HashMap;
use std::sync::Arc;

/// A save refers to at most this many objects, plus two for each pack that its data would fill.
const OBJECTS_BASE_MAX: u64 = 32;

pub(crate) static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

pub(crate) fn is_zeros(data: &[u8]) -> bool {
    data == &ZEROS[..data.len()]
}

/// What a save may reuse of its parent.
#[derive(Default)]
pub(crate) struct Reusable {
    objects: Vec<Object>,
    /// Sorted by hash.
    blocks: Vec<Block>,
}

impl Reusable {
    /// It sorts the blocks, which takes a while if they are many.
    pub fn new(objects: Vec<Object>, mut blocks: Vec<Block>) -> Self {
        blocks.sort_unstable_by_key(|block| block.hash);
        Self { objects, blocks }
    }

    pub fn has(&self, hash: &BlockHash) -> bool {
        self.blocks.binary_search_by_key(hash, |block| block.hash).is_ok()
    }
}

/// The blocks of one object, with their share of the budget.
pub(crate) struct Pack {
    pub bytes: Vec<u8>,
    pub permit: Permit,
}

pub(crate) struct Packer {
    pub tree: Tree,
    pub turn: Arc<Turn>,
    /// The parent's objects, and then the packs that have been sent.
    objects: Vec<Object>,
    parent_blocks: Vec<Block>,
    /// Finds a new block in the tree by the beginning of its hash.
    new_blocks: HashMap<[u8; 8], u32>,
    data_bytes: u64,
    pack: Option<Pack>,
    last_sent: ObjectName,
    /// The budget bounds this queue.
    uploads: UnboundedSender<(ObjectName, Pack)>,
}

impl Packer {
    /// Its packs get the parts after `last_sent`.
    pub fn new(
        tree: Tree,
        turn: Arc<Turn>,
        parent: Reusable,
        last_sent: ObjectName,
        uploads: UnboundedSender<(ObjectName, Pack)>,
    ) -> Self {
        let (Reusable { objects, blocks: parent_blocks }, new_blocks) = (parent, HashMap::new());
        Self { tree, turn, objects, parent_blocks, new_blocks, data_bytes: 0, pack: None, last_sent, uploads }
    }

    /// Must be called for each entry, on a blocking thread. It reports progress, and waits if the tree has become large.
    pub fn step(&mut self, bytes: usize) -> Result<()> {
        if self.tree.memory_bytes() > SMALL_TREE_BYTES && !self.turn.try_allow_large_tree() {
            self.send_pack()?;
            block_on(self.turn.allow_large_tree())?;
        }
        // An upload that fails drops the receiver.
        if self.uploads.is_closed() { Err(cancelled()) } else { self.turn.step(bytes) }
    }

    /// Adds the block at `position` of a file, on a blocking thread. Returns false if it has only zeros, and so is left out.
    pub fn add_block(&mut self, node: u32, position: u64, data: &[u8]) -> Result<bool> {
        if is_zeros(data) {
            return self.step(0).map(|()| false);
        }
        self.count(data.len())?;
        let hash = block_hash(data);
        let (object, offset) = match self.find(&hash) {
            Some(known) => known.location(),
            None => {
                self.new_blocks.insert(beginning(&hash), self.tree.blocks.len() as u32);
                block_on(self.store(data))?
            }
        };
        self.tree.blocks.push(Block {
            node,
            index: (position / BLOCK_BYTES as u64) as u32,
            hash,
            object,
            offset,
        });
        self.step(data.len()).map(|()| true)
    }

    /// Adds a block without its data, on a blocking thread. Returns false if that is needed.
    pub fn reuse_block(&mut self, node: u32, index: u32, hash: &BlockHash) -> Result<bool> {
        let Some(block) = self.find(hash).map(|known| Block { node, index, ..*known }) else {
            return Ok(false);
        };
        self.count(self.tree.block_len(&block))?;
        self.tree.blocks.push(block);
        self.step(0).map(|()| true)
    }

    fn count(&mut self, bytes: usize) -> Result<()> {
        self.data_bytes += bytes as u64;
        check_data(self.data_bytes)
    }

    fn find(&self, hash: &BlockHash) -> Option<&Block> {
        match self.parent_blocks.binary_search_by_key(hash, |block| block.hash) {
            Ok(at) => Some(&self.parent_blocks[at]),
            Err(_) => Some(&self.tree.blocks[*self.new_blocks.get(&beginning(hash))? as usize]),
        }
        .filter(|block| block.hash == *hash)
    }

    /// Returns a pack that has room for `len` more bytes.
    async fn room(&mut self, len: usize) -> Result<&mut Vec<u8>> {
        if self.pack.as_ref().is_some_and(|pack| pack.bytes.len() + len > PACK_BYTES) {
            self.send_pack()?;
        }
        let pack = match self.pack.take() {
            Some(pack) => pack,
            None => {
                Pack { permit: self.turn.reserve(PACK_BYTES).await?, bytes: Vec::with_capacity(PACK_BYTES) }
            }
        };
        Ok(&mut self.pack.insert(pack).bytes)
    }

    /// Returns the block's location.
    async fn store(&mut self, data: &[u8]) -> Result<(u32, u32)> {
        let pack = self.room(data.len()).await?;
        let offset = pack.len() as u32;
        pack.extend_from_slice(data);
        Ok((self.objects.len() as u32, offset))
    }

    /// Gives back the room that the pack has not used, so that many small saves can upload at once.
    fn take_pack(&mut self) -> Option<Pack> {
        let mut pack = self.pack.take()?;
        pack.bytes.shrink_to_fit();
        drop(pack.permit.split(PACK_BYTES - pack.bytes.len()));
        Some(pack)
    }

    fn send_pack(&mut self) -> Result<()> {
        let Some(pack) = self.take_pack() else { return Ok(()) };
        self.last_sent.part += 1;
        let ObjectName { save, part } = self.last_sent;
        self.objects.push(Object { save, part, start: 0, len: pack.bytes.len() as u32 });
        self.uploads.unbounded_send((self.last_sent, pack)).map_err(|_| cancelled())
    }

    /// Ends the adding of blocks, on a blocking thread. Returns the blocks that must move out of the parent's objects.
    pub fn plan_moves(&mut self, is_running: bool) -> Vec<Span> {
        (self.parent_blocks, self.new_blocks) = Default::default();
        let first_entries = self.tree.first_entries();
        self.tree.blocks.retain(|block| first_entries[block.node as usize].is_some());
        self.tree.blocks.sort_unstable_by_key(Block::location);
        let mut used = vec![0; self.objects.len() + 1];
        for same in self.tree.blocks.chunk_by(|a, b| a.location() == b.location()) {
            used[same[0].object as usize] += self.tree.block_len(&same[0]) as u64;
        }
        let unsent = self.pack.as_ref().map_or(0, |pack| pack.bytes.len() as u64);
        let moves = choose_moves(
            self.last_sent.save,
            &self.objects,
            &used,
            unsent,
            self.tree.data_bytes(),
            is_running,
        );
        let stored = self.tree.blocks.partition_point(|block| (block.object as usize) < self.objects.len());
        let mut spans = self.tree.spans(&self.tree.blocks[..stored], &self.objects, COPIED_SPAN_BYTES_MAX);
        spans.retain(|span| moves[self.tree.blocks[span.blocks.start].object as usize]);
        spans
    }

    /// Moves a span's blocks without a request, if `read` has them all. It blocks.
    pub fn move_known_blocks(
        &mut self,
        span: &Span,
        mut read: impl FnMut(&Tree, &Block) -> Option<Vec<u8>>,
    ) -> Result<bool> {
        let mut moved = Vec::new();
        for same in self.tree.blocks[span.blocks.clone()].chunk_by(|a, b| a.hash == b.hash) {
            let data = read(&self.tree, &same[0]).filter(|data| block_hash(data) == same[0].hash);
            let Some(data) = data else { return Ok(false) };
            moved.push((same.len(), data));
        }
        let mut at = span.blocks.start;
        for (count, data) in moved {
            let location = block_on(self.store(&data))?;
            self.tree.blocks[at..at + count]
                .iter_mut()
                .for_each(|block| (block.object, block.offset) = location);
            at += count;
        }
        self.turn.step(0).map(|()| true)
    }

    /// Copies blocks from the parent's objects. They come from the store, since the directory may have changed since it was read.
    pub async fn move_blocks(&mut self, key: &KeyStore, span: Span) -> Result<()> {
        // Holding a pack first bounds how many of these reads are in memory.
        self.room(0).await?;
        let bytes = key.read_span(&span, &self.turn).await?;
        let mut previous = None;
        for at in span.blocks.clone() {
            let block = self.tree.blocks[at];
            let location = match previous {
                Some((hash, location)) if hash == block.hash => location,
                _ => self.store(key.verified(&self.tree, &block, &span, &bytes)?).await?,
            };
            previous = Some((block.hash, location));
            (self.tree.blocks[at].object, self.tree.blocks[at].offset) = location;
        }
        Ok(())
    }

    /// Encodes the tree, on a blocking thread, and fills in the sizes of `save`. The permit covers the content's tail.
    pub fn finish(mut self, save: Save) -> Result<(Save, Content, Vec<Block>, Option<Permit>)> {
        let (tail, permit) = self.take_pack().map(|pack| (pack.bytes, pack.permit)).unzip();
        let mut objects = Vec::new();
        self.tree.blocks.sort_unstable_by_key(|block| block.object);
        for blocks in self.tree.blocks.chunk_by_mut(|a, b| a.object == b.object) {
            let number = objects.len() as u32;
            objects.extend(self.objects.get(blocks[0].object as usize));
            blocks.iter_mut().for_each(|block| block.object = number);
        }
        self.tree.blocks.sort_unstable_by_key(|block| (block.node, block.index));
        let save = Save { bytes: self.tree.data_bytes(), files: self.tree.entries.len() as u64 - 1, ..save };
        Ok((
            save,
            Content { objects, tree: encode(&self.tree)?, tail: tail.unwrap_or_default().into() },
            self.tree.blocks,
            permit,
        ))
    }
}

fn beginning(hash: &BlockHash) -> [u8; 8] {
    std::array::from_fn(|at| hash[at])
}

/// Chooses the parent's objects that the save `own` should not keep alive: those of which it uses less than half, which bounds the
/// store's size, and then the least used ones until there are few enough, which bounds a download's requests.
///
/// The saves of a running backend do so seldom, and then make room for many more. A few blocks that are moved beside those that change
/// all the time would be moved again by the next save.
fn choose_moves(
    own: SaveId,
    objects: &[Object],
    used: &[u64],
    mut unsent: u64,
    data_bytes: u64,
    is_running: bool,
) -> Vec<bool> {
    let mut objects_max = OBJECTS_BASE_MAX + 2 * data_bytes / PACK_BYTES as u64;
    let mut candidates: Vec<usize> = (0..objects.len()).filter(|&at| used[at] > 0).collect();
    let mut kept = candidates.len() as u64;
    // A pack is sent when the next block does not fit, and the manifest is an object even without blocks.
    let to_come = |unsent: u64| unsent / (PACK_BYTES - BLOCK_BYTES) as u64 + 1;
    let mut moves = vec![false; objects.len()];
    if is_running {
        let unused: u64 = candidates.iter().map(|&at| objects[at].size().saturating_sub(used[at])).sum();
        if kept + to_come(unsent) <= objects_max && unused <= 2 * data_bytes + PACK_BYTES as u64 {
            return moves;
        }
        objects_max -= OBJECTS_BASE_MAX / 2;
    }
    // A manifest's summary and tree are weighed separately. Otherwise the commonest object, which has a database's header and one
    // other block, would be just under half used by the next save, and most saves would copy a block.
    let is_wasteful =
        |at: usize| 2 * used[at] < objects[at].len.into() || used[at] < objects[at].start.into();
    candidates.retain(|&at| objects[at].save != own);
    candidates.sort_by_key(|&at| (!is_wasteful(at), used[at]));
    for at in candidates {
        if !is_wasteful(at) && kept + to_come(unsent) <= objects_max {
            break;
        }
        (moves[at], kept, unsent) = (true, kept - 1, unsent + used[at]);
    }
    moves
}
