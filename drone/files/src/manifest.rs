//! The manifest object: a header, a summary, the tree, and the last blocks of the save.
//!
//! The summary has a checksum of its own, so that listing and collecting saves needs only the first few kilobytes.

use crate::error::{FilesError, Result};
use crate::store::{KeyStore, ObjectName};
use bincode::config::{Config, standard};
use bincode::{Decode, Encode};
use bytes::Bytes;
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::fmt::Display;
use std::ops::Range;

/// The most bytes of blocks in one object.
pub(crate) const PACK_BYTES: usize = 4 << 20;
/// How much of a manifest the first request reads if the blocks in it are not wanted.
pub(crate) const FIRST_READ_BYTES: usize = 256 << 10;
/// Limits the encoded tree and the memory that decoding it may claim. The largest tree that the limits allow takes 42 MiB.
pub(crate) const TREE_BYTES_MAX: usize = 48 << 20;
/// A longer summary takes a second request.
const USUAL_SUMMARY_BYTES: usize = 16 << 10;
const SUMMARY_BYTES_MAX: usize = 4 << 20;

const MAGIC: &[u8; 8] = b"HFFILES\n";
const VERSION: u32 = 1;
/// The magic, the checksum, the version and the summary's length. Every version must keep these.
const HEADER_BYTES: usize = 48;
const CHECKED_FROM: usize = 40;

/// What the writer of a save decides.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NewSave {
    /// Must never have been used before, not even by an attempt that failed.
    pub id: SaveId,
    pub kind: SaveKind,
    /// The save that this one follows.
    pub parent: Option<SaveId>,
    /// A child of the same parent that was uploaded and never committed. Its blocks are reused in place of the parent's.
    pub donor: Option<SaveId>,
    /// The last save that the cluster has committed, if the writer knows it. It is used only if the parent's manifest is damaged.
    pub logged_head: Option<Save>,
    /// Whether it may refer to the blocks of its parent. If not, it uploads every block.
    pub reuses: bool,
    /// The time of the capture, in milliseconds since 1970.
    pub now_ms: u64,
    /// For how long earlier saves are kept.
    pub keep_ms: u64,
}

/// An object that holds blocks.
#[derive(Debug, Clone, Copy, Encode, Decode)]
pub(crate) struct Object {
    pub save: SaveId,
    pub part: u32,
    /// Where its blocks begin, which is 0 in a pack.
    pub start: u32,
    /// The length of its blocks together. They reach to its end.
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

/// What a manifest holds besides its key and its saves.
pub(crate) struct Content {
    /// The other objects that the tree refers to by position. The position after the last one means `tail`.
    pub objects: Vec<Object>,
    pub tree: Bytes,
    pub tail: Bytes,
}

#[derive(Encode, Decode)]
struct Summary {
    namespace: String,
    name: String,
    save: Save,
    earlier: Vec<Save>,
    objects: Vec<Object>,
    tree_len: u32,
    tree_hash: [u8; 32],
    tail_len: u32,
}

/// A verified summary.
#[derive(Debug, Clone)]
pub(crate) struct Manifest {
    pub save: Save,
    /// The saves that this one keeps.
    pub earlier: Vec<Save>,
    /// The objects that its blocks refer to by position. The last one is the manifest itself.
    pub sources: Vec<Object>,
    /// Where the tree is in the manifest object.
    pub tree: Range<usize>,
    pub tree_hash: [u8; 32],
}

impl Manifest {
    fn new(summary: Summary, tree_start: usize) -> Self {
        let tree = tree_start..tree_start + summary.tree_len as usize;
        let Summary { save, earlier, objects: mut sources, tree_hash, tail_len, .. } = summary;
        sources.push(Object { save: save.id, part: 0, start: tree.end as u32, len: tail_len });
        Self { save, earlier, sources, tree, tree_hash }
    }

    /// All objects that the save needs, the manifest included.
    pub fn objects(&self) -> impl Iterator<Item = ObjectName> {
        self.sources.iter().map(Object::name)
    }
}

/// Encodes into a buffer of the exact size, since one that grows would briefly double a large tree.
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
    fn whole<T: Decode<()>>(bytes: &[u8], config: impl Config) -> Option<T> {
        let (value, read) = bincode::decode_from_slice(bytes, config).ok()?;
        (read == bytes.len()).then_some(value)
    }
    whole(bytes, standard().with_limit::<LIMIT>())
}

impl KeyStore {
    pub(crate) async fn manifest(&self, id: SaveId) -> Result<Manifest> {
        Ok(self.manifest_and_prefix(id, USUAL_SUMMARY_BYTES).await?.0)
    }

    /// Also returns the object's first `prefix_bytes`, which may save the caller further requests.
    pub(crate) async fn manifest_and_prefix(
        &self,
        id: SaveId,
        prefix_bytes: usize,
    ) -> Result<(Manifest, Bytes)> {
        let name = ObjectName { save: id, part: 0 };
        let damaged = |why| self.damaged(name, why);
        let prefix = self.get(name, Some(0..prefix_bytes as u64)).await?;
        if prefix.len() < HEADER_BYTES || !prefix.starts_with(MAGIC) {
            return Err(damaged("it is not a manifest"));
        }
        let number =
            |at: usize| u32::from_le_bytes([prefix[at], prefix[at + 1], prefix[at + 2], prefix[at + 3]]);
        let (version, summary_len) = (number(CHECKED_FROM), number(CHECKED_FROM + 4) as usize);
        if summary_len > SUMMARY_BYTES_MAX {
            return Err(damaged("its summary is too long"));
        }
        let tree_start = HEADER_BYTES + summary_len;
        let checked = self.read_range(name, &prefix, CHECKED_FROM..tree_start).await?;
        if blake3::hash(&checked) != prefix[MAGIC.len()..CHECKED_FROM] {
            return Err(damaged("its checksum does not match"));
        }
        if version > VERSION {
            return Err(FilesError::Invalid(format!(
                "save {id} has format version {version}, and this program reads up to {VERSION}; upgrade Holdfast here"
            )));
        }
        let summary = decode::<Summary, SUMMARY_BYTES_MAX>(&checked[HEADER_BYTES - CHECKED_FROM..])
            .filter(|summary| version == VERSION && summary.tree_len as usize <= TREE_BYTES_MAX)
            .ok_or_else(|| damaged("its summary is malformed"))?;
        if (summary.namespace.as_str(), summary.name.as_str()) != self.names() || summary.save.id != id {
            return Err(damaged("it belongs to another key or save"));
        }
        let manifest = Manifest::new(summary, tree_start);
        if manifest.sources.iter().any(|object| object.len as usize > PACK_BYTES) {
            return Err(damaged("it names an object that is too long"));
        }
        Ok((manifest, prefix))
    }

    /// Reads exactly that range of an object, without a request if the object's known `prefix` has it.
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
        content: Content,
    ) -> Result<Manifest> {
        let (Content { objects, tree, tail }, (namespace, name)) = (content, self.names());
        let summary = Summary {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            save,
            earlier,
            objects,
            tree_len: tree.len() as u32,
            tree_hash: blake3::hash(&tree).into(),
            tail_len: tail.len() as u32,
        };
        let encoded = encode(&summary)?;
        let checked = [&VERSION.to_le_bytes()[..], &(encoded.len() as u32).to_le_bytes(), &encoded].concat();
        let head = [&MAGIC[..], blake3::hash(&checked).as_bytes(), &checked].concat();
        self.put(ObjectName { save: save.id, part: 0 }, vec![head.into(), tree, tail]).await?;
        Ok(Manifest::new(summary, HEADER_BYTES + encoded.len()))
    }

    pub(crate) fn damaged(&self, object: ObjectName, why: impl Display) -> FilesError {
        let (ObjectName { save, part }, (_, key)) = (object, self.names());
        FilesError::Damaged(format!(
            "part {part} of save {save} of key {key:?} is damaged: {why}; put the object back, or choose another save \
             from `holdfast files history` for `holdfast files restore --save`"
        ))
    }
}
