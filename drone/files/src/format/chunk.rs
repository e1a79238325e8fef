//! Chunks, the units that objects consist of: parts of files, or pages of a listing. This module does no IO.

use crate::store::objects::ObjectName;
use bincode::{Decode, Encode};
use holdfast_types::files::SaveId;
use std::borrow::Cow;
use std::ops::Range;

/// Files are read in blocks of this size. No chunk crosses a block boundary.
pub(crate) const BLOCK_BYTES: usize = 64 << 10;
/// A block that changes often is stored in pieces of this size.
pub(crate) const PIECE_BYTES: usize = 4 << 10;
/// The limit on the total size of the chunks in one object.
pub(crate) const PACK_BYTES: usize = 4 << 20;
/// A transfer above this size is *bulk*, and yields to other transfers.
pub const BULK_BYTES: u64 = 2 * PACK_BYTES as u64;
/// The fastest zstd level that still uses entropy coding.
pub(crate) const ZSTD_LEVEL: i32 = 1;

pub(crate) static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

pub(crate) fn is_zeros(data: &[u8]) -> bool {
    data == &ZEROS[..data.len()]
}

/// The first half of a BLAKE3 hash. Keys share no chunks, so someone who forges a collision (2^64 steps) can
/// damage only their own key's files.
pub(crate) type Hash = [u8; 16];

pub(crate) fn hash(data: &[u8]) -> Hash {
    let hash = blake3::hash(data);
    std::array::from_fn(|at| hash.as_bytes()[at])
}

#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Object {
    pub save: SaveId,
    pub part: u32,
    /// The offset of the first chunk. It is 0 unless the object is a manifest, or a fork's copy of one.
    pub start: u32,
    /// The total length of the chunks, which extend to the end of the object.
    pub len: u32,
}

impl Object {
    pub fn name(&self) -> ObjectName {
        ObjectName { save: self.save, part: self.part }
    }

    pub fn size(&self) -> u64 {
        u64::from(self.start) + u64::from(self.len)
    }
}

/// The objects of a save. Chunks refer to them by position.
pub(crate) type Slots = [Option<Object>];

/// Returns the position of the first empty slot, and appends one if there is none.
pub(crate) fn free_slot<T>(slots: &mut Vec<Option<T>>) -> u32 {
    let at = slots.iter().position(Option::is_none).unwrap_or(slots.len());
    slots.resize_with(slots.len().max(at + 1), || None);
    at as u32
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Chunk {
    pub hash: Hash,
    pub len: u32,
    pub slot: u32,
    /// The offset from the object's first chunk.
    pub offset: u32,
    /// The chunk's size in the store, which is less than `len` if it is compressed.
    pub stored_len: u32,
}

impl Chunk {
    pub fn location(&self) -> (u32, u32) {
        (self.slot, self.offset)
    }

    /// Checks the bounds of a chunk that was read from the store. All later code relies on this check.
    pub fn is_valid(&self, slots: &Slots, len_max: usize) -> bool {
        let end = u64::from(self.offset) + u64::from(self.stored_len);
        (1..=self.len).contains(&self.stored_len)
            && self.len as usize <= len_max
            && matches!(slots.get(self.slot as usize), Some(Some(object)) if end <= object.len.into())
    }

    /// Decompresses and verifies the `stored` bytes. Returns `None` if they are corrupt.
    pub fn unpack<'a>(&self, stored: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let data = if self.stored_len == self.len {
            Cow::Borrowed(stored)
        } else {
            Cow::Owned(zstd::bulk::decompress(stored, self.len as usize).ok()?)
        };
        (data.len() == self.len as usize && hash(&data) == self.hash).then_some(data)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Extent {
    pub position: u64,
    pub chunk: Chunk,
}

impl Extent {
    pub fn end(&self) -> u64 {
        self.position.saturating_add(self.chunk.len.into())
    }

    /// Checks the bounds of an extent that was read from the store, for a file of `size` bytes.
    pub fn is_valid(&self, slots: &Slots, size: u64) -> bool {
        let room = BLOCK_BYTES - (self.position % BLOCK_BYTES as u64) as usize;
        self.position.is_multiple_of(PIECE_BYTES as u64)
            && self.end() <= size
            && self.chunk.is_valid(slots, room)
    }
}

/// A range of chunks in one object, read with a single request.
pub(crate) struct Span {
    /// Indexes into the chunk list that was passed to [`spans`].
    pub chunks: Range<usize>,
    pub object: Object,
    /// The byte range in the object, including gaps between the chunks.
    pub bytes: Range<usize>,
}

/// Groups valid chunks that are sorted by location into spans of at most `bytes_max`.
pub(crate) fn spans(chunks: impl IntoIterator<Item = Chunk>, slots: &Slots, bytes_max: usize) -> Vec<Span> {
    let mut spans = Vec::<Span>::new();
    let mut last_slot = None;
    for (at, chunk) in chunks.into_iter().enumerate() {
        let Some(object) = slots[chunk.slot as usize] else { continue };
        let start = object.start as usize + chunk.offset as usize;
        let end = start + chunk.stored_len as usize;
        match spans.last_mut() {
            Some(span) if last_slot == Some(chunk.slot) && end - span.bytes.start <= bytes_max => {
                span.chunks.end = at + 1;
                span.bytes.end = end.max(span.bytes.end);
            }
            _ => spans.push(Span { chunks: at..at + 1, object, bytes: start..end }),
        }
        last_slot = Some(chunk.slot);
    }
    spans
}
