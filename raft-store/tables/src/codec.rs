//! The encoding of records and messages: a version byte, then standard bincode. Tests pin the bytes.
//!
//! During a rolling upgrade, members of two adjacent releases apply the same log, and must write the same
//! bytes (invariant 10). The *format level* makes them agree: a replicated number that says which commands,
//! layouts, tables and rules every member understands. An operator raises it once all members are upgraded.
//!
//! A cluster serves only from [`FORMAT_LEVEL_MIN`] on, so proposers and readers check for no earlier level. Programs still read every
//! layout that was ever stored, and `apply` keeps the rules of every level for old logs ([`crate::old_levels`]).
//!
//! # How to change a format
//!
//! A change takes effect at the first unreleased level. Give it a `FORMAT_LEVEL_…` constant in this file.
//!
//! - **A field of a command** is appended with its level to the `extensible!` list beside its struct. Its default value must mean
//!   what the command meant without it. If a struct gets its first such list, keep reading its earlier layout.
//! - **A field of a record.** A last field that is `None`, `false` or 0 below the new level needs only `appended_field!`. For any
//!   other, keep the old struct under another name and implement [`Format`]: write the old struct below the new level, and read both.
//!   Below that level the field must keep the value with which an old record is read. A type that is only a part of others marks its
//!   new layout itself, as `added_fields.rs` in `holdfast-types` does.
//! - **A variant** is appended to its enum, and `Command::level` names its level. Below it, `apply` refuses
//!   the variant. So does `Store::propose`, because a leader that cannot decode it leaves the outcome
//!   unknown.
//! - **A table** is appended to [`crate::Table`], and is written only from the new level on.
//! - **A changed rule** of `apply` must check the current format level.
//! - **A message** between members depends on the *peer protocol* of its connection instead: see `raft-store`'s `transport::wire`.

use crate::state_error::{StateError, damaged};
use bincode::config::{Config, Configuration, Limit, LittleEndian, Varint, standard};
use bincode::error::DecodeError;
use bincode::{Decode, Encode};
use holdfast_types::files::FilesRecord;
use std::cell::Cell;
use std::fmt::Display;

pub const PROGRAM: &str = env!("CARGO_PKG_VERSION");
/// The format level that is in force until a cluster is formed.
pub const FORMAT_LEVEL_FIRST: u32 = 1;
/// The lowest format level at which a cluster serves requests. A cluster below it raises its level first.
pub const FORMAT_LEVEL_MIN: u32 = 6;
pub const FORMAT_LEVEL_MAX: u32 = 7;
/// From this level on, a restored cluster stops when it learns that the original cluster is still serving.
pub const FORMAT_LEVEL_YIELDS: u32 = 7;
/// From this level on, starting a key that has files is refused unless the request asks for files.
pub const FORMAT_LEVEL_REQUIRED_FILES: u32 = 7;
/// From this level on, a key's files can be rolled back after a failed first start with a template version,
/// even if they were imported or restored. The key cannot start again until its files have been restored.
pub const FORMAT_LEVEL_LASTING_UNDOS: u32 = 7;
/// From this level on, access tokens can have the role `lock`.
pub const FORMAT_LEVEL_LOCK_ROLE: u32 = 7;
/// From this level on, only the template that last used a key's files may start with them.
pub const FORMAT_LEVEL_OWNED_FILES: u32 = 7;
/// From this level on, a tenant may start only templates granted to it, and may not run its own commands
/// where it could read those templates' secrets.
pub const FORMAT_LEVEL_GRANTS: u32 = 7;
/// From this level on, the event that frees a lock names its holder, and says how the lock ended.
pub const FORMAT_LEVEL_LOCK_ENDS: u32 = 7;
/// From this level on, a `lost` backend's end reason is corrected if its drone later reports an expired key.
pub const FORMAT_LEVEL_LATE_ENDS: u32 = 7;
/// The version byte of types that have only ever had one layout.
const VERSION: u8 = 1;
/// The text of the [`DecodeError::Other`] that a decoder returns for an unknown field.
pub const UNKNOWN_FIELD: &str = "an unknown field";
/// Most memory that decoding one value may allocate. Without it a damaged length could abort the process.
pub const DECODED_BYTES_MAX: usize = 256 * 1024 * 1024;
const SMALL_BYTES_MAX: usize = 1024 * 1024;
const CONFIG: Configuration<LittleEndian, Varint, Limit<DECODED_BYTES_MAX>> =
    standard().with_limit::<DECODED_BYTES_MAX>();
/// A thread reuses its encoding buffer unless the buffer has grown above this size.
const SCRATCH_BYTES_MAX: usize = 64 * 1024;

thread_local! {
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A top-level record or message, whose version byte selects one of its layouts.
pub trait Format: Sized {
    /// Appends the version byte and the layout for format `level`, usually with [`write_version`].
    fn write(&self, level: u32, to: &mut Vec<u8>);
    /// Decodes layout `version`, and counts the unread bytes. An unknown version fails with [`newer`].
    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError>;
}

pub trait OneVersion: Encode + Decode<()> {}

/// A [`Format`] whose encoding does not depend on the format level.
pub trait SameAtAllLevels: Format {}

impl OneVersion for FilesRecord {}
impl<T: OneVersion> SameAtAllLevels for T {}

impl<T: OneVersion> Format for T {
    fn write(&self, _level: u32, to: &mut Vec<u8>) {
        write_version(VERSION, self, to);
    }

    fn read(version: u8, body: &[u8]) -> Result<(Self, usize), StateError> {
        if version == VERSION { read_body(body) } else { Err(newer(version)) }
    }
}

/// Implements [`Format`] for a struct whose later layouts each append one `Option`, `bool` or number. Such a
/// field is a single zero byte when it is `None`, `false` or 0. A value is written in the oldest layout that
/// has all of its nonzero fields.
#[macro_export]
macro_rules! appended_field {
    ($record:ty, $($field:ident: $type:ty),+) => {
        impl $crate::codec::SameAtAllLevels for $record {}

        impl $record {
            const LAST_VERSION: u8 = 1 + [$(stringify!($field)),+].len() as u8;

            fn version(&self) -> u8 {
                let are_set = [$(self.$field != <$type>::default()),+];
                are_set.iter().rposition(|is_set| *is_set).map_or(1, |at| at as u8 + 2)
            }
        }

        impl $crate::codec::Format for $record {
            fn write(&self, _level: u32, to: &mut Vec<u8>) {
                $crate::codec::write_version(self.version(), self, to);
                to.truncate(to.len() - usize::from(Self::LAST_VERSION - self.version()));
            }

            fn read(version: u8, body: &[u8]) -> Result<(Self, usize), $crate::StateError> {
                let (record, left): (Self, usize) = match version {
                    Self::LAST_VERSION => $crate::codec::read_body(body)?,
                    1..Self::LAST_VERSION => {
                        let unset = &[0; Self::LAST_VERSION as usize][usize::from(version)..];
                        $crate::codec::read_body(&[body, unset].concat())?
                    }
                    _ => return Err($crate::codec::newer(version)),
                };
                if record.version() != version {
                    return Err($crate::damaged("a record does not have the fields of its version"));
                }
                Ok((record, left))
            }
        }
    };
}

pub fn write_version(version: u8, layout: &impl Encode, to: &mut Vec<u8>) {
    to.push(version);
    write_body(layout, to);
}

pub fn write_body(layout: &impl Encode, to: &mut Vec<u8>) {
    // Encoding into a Vec fails only for types that refuse to be encoded, and none of our types does.
    if let Err(error) = bincode::encode_into_std_write(layout, to, CONFIG) {
        unreachable!("encoding into memory failed: {error}");
    }
}

/// Decodes a layout, and returns it with the count of unread bytes.
pub fn read_body<T: Decode<()>>(body: &[u8]) -> Result<(T, usize), StateError> {
    read_within(body, CONFIG)
}

fn read_within<T: Decode<()>>(body: &[u8], limit: impl Config) -> Result<(T, usize), StateError> {
    match bincode::decode_from_slice(body, limit) {
        Ok((value, read)) => Ok((value, body.len() - read)),
        Err(DecodeError::UnexpectedVariant { type_name, found, .. }) => {
            Err(unknown(format!("variant {found} of {type_name}")))
        }
        Err(DecodeError::Other(UNKNOWN_FIELD)) => Err(unknown(UNKNOWN_FIELD)),
        Err(error) => Err(damaged(format!("a record does not decode: {error}"))),
    }
}

pub fn newer(version: u8) -> StateError {
    unknown(format!("version {version}"))
}

/// Returns the error for a record with an unknown version, variant or field, which `what` describes.
pub fn unknown(what: impl Display) -> StateError {
    StateError::Format(format!(
        "a record has {what}: it was written by a newer version of Holdfast, or is damaged"
    ))
}

/// Fails if this program does not support format `level`. `what` says where the level was found.
pub fn check_level(level: u32, what: impl FnOnce() -> String) -> Result<(), StateError> {
    if (FORMAT_LEVEL_FIRST..=FORMAT_LEVEL_MAX).contains(&level) {
        return Ok(());
    }
    let what = what();
    Err(StateError::Format(format!(
        "{what}; this is holdfast {PROGRAM}, which reads up to {FORMAT_LEVEL_MAX}"
    )))
}

/// Encodes a value for `level`. The vector has no spare capacity, since most values are kept in memory.
pub fn encode_at(value: &impl Format, level: u32) -> Vec<u8> {
    let mut scratch = SCRATCH.take();
    scratch.clear();
    value.write(level, &mut scratch);
    let bytes = scratch.as_slice().to_vec();
    if scratch.capacity() <= SCRATCH_BYTES_MAX {
        SCRATCH.set(scratch);
    }
    bytes
}

pub fn encode<T: SameAtAllLevels>(value: &T) -> Vec<u8> {
    encode_at(value, FORMAT_LEVEL_FIRST)
}

/// Decodes a value. Fails if bytes are left over.
pub fn decode<T: Format>(bytes: &[u8]) -> Result<T, StateError> {
    let (version, body) = bytes.split_first().ok_or_else(|| damaged("a record is empty"))?;
    whole(T::read(*version, body)?)
}

/// Like [`decode`], with a low allocation limit for messages from unauthenticated peers. The decoder
/// allocates and zeroes a claimed length before reading, so a few bytes could tie up much memory and CPU.
pub fn decode_small<T: OneVersion>(bytes: &[u8]) -> Result<T, StateError> {
    match bytes.split_first() {
        Some((&VERSION, body)) => whole(read_within(body, standard().with_limit::<SMALL_BYTES_MAX>())?),
        Some((version, _)) => Err(newer(*version)),
        None => Err(damaged("a message is empty")),
    }
}

fn whole<T>(read: (T, usize)) -> Result<T, StateError> {
    match read {
        (value, 0) => Ok(value),
        (_, left) => Err(damaged(format!("{left} bytes too many in a record"))),
    }
}
