//! GET `/ctrl/keys/watch`: key acquisitions and releases, as server-sent events.
//!
//! An event's type is its [`KeyEventKind`], its data is a [`KeyEvent`], and its id is the position from which
//! to resume. An id without data reports progress while there are no events.

use crate::files::Save;
use crate::schemas;
use holdfast_types::FieldError;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;
use utoipa::ToSchema;

/// A position in the history of keys, written `INDEX.SUB`: a log index, and an event's number in that entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyPosition {
    /// The log index.
    pub index: u64,
    /// The event's number within the entry. [`u32::MAX`] means the end of the entry, and is omitted in text.
    pub sub: u32,
}

impl KeyPosition {
    /// Returns the position after all events of the entry at `index`.
    pub fn end_of(index: u64) -> Self {
        Self { index, sub: u32::MAX }
    }
}

impl fmt::Display for KeyPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.sub {
            u32::MAX => write!(f, "{}", self.index),
            sub => write!(f, "{}.{sub}", self.index),
        }
    }
}

impl FromStr for KeyPosition {
    type Err = FieldError;

    fn from_str(text: &str) -> Result<Self, FieldError> {
        let number =
            |text: &str| text.bytes().all(|byte| byte.is_ascii_digit()).then(|| text.parse().ok())?;
        let position = match text.split_once('.') {
            Some((index, sub)) => number(index).zip(number(sub).and_then(|sub| u32::try_from(sub).ok())),
            None => number(text).map(|index| (index, u32::MAX)),
        };
        let (index, sub) = position.ok_or_else(|| {
            let start: String = text.chars().take(64).collect();
            FieldError::new("from", format!("must be INDEX or INDEX.SUB, got {start:?}"))
        })?;
        Ok(Self { index, sub })
    }
}

impl TryFrom<String> for KeyPosition {
    type Error = FieldError;

    fn try_from(text: String) -> Result<Self, FieldError> {
        text.parse()
    }
}

impl From<KeyPosition> for String {
    fn from(position: KeyPosition) -> Self {
        position.to_string()
    }
}

/// The type of a key event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeyEventKind {
    /// The key has a new holder.
    Acquired,
    /// The key is free: its holder terminated or released it, or the holder's drone was declared lost.
    Released,
    /// The key is free, because its holder did not renew it in time.
    Expired,
    /// The holder renewed the key. Sent only if the watch asks for renewals.
    Renewed,
}

impl KeyEventKind {
    /// Returns the name used as the server-sent event's type.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Acquired => "acquired",
            Self::Released => "released",
            Self::Expired => "expired",
            Self::Renewed => "renewed",
        }
    }
}

/// The type of a [`FilesResumed`] event.
pub const FILES_RESUMED: &str = "files_resumed";

/// A watch event: a key resumed from its last save, because the drone with its unsaved files was lost. Sent
/// only with `files=true`, because other clients may fail on an unknown event type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[cfg_attr(not(feature = "exhaustive"), non_exhaustive)]
pub struct FilesResumed {
    /// Always `files_resumed`.
    pub kind: String,
    /// The event's position. A watch that starts from it returns the later events.
    #[schema(value_type = schemas::Position)]
    pub id: KeyPosition,
    /// Name of the key.
    pub name: String,
    /// The key's namespace.
    pub namespace: String,
    /// Fencing token of the holder that resumed the key.
    pub token: u64,
    /// When the key resumed, in milliseconds of cluster time.
    pub time: u64,
    /// The drone that had the unsaved changes.
    pub drone: String,
    /// The save that the key resumed from; absent if there was none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resumed_from: Option<Save>,
}

/// A watch event.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct KeyEvent {
    /// The type of event.
    pub kind: KeyEventKind,
    /// The event's position, from which a watch can resume. Absent for renewals, which are not retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<schemas::Position>)]
    pub id: Option<KeyPosition>,
    /// Name of the key.
    pub name: String,
    /// The key's namespace.
    #[serde(default)]
    pub namespace: String,
    /// Fencing token of the holder that the event is about.
    pub token: u64,
    /// When the event occurred, in milliseconds of cluster time.
    pub time: u64,
    /// The key's tag, if it was acquired.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tag: Option<String>,
    /// The backend that has acquired the key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backend: Option<String>,
    /// The self-reported name of the program that acquired the key without a drone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holder: Option<String>,
    /// When a renewed key will expire, in milliseconds of cluster time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expires_at: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_position_survives_its_text_form() {
        for (text, index, sub) in [("7", 7, u32::MAX), ("7.0", 7, 0), ("4294967296.12", 1 << 32, 12)] {
            let position = KeyPosition { index, sub };
            assert_eq!((text.parse(), position.to_string().as_str()), (Ok(position), text));
        }
        for bad in ["", "x", "7.", ".1", "-1", "+1", "1.x", "1.2.3", "1.4294967296", "18446744073709551616"] {
            assert!(bad.parse::<KeyPosition>().is_err(), "{bad}");
        }
    }

    #[test]
    fn positions_are_ordered_as_the_events() {
        let positions = ["6", "7.0", "7.1", "7", "8.0"].map(|text| text.parse::<KeyPosition>().unwrap());
        assert!(positions.is_sorted());
    }
}
