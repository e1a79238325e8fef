use bincode::{Decode, Encode};
use holdfast_tables::{Table, appended_field, row_keys};

appended_field!(KeyRules, is_by_alarm: bool);

/// `key_rules/{namespace}\0{name}`: operators' and alarms' rules for a key's starts. The default has no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRules {
    pub keep: Option<Keep>,
    /// The key is suspended: neither the leader nor a key URL starts it.
    pub is_suspended: bool,
    /// True if `keep` is set only because the key's alarm has rung, and not by an operator.
    pub is_by_alarm: bool,
}

impl KeyRules {
    pub fn operators_keep(&self) -> Option<&Keep> {
        if self.is_by_alarm { None } else { self.keep.as_ref() }
    }

    /// Returns true if an operator keeps or suspends the key, so that it counts towards `KEY_RULES_MAX`.
    pub fn is_by_operator(&self) -> bool {
        self.is_suspended || self.operators_keep().is_some()
    }

    /// Returns the start queue and index entry of the key with row key `key`, if the leader should start it.
    pub fn due_entry(&self, key: &[u8]) -> Option<(StartQueue, Vec<u8>)> {
        if self.is_suspended {
            return None;
        }
        let keep = self.keep.as_ref()?;
        let queue = if self.is_by_alarm { StartQueue::Alarms } else { StartQueue::Kept };
        keep.due.map(|due| (queue, row_keys::due_start(&keep.template, due.version, due.at_ms, key)))
    }
}

/// A queue of free keys that the leader should start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartQueue {
    /// Keys that an operator keeps running. They start first, and drones reserve room for them.
    Kept,
    /// Keys that must run only because their alarm fired. They have the priority of a client's connect call.
    Alarms,
}

impl StartQueue {
    pub fn table(self) -> Table {
        match self {
            Self::Kept => Table::DueStarts,
            Self::Alarms => Table::DueAlarms,
        }
    }
}

/// The rule that makes the leader start a key whenever it is free.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Keep {
    pub template: String,
    pub tag: String,
    /// When the key is next started. `None` while the key is held.
    pub due: Option<Due>,
    /// How many consecutive backends of one version ended soon after starting, or failed before being ready.
    pub quick_ends: u32,
    /// The id of the key's last backend that ended.
    pub last_backend: Option<String>,
}

/// When the leader restarts a free key that it keeps running: at `at_ms`, or as soon as the template's
/// current version exceeds `version`. While the current version is below `version`, the key is not started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Due {
    pub version: u64,
    pub at_ms: u64,
}

impl Due {
    /// Returns the remaining back-off, given that the template is at `version`.
    pub fn wait_ms(self, version: u64, now_ms: u64) -> u64 {
        if version == self.version { self.at_ms.saturating_sub(now_ms) } else { 0 }
    }
}
