//! Saves, which are snapshots of a key's files, and their ids. A later save has a larger id.

use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use utoipa::ToSchema;

/// Identifies a writer of a key's files. Every later writer has a larger generation, in any cluster.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Generation {
    /// The store's epoch, which counts the clusters that have owned it, from 1.
    pub epoch: u64,
    /// The writer's fencing token in the cluster that owned the store.
    pub token: u64,
}

/// The id of a save, written as `EPOCH-TOKEN-SEQUENCE`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
#[serde(try_from = "String", into = "String")]
pub struct SaveId {
    pub generation: Generation,
    /// The writer's clock in Unix milliseconds, raised if needed to follow the previous attempt. A restarted
    /// drone therefore reuses no id, even if it cannot write a counter to its disk.
    pub sequence: u64,
}

impl SaveId {
    /// Returns the id of a new save. `previous` is the larger of its parent and the writer's last attempt.
    pub fn next(generation: Generation, previous: Option<Self>, wall_ms: u64) -> Self {
        let least =
            previous.filter(|id| id.generation == generation).map_or(0, |id| id.sequence.saturating_add(1));
        Self { generation, sequence: wall_ms.max(least) }
    }
}

impl fmt::Display for SaveId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}-{}", self.generation.epoch, self.generation.token, self.sequence)
    }
}

impl FromStr for SaveId {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        match text.trim().split('-').map(str::parse).collect::<Result<Vec<u64>, _>>().as_deref() {
            Ok(&[epoch, token, sequence]) => Ok(Self { generation: Generation { epoch, token }, sequence }),
            _ => Err(FieldError::new(
                "save",
                "must be an id from `holdfast files history`, such as 1-482-1798562518219",
            )),
        }
    }
}

impl TryFrom<String> for SaveId {
    type Error = FieldError;

    fn try_from(text: String) -> Result<Self, FieldError> {
        text.parse()
    }
}

impl From<SaveId> for String {
    fn from(id: SaveId) -> Self {
        id.to_string()
    }
}

/// The layout of a save in the store. `docs/internals/files-format.md` describes both layouts.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    Encode,
    Decode,
    ToSchema,
)]
pub enum SaveFormat {
    /// Each save has a full file listing. Every release that supports files reads this format.
    #[default]
    V1,
    /// The listing is a tree of pages that saves share, and data may be compressed.
    V2,
}

impl SaveFormat {
    /// Returns true for format 1, which is omitted from JSON to match releases without a `format` field.
    pub(crate) fn is_v1(&self) -> bool {
        *self == Self::V1
    }
}

/// Why a save was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SaveKind {
    /// The final save after a backend ended.
    End,
    /// The key resumed from the previous save, because its home drone was lost.
    Resume,
    /// An operator restored an earlier save.
    Restore,
    /// An operator imported an archive, or the files are a copy of another save.
    Import,
    /// An operator deleted the files. The save is empty.
    Delete,
    /// A save of a running backend, which was paused for the capture.
    Running,
}

/// One saved state of a key's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema)]
pub struct Save {
    /// The save's id, `EPOCH-TOKEN-SEQUENCE`. A later save has larger numbers.
    #[schema(value_type = String)]
    pub id: SaveId,
    /// Why the save was made.
    pub kind: SaveKind,
    /// When the content was captured, in milliseconds since 1970 by the capturing machine's clock.
    pub as_of_ms: u64,
    /// The total size of the files in bytes, not counting holes.
    pub bytes: u64,
    /// The number of files, directories and links.
    pub files: u64,
}

impl Save {
    /// Returns true if this is the final save of `generation`, with all of its writes.
    pub fn closes(&self, generation: Generation) -> bool {
        self.id.generation == generation && self.kind == SaveKind::End
    }

    /// Returns true if the save was imported from an archive, whose file owners mean nothing to a backend.
    /// Forks and rescued directories are imports too, but their `as_of_ms` differs from the time in their id.
    pub fn is_from_archive(&self) -> bool {
        self.kind == SaveKind::Import && self.as_of_ms == self.id.sequence
    }

    /// Returns true if the backend that was writing the files may have changed them again after this save.
    pub fn is_intermediate(&self) -> bool {
        matches!(self.kind, SaveKind::Running | SaveKind::Resume)
    }

    /// Returns true if this is the final save of the writer `generation`, or a save by a later writer.
    pub fn outdates(&self, generation: Generation) -> bool {
        self.id.generation > generation || self.closes(generation)
    }
}
