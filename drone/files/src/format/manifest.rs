//! The manifest object: a header, a summary, in format 1 the tree, and the last chunks of the save.
//!
//! The summary has its own checksum, so that listing and collecting saves read only the first kilobytes.

use crate::format::chunk::{Chunk, Object, PACK_BYTES, ZSTD_LEVEL};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::store::objects::{Folder, ObjectName};
use bincode::config::standard;
use bincode::{Decode, Encode};
use bytes::Bytes;
use holdfast_types::files::{Save, SaveFormat, SaveId, SaveKind};
use std::fmt::Display;
use std::ops::Range;

/// How much of a manifest the first request reads, if the caller does not need the file data in it.
pub(crate) const FIRST_READ_BYTES: usize = 256 << 10;
/// Limits the encoded tree and the memory for decoding it. The largest allowed tree takes 42 MiB.
pub(crate) const TREE_BYTES_MAX: usize = 48 << 20;
/// The size of the first read of a summary. A longer summary takes a second request.
const USUAL_SUMMARY_BYTES: usize = 16 << 10;
const SUMMARY_BYTES_MAX: usize = 4 << 20;

pub(crate) const DAMAGE_ADVICE: &str = "; put the object back, or choose another save from \
    `holdfast files history` for `holdfast files restore --save`";

const MAGIC: &[u8; 8] = b"HFFILES\n";
const VERSION_MAX: u32 = 2;
/// The header has the magic, checksum, version and summary length. No version may change this layout.
const HEADER_BYTES: usize = 48;
const CHECKED_FROM: usize = 40;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewSave {
    /// The new save's id. It must be unique: not even a failed attempt may have used it.
    pub id: SaveId,
    pub kind: SaveKind,
    pub parent: Option<SaveId>,
    /// An uploaded but uncommitted save with the same parent, whose data is reused instead of the parent's.
    pub donor: Option<SaveId>,
    /// The last committed save, if known. Keeps the parent in the history even if its manifest is damaged.
    pub logged_head: Option<Save>,
    /// Whether the save may refer to its parent's blocks. If false, every block is uploaded.
    pub reuses: bool,
    /// The format to write, unless the parent's is higher. Imports and empty saves use format 1, and copies
    /// use the format of their source.
    pub format: SaveFormat,
    /// The time of the capture, in milliseconds since 1970.
    pub now_ms: u64,
    pub keep_ms: u64,
}

impl NewSave {
    /// Describes a save of format 1 that reuses its parent's blocks.
    pub fn new(id: SaveId, kind: SaveKind, parent: Option<SaveId>, now_ms: u64, keep_ms: u64) -> Self {
        let format = SaveFormat::V1;
        Self { id, kind, parent, donor: None, logged_head: None, reuses: true, format, now_ms, keep_ms }
    }
}

/// The listing of a new save, with the objects that it refers to.
pub(crate) enum NewListing {
    /// Format 1. The object index `objects.len()` refers to the chunks at the end of the manifest itself.
    Whole { objects: Vec<Object>, tree: Bytes },
    /// Format 2. Chunks refer to objects by index in `slots`. `slots[tail_slot]` is `None`, and stands for
    /// the manifest object itself.
    Paged { slots: Vec<Option<Object>>, tail_slot: u32, index: Vec<Chunk> },
}

#[derive(Encode, Decode)]
struct Summary<Rest> {
    namespace: String,
    name: String,
    save: Save,
    earlier: Vec<Save>,
    rest: Rest,
}

#[derive(Encode, Decode)]
struct WholeSummary {
    objects: Vec<Object>,
    tree_len: u32,
    tree_hash: [u8; 32],
    tail_len: u32,
}

#[derive(Encode, Decode)]
struct PagedSummary {
    slots: Vec<Option<Object>>,
    tail_slot: u32,
    tail_len: u32,
    index: Vec<Chunk>,
}

#[derive(Debug, Clone)]
pub(crate) enum Listing {
    /// Format 1: the listing is in this range of the manifest object.
    Whole { range: Range<usize>, hash: [u8; 32] },
    /// Format 2: the listing's index pages.
    Paged(Vec<Chunk>),
}

/// A manifest's verified summary.
#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub save: Save,
    /// The earlier saves that this save retains.
    pub earlier: Vec<Save>,
    /// The objects that the save's chunks refer to by index, including the manifest.
    pub slots: Vec<Option<Object>>,
    pub own: Object,
    pub listing: Listing,
}

impl Manifest {
    /// Converts a format 1 summary that ends at the offset `end`.
    fn of_whole(Summary { save, earlier, rest, .. }: Summary<WholeSummary>, end: usize) -> Option<Self> {
        let range = end..end + Some(rest.tree_len as usize).filter(|len| *len <= TREE_BYTES_MAX)?;
        let own = Object { save: save.id, part: 0, start: range.end as u32, len: rest.tail_len };
        let slots = rest.objects.into_iter().chain([own]).map(Some).collect();
        Some(Self { save, earlier, slots, own, listing: Listing::Whole { range, hash: rest.tree_hash } })
    }

    fn of_paged(Summary { save, earlier, rest, .. }: Summary<PagedSummary>, end: usize) -> Option<Self> {
        let PagedSummary { mut slots, tail_slot, tail_len, index } = rest;
        let own = Object { save: save.id, part: 0, start: end as u32, len: tail_len };
        *slots.get_mut(tail_slot as usize).filter(|slot| slot.is_none())? = Some(own);
        Some(Self { save, earlier, slots, own, listing: Listing::Paged(index) })
    }

    pub fn objects(&self) -> impl Iterator<Item = ObjectName> {
        self.slots.iter().flatten().map(Object::name)
    }

    pub fn name(&self) -> ObjectName {
        self.own.name()
    }
}

fn compress_summary(encoded: &[u8]) -> Result<Bytes> {
    let frame = zstd::bulk::compress(encoded, ZSTD_LEVEL);
    let frame = frame.map_err(|error| FilesError::Invalid(format!("cannot compress a manifest: {error}")))?;
    Ok([&(encoded.len() as u32).to_le_bytes()[..], &frame].concat().into())
}

fn decompress_summary(stored: &[u8]) -> Option<Vec<u8>> {
    let (len, frame) = stored.split_first_chunk()?;
    let len = Some(u32::from_le_bytes(*len) as usize).filter(|len| *len <= SUMMARY_BYTES_MAX)?;
    zstd::bulk::decompress(frame, len).ok().filter(|summary| summary.len() == len)
}

/// A manifest's summary always ends within this many bytes.
pub const SUMMARY_END_MAX: u64 = (HEADER_BYTES + SUMMARY_BYTES_MAX) as u64;

/// Returns the key and the save that a manifest names, unless its summary is damaged or incomplete.
pub fn identify_manifest(bytes: &[u8]) -> Option<(Folder, Save)> {
    let number = |at: usize| Some(u32::from_le_bytes(*bytes.get(at..)?.first_chunk()?));
    let checked = bytes.get(CHECKED_FROM..HEADER_BYTES + number(CHECKED_FROM + 4)? as usize)?;
    if blake3::hash(checked) != bytes[MAGIC.len()..CHECKED_FROM] {
        return None;
    }
    let stored = &checked[HEADER_BYTES - CHECKED_FROM..];
    let encoded = if number(CHECKED_FROM)? == 1 { stored.to_vec() } else { decompress_summary(stored)? };
    let config = standard().with_limit::<SUMMARY_BYTES_MAX>();
    let ((namespace, name, save), _) = bincode::decode_from_slice(&encoded, config).ok()?;
    Some((Folder::Key { namespace, name }, save))
}

/// Encodes into a buffer of the exact size, since growing a buffer would briefly double its memory.
pub(crate) fn encode(value: &impl Encode) -> Result<Bytes> {
    let failed = |error| FilesError::Invalid(format!("cannot encode a manifest: {error}"));
    let mut size = bincode::enc::write::SizeWriter::default();
    bincode::encode_into_writer(value, &mut size, standard()).map_err(failed)?;
    let mut bytes = vec![0; size.bytes_written];
    bincode::encode_into_slice(value, &mut bytes, standard()).map_err(failed)?;
    Ok(bytes.into())
}

/// Decodes all of `bytes`, and allocates at most `LIMIT` bytes for it.
pub(crate) fn decode<T: Decode<()>, const LIMIT: usize>(bytes: &[u8]) -> Option<T> {
    let (value, read) = bincode::decode_from_slice(bytes, standard().with_limit::<LIMIT>()).ok()?;
    (read == bytes.len()).then_some(value)
}

impl KeyStore {
    pub(crate) async fn manifest(&self, id: SaveId) -> Result<Manifest> {
        Ok(self.manifest_and_prefix(id, USUAL_SUMMARY_BYTES).await?.0)
    }

    /// Reads a manifest, and also returns its first `prefix_bytes`, which may spare further requests.
    pub(crate) async fn manifest_and_prefix(
        &self,
        id: SaveId,
        prefix_bytes: usize,
    ) -> Result<(Manifest, Bytes)> {
        let prefix = self.get(ObjectName { save: id, part: 0 }, Some(0..prefix_bytes as u64)).await?;
        Ok((self.manifest_of(id, &prefix).await?, prefix))
    }

    /// Verifies the manifest that begins with `prefix`, and fetches the rest of the summary if needed.
    pub(crate) async fn manifest_of(&self, id: SaveId, prefix: &Bytes) -> Result<Manifest> {
        let name = ObjectName { save: id, part: 0 };
        let damaged = |why| self.damaged(name, why);
        if prefix.len() < HEADER_BYTES || !prefix.starts_with(MAGIC) {
            return Err(damaged("it is not a manifest"));
        }
        let number =
            |at: usize| u32::from_le_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]);
        let version = number(CHECKED_FROM);
        let summary_len = number(CHECKED_FROM + 4) as usize;
        if summary_len > SUMMARY_BYTES_MAX {
            return Err(damaged("its summary is too long"));
        }
        let end = HEADER_BYTES + summary_len;
        let checked = self.read_range(name, prefix, CHECKED_FROM..end).await?;
        if blake3::hash(&checked) != prefix[MAGIC.len()..CHECKED_FROM] {
            return Err(damaged("its checksum does not match"));
        }
        if version > VERSION_MAX {
            return Err(FilesError::Invalid(format!(
                "save {id} has format version {version}, and this program reads up to {VERSION_MAX}; upgrade Holdfast here"
            )));
        }
        let stored = &checked[HEADER_BYTES - CHECKED_FROM..];
        let manifest = match version {
            1 => self.own_summary(id, stored)?.and_then(|summary| Manifest::of_whole(summary, end)),
            2 => match decompress_summary(stored) {
                Some(encoded) => {
                    self.own_summary(id, &encoded)?.and_then(|summary| Manifest::of_paged(summary, end))
                }
                None => None,
            },
            _ => None,
        };
        let manifest = manifest.ok_or_else(|| damaged("its summary is malformed"))?;
        if manifest.slots.iter().flatten().any(|object| object.len as usize > PACK_BYTES) {
            return Err(damaged("it names an object that is too long"));
        }
        Ok(manifest)
    }

    /// Decodes a summary, or returns `None` if it is malformed. Fails if it is of another key or save.
    fn own_summary<Rest: Decode<()>>(&self, id: SaveId, encoded: &[u8]) -> Result<Option<Summary<Rest>>> {
        match decode::<Summary<Rest>, SUMMARY_BYTES_MAX>(encoded) {
            Some(it) if (it.namespace.as_str(), it.name.as_str()) != self.names() || it.save.id != id => {
                Err(self.damaged(ObjectName { save: id, part: 0 }, "it belongs to another key or save"))
            }
            summary => Ok(summary),
        }
    }

    fn summary<Rest>(&self, save: Save, earlier: Vec<Save>, rest: Rest) -> Summary<Rest> {
        let (namespace, name) = self.names();
        Summary { namespace: namespace.to_owned(), name: name.to_owned(), save, earlier, rest }
    }

    /// Reads exactly `range` of an object, from the already fetched `prefix` if possible.
    pub(crate) async fn read_range(
        &self,
        name: ObjectName,
        prefix: &Bytes,
        range: Range<usize>,
    ) -> Result<Bytes> {
        if range.end <= prefix.len() {
            return Ok(prefix.slice(range));
        }
        let bytes = self.get(name, Some(range.start as u64..range.end as u64)).await?;
        if bytes.len() == range.len() { Ok(bytes) } else { Err(self.damaged(name, "it is too short")) }
    }

    pub(crate) async fn put_manifest(
        &self,
        save: Save,
        earlier: Vec<Save>,
        listing: NewListing,
        tail: Bytes,
    ) -> Result<Manifest> {
        let tail_len = tail.len() as u32;
        let (version, stored, tree, manifest) = match listing {
            NewListing::Whole { objects, tree } => {
                let tree_hash = blake3::hash(&tree).into();
                let rest = WholeSummary { objects, tree_len: tree.len() as u32, tree_hash, tail_len };
                let summary = self.summary(save, earlier, rest);
                let stored = encode(&summary)?;
                let manifest = Manifest::of_whole(summary, HEADER_BYTES + stored.len());
                (1u32, stored, tree, manifest)
            }
            NewListing::Paged { slots, tail_slot, index } => {
                let summary = self.summary(save, earlier, PagedSummary { slots, tail_slot, tail_len, index });
                let stored = compress_summary(&encode(&summary)?)?;
                let manifest = Manifest::of_paged(summary, HEADER_BYTES + stored.len());
                (2, stored, Bytes::new(), manifest)
            }
        };
        let manifest = manifest.ok_or_else(|| FilesError::Invalid("cannot encode a manifest".into()))?;
        let checked = [&version.to_le_bytes()[..], &(stored.len() as u32).to_le_bytes(), &stored].concat();
        let head = [&MAGIC[..], blake3::hash(&checked).as_bytes(), &checked].concat();
        self.put_save(manifest.name(), vec![head.into(), tree, tail]).await?;
        Ok(manifest)
    }

    pub(crate) fn damaged(&self, object: ObjectName, why: impl Display) -> FilesError {
        let (ObjectName { save, part }, (_, key)) = (object, self.names());
        FilesError::Damaged(format!(
            "part {part} of save {save} of key {key:?} is damaged: {why}{DAMAGE_ADVICE}"
        ))
    }
}
