//! What is remembered of a key while it is free.

use bincode::{Decode, Encode};
use holdfast_tables::appended_field;
use holdfast_tables::{Table, row_keys};

appended_field!(KeyRules, is_by_alarm: bool);

/// `key_rules/{namespace}\0{name}`: operators' and alarms' rules for a key's starts. The default has no row.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyRules {
    pub keep: Option<Keep>,
    /// Neither the leader nor a key URL starts it.
    pub is_suspended: bool,
    /// The key has `keep` only because its alarm has rung.
    pub is_by_alarm: bool,
}

impl KeyRules {
    /// `keep`, unless it is that of an alarm.
    pub fn operators_keep(&self) -> Option<&Keep> {
        if self.is_by_alarm { None } else { self.keep.as_ref() }
    }

    /// Whether it counts towards [`crate::templates::TemplateCounts::key_rules`].
    pub fn is_by_operator(&self) -> bool {
        self.is_suspended || self.operators_keep().is_some()
    }

    /// Its queue and its entry there, if the leader is to start it. `key` is that of its own row.
    pub fn due_entry(&self, key: &[u8]) -> Option<(StartQueue, Vec<u8>)> {
        if self.is_suspended {
            return None;
        }
        let keep = self.keep.as_ref()?;
        let queue = if self.is_by_alarm { StartQueue::Alarms } else { StartQueue::Kept };
        keep.due.map(|due| (queue, row_keys::due_start(&keep.template, due.version, due.at_ms, key)))
    }
}

/// Free keys that the leader is to start.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StartQueue {
    /// Those that an operator keeps. They come first, and drones reserve room for them.
    Kept,
    /// Those that only their alarm keeps. They have a visitor's priority.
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

/// The leader acquires the key whenever it is free.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct Keep {
    pub template: String,
    pub tag: String,
    /// `None` while the key is held.
    pub due: Option<Due>,
    /// How many consecutive backends of one version ended soon after starting, or failed before being ready.
    pub quick_ends: u32,
    /// The last backend that has ended.
    pub last_backend: Option<String>,
}

/// When a free kept key is started: at this time, or as soon as its template is newer than this version. A key that the current
/// version does not serve, or whose files it does not ask for, has the number after that version, and so waits for the next one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct Due {
    pub version: u64,
    pub at_ms: u64,
}

impl Due {
    /// How long the back-off still lasts, if the template has this version.
    pub fn wait_ms(self, version: u64, now_ms: u64) -> u64 {
        if version == self.version { self.at_ms.saturating_sub(now_ms) } else { 0 }
    }
}
