//! Alarm records. Alarms use Unix milliseconds, because cluster time stands still during an outage.

use super::limits::LATER_ALARMS_MAX;
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_tables::{appended_field, row_keys};
use holdfast_types::FencingToken;
use holdfast_types::files::OnLoss;

appended_field!(AlarmRecord, unread_since: Option<u64>, is_passed_over: bool, later: Vec<LaterAlarm>);
appended_field!(AlarmCounts, unsaved: u64);
impl OneVersion for UnsavedAlarm {}

/// `alarms/{namespace}\0{name}`: a key's alarm.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct AlarmRecord {
    pub template: String,
    /// The template's `first_version`. Deleting the template voids the alarm, even if its name is reused.
    pub template_id: u64,
    pub tag: String,
    pub at_ms: u64,
    /// The log index at which the alarm rang, or was set again while due. A backend with a larger fencing
    /// token started after that.
    pub rung_index: Option<u64>,
    /// The log index at which the alarm was set, or `None` once a backend has set or read it. A backend that
    /// started earlier (its fencing token is smaller) may not know of the alarm, and so may not change it.
    pub unread_since: Option<u64>,
    /// True if a backend tried to change this alarm without having read it. Once the alarm rings, it then
    /// does not keep that backend from being stopped as idle.
    pub is_passed_over: bool,
    /// The alarms queued to replace this one when it ends, earliest first.
    pub later: Vec<LaterAlarm>,
}

/// An alarm that is queued behind a key's current alarm, because whoever set one did not know of the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct LaterAlarm {
    pub at_ms: u64,
    /// No backend has set or read this alarm, so no backend can change it.
    pub is_unread: bool,
}

impl AlarmRecord {
    /// Returns the alarm's entry in `alarm_times`, where rung alarms sort first. `key` is its row key.
    pub fn time_entry(&self, key: &[u8]) -> Vec<u8> {
        let at_ms = if self.rung_index.is_some() { 0 } else { self.at_ms.max(1) };
        row_keys::due_start(&self.template, self.template_id, at_ms, key)
    }

    /// Returns true if both alarms have the same template, tag and time.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.template_id, &self.tag, self.at_ms) == (other.template_id, &other.tag, other.at_ms)
    }

    /// Returns true if the alarm was set after the backend with `token` started, and no backend has read it.
    pub fn is_unread_by(&self, token: FencingToken) -> bool {
        self.unread_since.is_some_and(|index| index > token.index())
    }

    /// Returns the key's alarms after the backend with fencing token `token` sets the alarm `wanted` (`None`
    /// deletes) at log index `index`. Alarms that the backend cannot have seen are kept.
    pub(crate) fn changed_by(&self, token: FencingToken, wanted: Option<Self>, index: u64) -> Option<Self> {
        let mut later: Vec<_> = self.later.iter().copied().filter(|later| later.is_unread).collect();
        let is_unread = self.is_unread_by(token);
        match wanted {
            Some(wanted) if !is_unread && self.is_same(&wanted) => {
                return Some(Self { rung_index: self.rung_index.map(|_| index), later, ..wanted });
            }
            wanted if !is_unread && later.is_empty() => return wanted,
            wanted => later.extend(wanted.map(|it| LaterAlarm { at_ms: it.at_ms, is_unread: false })),
        }
        let left = if is_unread { self.beside(later, index) } else { self.replaced_by(later, index) };
        left.map(|left| Self { is_passed_over: left.unread_since.is_some(), ..left })
    }

    /// Returns the next queued alarm, which replaces this alarm once its work is done.
    pub(crate) fn finished(&self, index: u64) -> Option<Self> {
        self.replaced_by(self.later.clone(), index)
    }

    /// Returns the key's alarms with one more at `at_ms`, which is marked as not yet read by any backend.
    pub(crate) fn with_unread(&self, at_ms: u64, index: u64) -> Option<Self> {
        self.beside([&self.later[..], &[LaterAlarm { at_ms, is_unread: true }]].concat(), index)
    }

    /// Sorts this alarm and `others` into the key's queue of alarms. An alarm that has rung stays first.
    fn beside(&self, mut others: Vec<LaterAlarm>, index: u64) -> Option<Self> {
        if self.rung_index.is_none() && others.iter().any(|other| other.at_ms < self.at_ms) {
            others.push(LaterAlarm { at_ms: self.at_ms, is_unread: self.unread_since.is_some() });
            return self.replaced_by(others, index);
        }
        others.sort_unstable();
        others.truncate(LATER_ALARMS_MAX);
        Some(Self { later: others, ..self.clone() })
    }

    fn replaced_by(&self, mut others: Vec<LaterAlarm>, index: u64) -> Option<Self> {
        others.sort_unstable();
        let (first, later) = others.split_first()?;
        Some(Self {
            at_ms: first.at_ms,
            rung_index: None,
            unread_since: first.is_unread.then_some(index),
            is_passed_over: false,
            later: later.iter().copied().take(LATER_ALARMS_MAX).collect(),
            ..self.clone()
        })
    }
}

/// `unsaved_alarms/{namespace}\0{name}`: a finished alarm, remembered until its backend's writes are saved.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct UnsavedAlarm {
    pub template: String,
    pub template_id: u64,
    pub tag: String,
    pub at_ms: u64,
    /// The backend's fencing token, `on_loss` and ttl, copied since the backend may be deleted first.
    pub token: FencingToken,
    pub on_loss: OnLoss,
    pub ttl_ms: u64,
    /// The log index and the cluster time at which the alarm ended.
    pub index: u64,
    pub since_ms: u64,
}

/// `meta/alarm_counts`: the cluster's alarm totals, and when the next alarm is due.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Encode, Decode)]
pub struct AlarmCounts {
    /// The number of rows in `alarms`, including alarms of deleted templates that await deletion.
    pub alarms: u64,
    pub rung: u64,
    /// The earliest time at which an alarm may need ringing or deleting. `None` means never.
    pub next_at_ms: Option<u64>,
    pub unsaved: u64,
}

impl AlarmCounts {
    /// Returns true if the leader should propose [`crate::alarms::AlarmCommand::Ring`].
    pub fn should_ring(&self, wall_ms: u64) -> bool {
        self.next_at_ms.is_some_and(|at_ms| at_ms <= wall_ms)
    }
}
