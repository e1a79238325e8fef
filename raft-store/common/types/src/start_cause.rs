use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, Encode, Decode)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StartCause {
    /// A connect request started the backend.
    #[default]
    Connect,
    /// A request to the key's URL started the backend.
    KeyUrl,
    /// The leader started the backend, because its key is set to be kept running.
    Keep,
    /// The key's alarm was due. This overrides the other causes, since the backend must do the alarm's work.
    Alarm,
    /// The record is too old to have a cause, or only a newer controller knows the cause.
    #[serde(other)]
    Unknown,
}
