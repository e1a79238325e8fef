//! The names of saves, which are also their order.

use crate::field_error::FieldError;
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use utoipa::ToSchema;

/// Who wrote a key's files. Every later writer has a larger one, in whichever cluster.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
pub struct Generation {
    /// Counts the clusters that have owned the store, from 1.
    pub epoch: u64,
    /// A fencing token of that cluster.
    pub token: u64,
}

/// As text, `EPOCH-TOKEN-SEQUENCE`.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Encode, Decode,
)]
#[serde(try_from = "String", into = "String")]
pub struct SaveId {
    pub generation: Generation,
    /// When it was made, in milliseconds since 1970 by its writer's clock, unless that would not be after the previous attempt. So a
    /// restarted drone reuses no name, although it may be unable to write a counter to its disk.
    pub sequence: u64,
}

impl SaveId {
    /// The id of a new save. `previous` is the larger of its parent and the writer's last attempt.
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

/// The layout of a save in the store. `docs/internals/files-format.md` describes both.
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
    /// Every release with files reads it. Each save has the whole listing.
    #[default]
    V1,
    /// The listing is a tree of pages that saves share, and data may be compressed.
    V2,
}

impl SaveFormat {
    /// JSON leaves this format out, as the releases do that know no other.
    pub(crate) fn is_v1(&self) -> bool {
        *self == Self::V1
    }
}

/// Why a save was made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum SaveKind {
    /// A backend has ended.
    End,
    /// The key has gone on from the previous save, since its home was lost.
    Resume,
    /// An operator has restored an earlier save.
    Restore,
    /// An operator has imported an archive, or the files are a copy of another save.
    Import,
    /// An operator has deleted the files. It is empty.
    Delete,
    /// A backend was running, and was stopped for the capture.
    Running,
}

/// One saved state of a key's directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, Encode, Decode, ToSchema)]
pub struct Save {
    /// `EPOCH-TOKEN-SEQUENCE`. A later save has larger numbers.
    #[schema(value_type = String)]
    pub id: SaveId,
    /// Why it was made.
    pub kind: SaveKind,
    /// When its content was captured, in milliseconds since 1970 by the clock of the machine that did so.
    pub as_of_ms: u64,
    /// The size of its files together, without holes.
    pub bytes: u64,
    /// The number of its files, directories and links.
    pub files: u64,
}

impl Save {
    /// Whether it has all that was written in that generation.
    pub fn closes(&self, generation: Generation) -> bool {
        self.id.generation == generation && self.kind == SaveKind::End
    }

    /// Whether its content is that of an archive, whose owners mean nothing to a backend. Forks and rescued
    /// working copies have the same kind, but are dated by the save that they copy, and not by their own id.
    pub fn is_from_archive(&self) -> bool {
        self.kind == SaveKind::Import && self.as_of_ms == self.id.sequence
    }

    /// Whether the backend of its generation may have written more afterwards.
    pub fn is_intermediate(&self) -> bool {
        matches!(self.kind, SaveKind::Running | SaveKind::Resume)
    }

    /// Whether it closes that generation, or belongs to a later one.
    pub fn outdates(&self, generation: Generation) -> bool {
        self.id.generation > generation || self.closes(generation)
    }
}
