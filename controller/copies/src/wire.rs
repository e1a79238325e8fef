//! The requests and replies between replicas, and their framing.
//!
//! A frame is the request's number (8 bytes), the lengths of a message and of a payload (4 bytes each, all
//! little-endian), the message in [`holdfast_tables::codec`], and the payload. Variants may only be appended.

use crate::error::ReplicaError;
use bincode::{Decode, Encode};
use bytes::Bytes;
use holdfast_files::Folder;
use holdfast_tables::codec::{DECODED_BYTES_MAX, OneVersion, decode, encode};
use holdfast_types::files::{DirectoryId, RecordedVoters, SaveId};
use std::io;
use std::ops::Range;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufWriter};
use tokio::sync::mpsc::UnboundedReceiver;

/// The largest transfer that counts as small. Larger ones use separate connections, threads and memory, so
/// that small saves never wait for them.
pub const SMALL_BYTES_MAX: usize = 512 << 10;
/// Maximum size of an object. The largest manifest of format 1 fits.
pub const OBJECT_BYTES_MAX: usize = 64 << 20;
/// Frames that are ready together share one write and one read, up to this size.
pub(crate) const BUFFER_BYTES: usize = 64 << 10;

impl OneVersion for Request {}
impl OneVersion for Reply {}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Request {
    Put {
        folder: Folder,
        name: String,
    },
    /// Makes the replica fetch any objects of a save that it lacks. The payload is the manifest, or empty.
    Complete {
        folder: Folder,
        save: SaveId,
    },
    /// Reads an object. An empty `range` asks only for the size.
    Get {
        folder: Folder,
        name: String,
        range: Option<Range<u64>>,
    },
    List {
        folder: Folder,
    },
    Report,
    /// Lists one page of the keys whose folder paths sort after `after`.
    Keys {
        after: String,
    },
    /// Hard-links into `to` the objects of `from` that the replica has. Each pair is (old name, new name).
    Link {
        from: Folder,
        to: Folder,
        names: Vec<(String, String)>,
    },
    /// Protects a save that a client is reading from garbage collection, as it may switch to this replica.
    Reading {
        folder: Folder,
        name: String,
        offset: u64,
    },
    /// Begins a scrub from the first key, at full speed.
    Verify,
    ScrubReport,
}

impl Request {
    pub fn size_class(&self, payload: &Bytes) -> SizeClass {
        match self {
            Self::Get { range, .. } => SizeClass::of_read(range.as_ref()),
            Self::Keys { .. } => SizeClass::Bulk,
            _ => SizeClass::of(payload),
        }
    }
}

/// Selects the connections and threads that serve a request. See [`SMALL_BYTES_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SizeClass {
    Small,
    Bulk,
}

impl SizeClass {
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() > SMALL_BYTES_MAX { Self::Bulk } else { Self::Small }
    }

    pub fn of_read(range: Option<&Range<u64>>) -> Self {
        if is_bulk_read(range) { Self::Bulk } else { Self::Small }
    }
}

pub fn is_bulk_read(range: Option<&Range<u64>>) -> bool {
    range.is_none_or(|range| range.end.saturating_sub(range.start) > SMALL_BYTES_MAX as u64)
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub(crate) enum Reply {
    Refused(ReplicaError),
    /// The object is durable in this directory.
    Stored(DirectoryId),
    /// The object's size and integrity. The payload is the requested range.
    Object(u64, Integrity),
    /// This directory lacks the object.
    Lacks(DirectoryId),
    Listing {
        objects: Vec<(String, u64)>,
        was_complete: bool,
    },
    Report(Box<Report>),
    /// A page of keys, each with the id of its newest manifest. `next` is `None` on the last page.
    Keys {
        keys: Vec<(Folder, SaveId)>,
        next: Option<String>,
    },
    Done,
    ScrubReport {
        is_verifying: bool,
        repaired_objects: u64,
    },
}

/// The result of verifying an object's checksum, ordered from worst to best.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) enum Integrity {
    Damaged,
    /// The object has no checksum, as after `cp -r`.
    Unknown,
    Good,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Report {
    /// The id of the member's files directory, or `None` if the member does not have one open.
    pub directory: Option<DirectoryId>,
    pub voters: Option<RecordedVoters>,
    /// The latest epoch in which any cluster owned the directory. `foreign_epoch` counts only other clusters.
    pub epoch: u64,
    pub foreign_epoch: u64,
    pub progress: Progress,
    pub bytes: u64,
    pub room_bytes: u64,
    pub damaged_objects: u64,
    pub problem: Option<String>,
    pub has_checksums: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct Progress {
    /// A log index. The replica has every save up to it, or a later save of the same key, except lost saves.
    pub complete: u64,
    pub lacking_keys: u64,
    pub lacking_bytes: u64,
    pub lost_keys: u64,
    /// The names of the first few lost keys.
    pub lost: Vec<String>,
}

pub(crate) struct Frame<T> {
    pub number: u64,
    pub message: T,
    pub payload: Bytes,
}

impl<T: OneVersion> Frame<T> {
    pub async fn write_queued(
        mut queue: UnboundedReceiver<Self>,
        to: impl AsyncWrite + Unpin,
    ) -> io::Result<()> {
        let mut to = BufWriter::with_capacity(BUFFER_BYTES, to);
        while let Some(Self { number, message, payload }) = queue.recv().await {
            let message = encode(&message);
            to.write_u64_le(number).await?;
            to.write_u32_le(message.len() as u32).await?;
            to.write_u32_le(payload.len() as u32).await?;
            to.write_all(&message).await?;
            to.write_all(&payload).await?;
            if queue.is_empty() {
                to.flush().await?;
            }
        }
        Ok(())
    }

    pub async fn read(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Self> {
        let number = from.read_u64_le().await?;
        let message_len = from.read_u32_le().await? as usize;
        let payload_len = from.read_u32_le().await? as usize;
        if message_len > DECODED_BYTES_MAX || payload_len > OBJECT_BYTES_MAX {
            return Err(io::Error::other("a frame is too long"));
        }
        let mut bytes = vec![0; message_len + payload_len];
        from.read_exact(&mut bytes).await?;
        let message = decode(&bytes[..message_len]).map_err(io::Error::other)?;
        Ok(Self { number, message, payload: Bytes::from(bytes).slice(message_len..) })
    }
}
