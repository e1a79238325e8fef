//! Cuts a file into chunks, based on its extents in the last save. This module does no IO.
//!
//! A 64 KiB block is stored whole, or split into 4 KiB pieces so that a small change uploads little. Each
//! piece adds an extent to the save's file listing, so splitting is limited:
//!
//! - Only the first [`SPLITS_MAX`] changed blocks of a previously saved file are split.
//! - Beyond [`SPLIT_BLOCKS_MAX`] split blocks in a file, as in a log, the first unchanged ones are rejoined.
//! - No block is split while the save has too many extents.

use crate::format::chunk::{BLOCK_BYTES, Extent, Hash, PIECE_BYTES, hash, is_zeros};
use std::collections::HashMap;
use xxhash_rust::xxh3::xxh3_128;

const SPLITS_MAX: usize = 16;
/// The most blocks per file kept in 4 KiB pieces: 8 MiB, twice the size at which SQLite restarts its WAL.
const SPLIT_BLOCKS_MAX: usize = 128;
const PIECES_PER_BLOCK: usize = BLOCK_BYTES / PIECE_BYTES;
const MEMO_BLOCKS_MAX: usize = 2 * SPLIT_BLOCKS_MAX;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cut {
    pub position: u64,
    pub len: u32,
    pub hash: Hash,
}

impl Cut {
    fn of(position: u64, data: &[u8]) -> Self {
        Self { position, len: data.len() as u32, hash: hash(data) }
    }

    /// Finds the extent with the same position and content in the sorted `extents`.
    pub fn find<'a>(&self, extents: &'a [Extent]) -> Option<&'a Extent> {
        let at = extents.binary_search_by_key(&self.position, |extent| extent.position).ok()?;
        Some(&extents[at]).filter(|extent| extent.chunk.hash == self.hash && extent.chunk.len == self.len)
    }
}

/// Caches how recently split blocks were cut and hashed, since every save rereads a database's log.
///
/// Blocks are looked up by XXH3, far faster than BLAKE3. A backend that forges a collision harms only itself.
#[derive(Default)]
pub(crate) struct PieceMemo(HashMap<u128, Vec<Cut>>);

impl PieceMemo {
    fn pieces(&mut self, position: u64, data: &[u8]) -> Vec<Cut> {
        if self.0.len() >= MEMO_BLOCKS_MAX {
            self.0.clear();
        }
        let known = self.0.entry(xxh3_128(data)).or_insert_with(|| pieces(0, data));
        known.iter().map(|cut| Cut { position: position + cut.position, ..*cut }).collect()
    }
}

pub(crate) struct Cutter<'a> {
    pub memo: Option<&'a mut PieceMemo>,
    saved: &'a [Extent],
    /// The number of `saved` extents that were found unchanged so far.
    repeated: usize,
    has_changed: bool,
    splits_left: usize,
    merges_left: usize,
    /// How many more extents splitting may add to the save. `None` in save format 1, which never splits.
    pub spare_extents: Option<usize>,
}

impl<'a> Cutter<'a> {
    pub fn new(saved: &'a [Extent], spare_extents: Option<usize>) -> Self {
        let blocks =
            saved.chunk_by(|a, b| a.position / BLOCK_BYTES as u64 == b.position / BLOCK_BYTES as u64);
        let merges_left = blocks.filter(|block| block.len() > 1).count().saturating_sub(SPLIT_BLOCKS_MAX);
        let splits_left = if saved.is_empty() { 0 } else { SPLITS_MAX };
        Self { memo: None, saved, repeated: 0, has_changed: false, splits_left, merges_left, spare_extents }
    }

    pub fn comparing(saved: &'a [Extent]) -> Self {
        Self::new(saved, Some(0))
    }

    /// Returns true if the blocks cut so far equal the whole saved content.
    pub fn is_same(&self) -> bool {
        !self.has_changed && self.repeated == self.saved.len()
    }

    /// Cuts a block, which must not be all zeros, into chunks. `is_stored` tells which need no upload.
    pub fn cut(&mut self, position: u64, data: &[u8], is_stored: impl Fn(&Hash) -> bool) -> Vec<Cut> {
        let from = &self.saved[self.saved.partition_point(|extent| extent.position < position)..];
        let saved = &from[..from.partition_point(|extent| extent.position < position + BLOCK_BYTES as u64)];
        let was_split = match saved {
            [] => false,
            _ if self.spare_extents.is_none() => false,
            [only] => only.chunk.len as usize <= PIECE_BYTES,
            _ => true,
        };
        let whole = || vec![Cut::of(position, data)];
        let cuts = match &mut self.memo {
            _ if !was_split => whole(),
            Some(memo) if saved.len() > PIECES_PER_BLOCK / 2 => memo.pieces(position, data),
            _ => pieces(position, data),
        };
        if cuts.len() == saved.len() && cuts.iter().all(|cut| cut.find(saved).is_some()) {
            self.repeated += saved.len();
            let merges = saved.len() > 1 && spend(&mut self.merges_left, 1);
            return if merges { whole() } else { cuts };
        }
        self.has_changed = true;
        let Some(spare_extents) = &mut self.spare_extents else { return cuts };
        if was_split {
            let growth = cuts.len().saturating_sub(saved.len());
            let fits = *spare_extents > 0 && spend(spare_extents, growth);
            return if fits { cuts } else { whole() };
        }
        let splits = data.len() > PIECE_BYTES
            && !is_stored(&cuts[0].hash)
            && spend(&mut self.splits_left, 1)
            && spend(spare_extents, PIECES_PER_BLOCK);
        if splits { pieces(position, data) } else { cuts }
    }
}

fn pieces(position: u64, data: &[u8]) -> Vec<Cut> {
    let pieces = (position..).step_by(PIECE_BYTES).zip(data.chunks(PIECE_BYTES));
    pieces.filter(|(_, piece)| !is_zeros(piece)).map(|(position, piece)| Cut::of(position, piece)).collect()
}

fn spend(left: &mut usize, amount: usize) -> bool {
    left.checked_sub(amount).map(|rest| *left = rest).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::chunk::Chunk;

    /// Returns the extents of the next save, and whether the content is the same.
    fn save(saved: &[Extent], data: &[u8], spare_extents: usize) -> (Vec<Extent>, bool) {
        let mut cutter = Cutter::new(saved, Some(spare_extents));
        let blocks = (0..).step_by(BLOCK_BYTES).zip(data.chunks(BLOCK_BYTES));
        let cuts = blocks.flat_map(|(position, block)| cutter.cut(position, block, |_| false));
        let extent = |Cut { position, len, hash }| Extent {
            position,
            chunk: Chunk { hash, len, slot: 0, offset: 0, stored_len: len },
        };
        (cuts.map(extent).collect(), cutter.is_same())
    }

    #[test]
    fn a_block_is_split_at_its_first_change_if_extents_are_spare() {
        let mut data = vec![1; 2 * BLOCK_BYTES];
        let (first, _) = save(&[], &data, 100);
        data[5] = 2;
        let (second, is_same) = save(&first, &data, 100);
        assert_eq!((first.len(), second.len(), is_same), (2, 1 + PIECES_PER_BLOCK, false));
        assert_eq!(save(&second, &data, 0), (second.clone(), true));
        assert!(!save(&second, &data[..BLOCK_BYTES], 0).1);
        data[5] = 3;
        assert_eq!([&first, &second].map(|saved| save(saved, &data, 0).0.len()), [2, 2]);
    }

    #[test]
    fn in_format_1_a_piece_that_grows_by_zeros_is_a_whole_block() {
        let data = [vec![1; PIECE_BYTES], vec![0; 5]].concat();
        let (saved, _) = save(&[], &data[..PIECE_BYTES], 0);
        assert_eq!(Cutter::new(&saved, None).cut(0, &data, |_| false), [Cut::of(0, &data)]);
    }

    #[test]
    fn a_growing_log_keeps_a_bounded_number_of_pieces() {
        let mut saved = Vec::new();
        for blocks in (8..=256).step_by(8) {
            saved = save(&saved, &vec![1; blocks * BLOCK_BYTES], usize::MAX).0;
        }
        let pieces = saved.iter().filter(|extent| extent.chunk.len as usize == PIECE_BYTES).count();
        assert_eq!(pieces, (SPLIT_BLOCKS_MAX + 8) * PIECES_PER_BLOCK);
    }
}
