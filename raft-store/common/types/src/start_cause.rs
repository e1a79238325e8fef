//! Why a backend was started.

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// Why a backend was started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StartCause {
    /// A connect request.
    #[default]
    Connect,
    /// A request to its key URL.
    KeyUrl,
    /// Its key is kept.
    Keep,
    /// The key's alarm was due. This overrides the other causes, since the backend must do the alarm's work.
    Alarm,
    /// An old record has no cause, or only a newer controller knows it.
    #[serde(other)]
    Unknown,
}
