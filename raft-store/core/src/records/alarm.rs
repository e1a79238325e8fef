//! Alarms. Their times are wall-clock times, in milliseconds since 1970, because cluster time stands still during an outage.

use crate::codec::OneVersion;
use crate::kv::keys;
use bincode::{Decode, Encode};

impl OneVersion for AlarmRecord {}
impl OneVersion for AlarmCounts {}

/// `alarms/{namespace}\0{name}`.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct AlarmRecord {
    pub template: String,
    /// The template's `first_version`. The alarm is void once that template is deleted, even if another takes its name.
    pub template_id: u64,
    pub tag: String,
    pub at_ms: u64,
    /// The log index at which the leader found it due. A backend with a larger token was started after that.
    pub rung_index: Option<u64>,
}

impl AlarmRecord {
    /// Its entry in `alarm_times`, where those that have rung come first, at time 0. `key` is that of its own row.
    pub fn time_entry(&self, key: &[u8]) -> Vec<u8> {
        let at_ms = if self.rung_index.is_some() { 0 } else { self.at_ms.max(1) };
        keys::due_start(&self.template, self.template_id, at_ms, key)
    }
}

/// `meta/alarm_counts`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct AlarmCounts {
    /// The rows of `alarms`, including void ones that are not deleted yet.
    pub alarms: u64,
    /// Those that have rung.
    pub rung: u64,
    /// Before this time no alarm must ring or be deleted, so the leader does not search. `None` means never.
    pub next_at_ms: Option<u64>,
}

impl AlarmCounts {
    /// Whether the leader should propose [`crate::command::AlarmCommand::Ring`].
    pub fn should_ring(&self, wall_ms: u64) -> bool {
        self.next_at_ms.is_some_and(|at_ms| at_ms <= wall_ms)
    }
}
