//! A template's code: the bodies of `/ctrl/templates/{name}/code`, and the jobs of drones.

use crate::exec::base64;
use crate::files_socket::FilesFailure;
pub use holdfast_types::files::{CODE_NAMESPACE, Code, code_key, is_code_key};
use holdfast_types::files::{Save, SaveId};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;
use std::collections::BTreeMap;
use std::time::Duration;
use utoipa::ToSchema;

/// Where a backend sees its template's code.
pub const CODE_DIR: &str = "/run/holdfast-code";
/// The route of the objects of a template's code.
pub const CODE_OBJECT_PATH: &str = "/ctrl/templates/{name}/code/object";
/// Maximum bytes of an object in one [`CodeJob`] or [`CodeReply`].
pub const PIECE_BYTES_MAX: usize = 512 << 10;
/// Largest object of a code upload, in bytes. A pack of file data has 4 MiB, and a manifest at most 8 MiB.
pub const CODE_OBJECT_BYTES_MAX: usize = 9 << 20;
/// Maximum number of objects in one [`CodeReply::Listing`].
pub const LISTED_OBJECTS_MAX: usize = 4096;
/// How long a drone waits for a download before it responds with [`CodeReply::Fetching`].
pub const FETCH_WAIT: Duration = Duration::from_secs(2);

/// Deserialises a template's `code` field: the id of uploaded code, or `null` or `false` for no code.
pub(crate) fn read_id<'de, D: Deserializer<'de>>(from: D) -> Result<Option<SaveId>, D::Error> {
    let expected = "code must be null, or an id from `holdfast templates show`; `--code DIR` uploads code";
    match Value::deserialize(from)? {
        Value::Null | Value::Bool(false) => Ok(None),
        id => SaveId::deserialize(id).map(Some).map_err(|_| D::Error::custom(expected)),
    }
}

/// The response to POST `/ctrl/templates/{name}/code/upload`. Uploading code locks no key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CodeUpload {
    /// The id of the save that will hold the code. Its last number is the controller's Unix time in ms.
    #[schema(value_type = String)]
    pub id: SaveId,
    /// The save of the template's last uploaded code, which is the parent of the new one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub head: Option<Save>,
    /// Whether the previous upload, `head`, can be reused: the new save may share its objects, and unchanged
    /// code may keep its id. If false, everything must be uploaded.
    pub reuses: bool,
}

/// POST `/ctrl/templates/{name}/code/commit`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CodeCommit {
    /// The uploaded save, of kind `import`.
    pub save: Save,
}

/// The response to POST `/ctrl/templates/{name}/code/fetch`: the download status of each eligible drone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CodeFetch {
    /// The drones that have the code.
    pub ready: Vec<String>,
    /// The drones that are still downloading the code, with the bytes received so far.
    pub pending: BTreeMap<String, u64>,
    /// The drones whose download failed, with the error. The next request retries them.
    pub failed: BTreeMap<String, String>,
}

/// A controller's request to a drone about a template's code, in the [`crate::bulk`] encoding. Sent only to
/// drones that announce the `mounts_code` capability.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CodeJob {
    /// Downloads this version, unless it is cached or in progress. The download continues after the reply.
    Fetch(Code),
    /// Reads a byte range of one of a template's code objects.
    Get {
        /// The template's name.
        template: String,
        /// The object's name.
        object: String,
        /// The offset of the first byte, which may be beyond the object's end.
        start: u64,
        /// The number of bytes, at most [`PIECE_BYTES_MAX`]. With 0, only the size is read.
        len: u64,
    },
    /// Accepts a piece of an object, and writes the object to the store once it is complete.
    Put(ObjectPiece),
    /// Lists up to [`LISTED_OBJECTS_MAX`] of a template's code objects whose names sort after `after`.
    List {
        /// The template's name.
        template: String,
        /// The last name of the previous page; empty for the first page.
        after: String,
    },
}

/// One piece of an object upload. Pieces are sent in order, each after the reply to the previous one. A
/// transfer may be abandoned at any point.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ObjectPiece {
    /// A random id shared by all pieces of one upload attempt.
    pub transfer: u64,
    /// The template's name.
    pub template: String,
    /// The object's name.
    pub object: String,
    /// The size of the whole object, at most [`CODE_OBJECT_BYTES_MAX`].
    pub size: u64,
    /// The position of `data` in the object.
    pub offset: u64,
    /// The piece's bytes, at most [`PIECE_BYTES_MAX`].
    #[serde(with = "base64")]
    pub data: Vec<u8>,
}

/// The result of a [`CodeJob`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum CodeReply {
    /// The drone has the requested code, or has accepted the piece. The last piece makes the object durable.
    Done {},
    /// The download is still in progress after [`FETCH_WAIT`].
    Fetching {
        /// The bytes downloaded so far.
        bytes: u64,
    },
    /// The requested range, truncated at the object's end. A missing object is [`FilesFailure::NotFound`].
    Object {
        /// The size of the whole object.
        size: u64,
        /// The bytes of the range.
        #[serde(with = "base64")]
        data: Vec<u8>,
    },
    /// Object sizes by name.
    Listing(BTreeMap<String, u64>),
}

/// The response to a [`CodeJob`].
pub type CodeResult = Result<CodeReply, FilesFailure>;
