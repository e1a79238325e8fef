//! The commands for alarms. Times are wall-clock times, in milliseconds since 1970.

use bincode::{Decode, Encode};
use holdfast_types::{DroneId, FencingToken, KeyConfig};

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum AlarmCommand {
    /// Sets a key's alarm on an API request, replacing any existing alarm.
    Wake { key: KeyConfig, template: String, at_ms: u64 },
    /// Deletes a key's alarm on an API request.
    Cancel {
        namespace: String,
        name: String,
        /// If set, the alarm is deleted only if it uses one of these templates.
        templates: Option<Vec<String>>,
    },
    /// A backend sets the alarm of the key that it holds, or deletes it.
    ByHolder {
        drone_id: DroneId,
        backend_id: String,
        token: FencingToken,
        /// The sequence number of the backend's request. A repeated or older number is ignored.
        sequence: u64,
        at_ms: Option<u64>,
    },
    /// Rings a bounded batch of the alarms that are due at `wall_ms`, and deletes those of deleted templates.
    Ring { wall_ms: u64 },
    /// Records that the key's backend has read the alarm set at log index `index`, and may change that alarm.
    MarkRead { namespace: String, name: String, index: u64 },
    /// Forgets a finished alarm if its backend's writes are saved, or sets it again if they are lost.
    Settle {
        namespace: String,
        name: String,
        /// A log index up to which all writes to the key's files are in a committed save.
        saved_index: Option<u64>,
    },
}
