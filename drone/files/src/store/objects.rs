//! The names of a store's objects, and the requests that every kind of store serves.
//!
//! This layout is part of the stored format. Numbers have 20 digits, so that names sort numerically.
//!
//! ```text
//! owners/EPOCH-CLUSTER                      a cluster's claim to the prefix
//! probes/DATA_ID                            written by a drone to show that it can write
//! keys/NAME-HASH/EPOCH-TOKEN-SEQUENCE       the manifest of a save
//! keys/NAME-HASH/EPOCH-TOKEN-SEQUENCE.PART  a pack of that save, counted from 1
//! controllers/                              backups of the controllers, in the target of `holdfast files backup`
//! generations/                              the index of such a target
//! ```
//!
//! `NAME` is the start of the key's name, for readability. `HASH` identifies the key: the first 128 bits, in
//! hex, of the BLAKE3 hash of the namespace's length (8 bytes, little-endian), the namespace and the name.

use crate::store::error::Result;
use async_trait::async_trait;
use bincode::{Decode, Encode};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use holdfast_types::files::{Generation, SaveId};
use std::fmt;
use std::ops::Range;

pub const KEYS: &str = "keys";
/// The file that marks a directory as a controller's replica of the built-in store.
pub const COPY_MARKER: &str = "keys/COPY";
/// The size limit of one read. No object that Holdfast writes is larger.
pub(crate) const READ_BYTES_MAX: u64 = 256 << 20;
const READABLE_NAME_CHARS_MAX: usize = 24;
const SIZE_REQUESTS_MAX: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub enum Folder {
    Owners,
    Probes,
    Controllers,
    Key { namespace: String, name: String },
    Generations,
}

impl Folder {
    /// Returns the folder's path, relative to the store's prefix.
    pub fn path(&self) -> String {
        let (namespace, name) = match self {
            Self::Owners => return "owners".to_owned(),
            Self::Probes => return "probes".to_owned(),
            Self::Controllers => return "controllers".to_owned(),
            Self::Generations => return "generations".to_owned(),
            Self::Key { namespace, name } => (namespace, name),
        };
        let length = (namespace.len() as u64).to_le_bytes();
        let hash = blake3::hash(&[&length, namespace.as_bytes(), name.as_bytes()].concat()).to_hex();
        let safe = name.chars().map(|c| if c.is_ascii_alphanumeric() || c == '-' { c } else { '_' });
        let readable: String = safe.take(READABLE_NAME_CHARS_MAX).collect();
        format!("{KEYS}/{readable}-{}", &hash[..32])
    }
}

/// The name of an object of a save. Part 0 is the manifest, which may also hold file data that later saves
/// use. The other parts are packs of file data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectName {
    pub save: SaveId,
    pub part: u32,
}

impl ObjectName {
    /// Parses an object name. Accepts only the exact output of `Display`.
    pub fn parse(text: &str) -> Option<Self> {
        let (save, part) = text.split_once('.').unwrap_or((text, "0"));
        Some(Self { save: save.parse().ok()?, part: part.parse().ok()? }).filter(|it| it.to_string() == text)
    }
}

impl fmt::Display for ObjectName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SaveId { generation: Generation { epoch, token }, sequence } = self.save;
        write!(f, "{epoch:020}-{token:020}-{sequence:020}")?;
        if self.part == 0 { Ok(()) } else { write!(f, ".{}", self.part) }
    }
}

/// Concatenates `pieces`, without copying if only one of them is non-empty.
pub fn joined(mut pieces: Vec<Bytes>) -> Bytes {
    pieces.retain(|piece| !piece.is_empty());
    if let [only] = &pieces[..] { only.clone() } else { pieces.concat().into() }
}

/// The storage behind a [`crate::Store`]. `None` always means a missing object, never a failure.
#[async_trait]
pub trait Objects: Send + Sync {
    /// Writes an object, and returns once it is durable.
    async fn put(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()>;

    /// Writes the manifest that completes a save. Use [`Self::put`] for an older save's manifest that is
    /// copied only because a later save uses the chunks in it.
    async fn put_save(&self, folder: &Folder, name: &str, pieces: Vec<Bytes>) -> Result<()> {
        self.put(folder, name, pieces).await
    }

    /// Links objects of `from` into `to`, or returns false if the store would have to copy them. Each pair is
    /// (old name, new name). [`Self::put_save`] fails later if an object that its save needs was missing.
    async fn link(&self, _from: &Folder, _to: &Folder, _names: Vec<(String, String)>) -> Result<bool> {
        Ok(false)
    }

    /// Reads an object, or `range` of it. A range past the end is truncated.
    async fn get(&self, folder: &Folder, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>>;

    async fn size(&self, folder: &Folder, name: &str) -> Result<Option<u64>>;

    async fn sizes(&self, folder: &Folder, names: Vec<String>) -> Result<Vec<Option<u64>>> {
        let requests: Vec<_> = names.iter().map(|name| self.size(folder, name)).collect();
        futures::stream::iter(requests).buffered(SIZE_REQUESTS_MAX).try_collect().await
    }

    /// Lists the names and sizes of a folder's objects, in any order.
    async fn list(&self, folder: &Folder) -> Result<Vec<(String, u64)>>;

    /// Deletes an object. A missing object is not an error. The default does nothing, since each controller
    /// collects the garbage in its own replica of the built-in store.
    async fn delete(&self, _folder: &Folder, _name: &str) -> Result<()> {
        Ok(())
    }
}
