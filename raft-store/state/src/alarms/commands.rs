//! The commands for alarms. Times are wall-clock times, in milliseconds since 1970.

use bincode::{Decode, Encode};
use holdfast_types::KeyConfig;

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum AlarmCommand {
    /// Sets a key's alarm from outside, in place of any other.
    Wake { key: KeyConfig, template: String, at_ms: u64 },
    /// Deletes a key's alarm from outside.
    Cancel {
        namespace: String,
        name: String,
        /// If given, an alarm of another template is left alone.
        templates: Option<Vec<String>>,
    },
    /// A backend sets the alarm of the key that it holds, or deletes it.
    ByHolder {
        drone_id: i32,
        backend_id: String,
        token: u64,
        /// The command is ignored after one of that backend with the same or a higher number.
        sequence: u64,
        at_ms: Option<u64>,
    },
    /// Rings alarms that are due by the leader's wall clock, and deletes void ones, a bounded number of them.
    Ring { wall_ms: u64 },
    /// The key's backend is about to read the alarm that was set at this log index, and may then change it.
    MarkRead { namespace: String, name: String, index: u64 },
    /// Forgets a key's [`crate::alarms::UnsavedAlarm`] if its run's files are saved, and sets it again if
    /// they count as lost.
    Settle {
        namespace: String,
        name: String,
        /// A committed save has all that the key's files had at this log index.
        saved_index: Option<u64>,
    },
}
