use crate::added_fields::{decode_added_and_option, encode_added};
use crate::files::{SaveFormat, Usage};
use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::net::IpAddr;
use utoipa::ToSchema;

/// The results of a drone's self-checks. They change rarely, because each change is a log entry.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default)]
pub struct DroneCondition {
    /// Why the drone cannot start backends, such as a full disk. It is then chosen only as a last resort.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// The memory available for backends, in bytes: the drone's `--max-memory`, or else the machine's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_bytes: Option<u64>,
    /// Whether the memory limits of the drone's backends must not add up to more than `memory_bytes`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub limits_memory: bool,
    /// Whether the drone is under memory pressure. Other drones are then preferred.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_short_of_memory: bool,
    /// The IP address at which the drone's backends are reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub ip: Option<IpAddr>,
    /// The state of the drone's `--files-store`. A drone without one is never given keys that have files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub files: Option<Box<FilesCondition>>,
    /// Whether the drone runs with `--isolate-backends`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub isolates_backends: bool,
    /// The public addresses of the drone's machine, which isolated backends must not reach.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    #[schema(value_type = Vec<String>)]
    pub public_addresses: BTreeSet<IpAddr>,
    /// Whether the drone can provide a template's code to a backend.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mounts_code: bool,
}

impl DroneCondition {
    pub fn files_store(&self) -> Option<&str> {
        self.files.as_ref().map(|files| files.store.as_str())
    }

    /// Returns the URL of the store from which the drone can fetch templates' code.
    pub fn code_store(&self) -> Option<&str> {
        if self.mounts_code { self.files_store() } else { None }
    }

    pub fn files_format(&self) -> SaveFormat {
        self.files.as_ref().map_or(SaveFormat::V1, |files| files.format)
    }
}

impl Encode for DroneCondition {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let Self {
            problem,
            memory_bytes,
            limits_memory,
            is_short_of_memory,
            ip,
            files,
            isolates_backends,
            public_addresses,
            mounts_code,
        } = self;
        encode_added(&(*isolates_backends, public_addresses.clone()), encoder)?;
        problem.encode(encoder)?;
        encode_added(mounts_code, encoder)?;
        (memory_bytes, limits_memory, is_short_of_memory, ip, files).encode(encoder)
    }
}

impl<C> Decode<C> for DroneCondition {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let ((isolates_backends, public_addresses), problem) = decode_added_and_option(decoder)?;
        let (mounts_code, memory_bytes) = decode_added_and_option(decoder)?;
        let (limits_memory, is_short_of_memory, ip, files) = Decode::decode(decoder)?;
        Ok(Self {
            problem,
            memory_bytes,
            limits_memory,
            is_short_of_memory,
            ip,
            files,
            isolates_backends,
            public_addresses,
            mounts_code,
        })
    }
}

bincode::impl_borrow_decode!(DroneCondition);

/// The state of a drone's store for files, as the drone reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct FilesCondition {
    /// The URL of the store.
    pub store: String,
    /// Why the drone cannot use the store. It still starts the keys whose files it has locally.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
    /// How many key directories with unsaved changes the drone has set aside for an operator to recover.
    #[serde(default)]
    pub set_aside: u32,
    /// The newest save format that the drone can read.
    #[serde(default, skip_serializing_if = "SaveFormat::is_v1")]
    pub format: SaveFormat,
    /// Whether the drone lacks inotify watches. Saving a large directory then pauses its backend for a scan.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub lacks_watches: bool,
    /// Why the drone cannot delete old saves from the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub collection_problem: Option<String>,
    /// Roughly how many more bytes of keys' files fit on the drone's disk. Absent if space is ample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room_bytes: Option<u64>,
    /// Roughly how many more files fit on the drone's disk. Absent if inodes are ample.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room_files: Option<u64>,
}

impl FilesCondition {
    /// Returns true if `usage` fits on the drone's disk, and the disk is not already full.
    pub fn has_room_for(&self, usage: Usage) -> bool {
        self.room_bytes.is_none_or(|room| room >= usage.bytes.max(1))
            && self.room_files.is_none_or(|room| room >= usage.files.max(1))
    }

    /// Returns the condition without the fields that format levels below 4 cannot store.
    #[must_use]
    pub fn without_level_4_fields(&self) -> Self {
        Self {
            store: self.store.clone(),
            problem: self.problem.clone(),
            set_aside: self.set_aside,
            ..Self::default()
        }
    }
}

impl Encode for FilesCondition {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        let Self {
            store,
            problem,
            set_aside,
            format,
            lacks_watches,
            collection_problem,
            room_bytes,
            room_files,
        } = self;
        store.encode(encoder)?;
        encode_added(
            &(*format, *lacks_watches, collection_problem.clone(), *room_bytes, *room_files),
            encoder,
        )?;
        (problem, set_aside).encode(encoder)
    }
}

impl<C> Decode<C> for FilesCondition {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let store = String::decode(decoder)?;
        let ((format, lacks_watches, collection_problem, room_bytes, room_files), problem) =
            decode_added_and_option(decoder)?;
        let set_aside = u32::decode(decoder)?;
        Ok(Self {
            store,
            problem,
            set_aside,
            format,
            lacks_watches,
            collection_problem,
            room_bytes,
            room_files,
        })
    }
}

bincode::impl_borrow_decode!(FilesCondition);
