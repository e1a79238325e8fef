//! The listing of format 1: the whole tree in each manifest, with files in whole blocks. No IO.

use crate::format::chunk::{BLOCK_BYTES, Chunk, Extent, Hash, Object, Slots};
use crate::format::manifest::{TREE_BYTES_MAX, decode, encode};
use crate::format::tree::{Entry, FileExtent, Node, Text, Tree};
use crate::store::error::{FilesError, Result};
use bincode::{Decode, Encode};
use bytes::Bytes;

#[derive(Encode, Decode)]
struct StoredTree {
    nodes: Vec<(Node, Text)>,
    entries: Vec<Entry>,
    names: Vec<u8>,
    blocks: Vec<StoredBlock>,
}

#[derive(Encode, Decode)]
struct StoredBlock {
    node: u32,
    index: u32,
    hash: Hash,
    object: u32,
    offset: u32,
}

/// Decodes a tree, which the caller must still validate.
pub(crate) fn decode_tree(bytes: &[u8]) -> Option<Tree> {
    let StoredTree { nodes, entries, names, blocks } = decode::<_, TREE_BYTES_MAX>(bytes)?;
    let (nodes, targets): (Vec<Node>, _) = nodes.into_iter().unzip();
    let extents = blocks.into_iter().map(|StoredBlock { node, index, hash, object, offset }| {
        let position = u64::from(index) * BLOCK_BYTES as u64;
        let len = nodes.get(node as usize)?.size.saturating_sub(position).min(BLOCK_BYTES as u64) as u32;
        let chunk = Chunk { hash, len, slot: object, offset, stored_len: len };
        Some(FileExtent { node, extent: Extent { position, chunk } })
    });
    Some(Tree { extents: extents.collect::<Option<_>>()?, nodes, targets, entries, names })
}

/// Encodes `tree`, and lists the objects that hold its blocks, except the new manifest (`None` in `slots`).
pub(crate) fn encode_tree(tree: Tree, slots: &Slots) -> Result<(Vec<Object>, Bytes)> {
    let Tree { nodes, targets, entries, names, extents } = tree;
    let is_block = |FileExtent { node, extent: Extent { position, chunk } }: &FileExtent| {
        let len = nodes[*node as usize].size.saturating_sub(*position).min(BLOCK_BYTES as u64);
        position.is_multiple_of(BLOCK_BYTES as u64)
            && [chunk.len, chunk.stored_len].map(u64::from) == [len; 2]
    };
    if !extents.iter().all(is_block) {
        return Err(FilesError::Invalid("format 1 cannot hold pieces or compressed blocks".into()));
    }
    let mut used: Vec<u32> = extents.iter().map(|it| it.extent.chunk.slot).collect();
    used.sort_unstable();
    used.dedup();
    used.retain(|&slot| slots[slot as usize].is_some());
    let block = |FileExtent { node, extent: Extent { position, chunk } }| StoredBlock {
        node,
        index: (position / BLOCK_BYTES as u64) as u32,
        hash: chunk.hash,
        object: used.binary_search(&chunk.slot).unwrap_or(used.len()) as u32,
        offset: chunk.offset,
    };
    let blocks = extents.into_iter().map(block).collect();
    let stored = StoredTree { nodes: nodes.into_iter().zip(targets).collect(), entries, names, blocks };
    Ok((used.iter().filter_map(|&slot| slots[slot as usize]).collect(), encode(&stored)?))
}
