//! The history of the template versions that ran with a key's files, which decides the key's next version.

use super::limits::{STRIKES_MAX, VERSION_PERIOD_RECENT_MS, VERSION_PERIODS_MAX, VERSION_PERIODS_MIN};
use bincode::{Decode, Encode};
use holdfast_tables::codec::OneVersion;
use holdfast_types::files::{Generation, Save};

impl OneVersion for KeyVersions {}

/// `key_versions/{namespace}\0{name}`: the template versions that used a key's files, from format level 6 on.
#[derive(Debug, Clone, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeyVersions {
    pub template: String,
    /// Which template version wrote which saves, oldest first; at most [`VERSION_PERIODS_MAX`].
    pub periods: Vec<VersionPeriod>,
    /// The key's failure to switch to another template version, if any.
    pub setback: Option<Setback>,
    /// An operator has allowed the key to go back to this version, although it served with a later one.
    pub may_go_back_to: Option<u64>,
    /// The last saves before the key's recent changes of version, oldest first.
    pub last_saves: Vec<LastSave>,
}

/// A key's last save before it moved to another template version. It is pinned as a checkpoint under its id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct LastSave {
    pub version: u64,
    pub save: Save,
    /// When the pin expires, in cluster time.
    pub kept_until_ms: u64,
}

/// Consecutive saves of a key that were written under one template version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub struct VersionPeriod {
    /// The generation of the period's first save.
    pub from: Generation,
    /// The time (`as_of_ms`) of the last save before this period. A restored save gets a new id but keeps its
    /// time, so this field is used to find the template version that wrote it.
    pub after_ms: u64,
    /// The template version, or `None` if a save was restored whose version is not known.
    pub version: Option<u64>,
    /// Whether a backend of this version may have served requests, so that clients may rely on its writes.
    pub has_served: bool,
}

/// A key's failure to move to a template version.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct Setback {
    pub version: u64,
    /// The first backend that failed with the version. `None` if the version was never started, because the
    /// files had no final save to go back to.
    pub backend_id: Option<String>,
    pub cause: String,
    /// The weighted count of the failures so far. A failure on a drone that may be faulty counts less.
    pub strikes: u32,
    /// True if the key's previous version worked again after these failures, so the machine was not at fault.
    pub is_confirmed: bool,
}

impl KeyVersions {
    /// Returns the last template version whose backend may have served requests from the files.
    pub fn served(&self) -> Option<u64> {
        self.periods.iter().rfind(|period| period.has_served || period.version.is_none())?.version
    }

    /// Returns true if the files still have changes from a template version that never served requests.
    pub fn has_unproven_changes(&self) -> bool {
        self.periods.last().is_some_and(|period| !period.has_served)
    }

    /// Returns true if the key's files began empty, and no backend that opened them ever served a request.
    pub(crate) fn has_only_failed_starts(&self) -> bool {
        self.periods.first().is_some_and(|first| first.after_ms == 0)
            && self.periods.iter().all(|period| period.version.is_some() && !period.has_served)
    }

    /// Returns true if another template version has served requests since the save `last`. Only then is that
    /// save worth keeping for a rollback.
    pub(crate) fn has_moved_on(&self, last: &LastSave) -> bool {
        let mut later = self.periods.iter().filter(|period| period.from > last.save.id.generation);
        later.any(|period| period.has_served && period.version != Some(last.version))
    }

    /// Returns true if the key has failed with `version` too often to try it again.
    pub fn has_given_up(&self, version: u64) -> bool {
        self.setback.as_ref().is_some_and(|it| it.version == version && it.strikes >= STRIKES_MAX)
    }

    /// Returns true if the key alternates between `one` and `other`, because one of them has failed.
    pub(crate) fn alternates(&self, one: u64, other: u64) -> bool {
        let pair = self.setback.as_ref().map(|setback| setback.version).zip(self.served());
        pair == Some((one, other)) || pair == Some((other, one))
    }

    /// Appends `period` to the version history, unless it repeats the last one, and prunes old periods.
    pub(crate) fn begin(&mut self, period: VersionPeriod) {
        let last = self.periods.last().copied();
        if last.is_some_and(|last| last.version == period.version && last.has_served >= period.has_served) {
            return;
        }
        let after_ms = period.after_ms.max(last.map_or(0, |last| last.after_ms));
        self.periods.push(VersionPeriod { after_ms, ..period });
        let is_recent =
            |next: &&VersionPeriod| next.after_ms.saturating_add(VERSION_PERIOD_RECENT_MS) > after_ms;
        // Keep the last period and those that ended recently. A period ends at the next one's `after_ms`.
        let kept = 1 + self.periods.iter().skip(1).filter(is_recent).count();
        self.periods
            .drain(..self.periods.len().saturating_sub(kept.clamp(VERSION_PERIODS_MIN, VERSION_PERIODS_MAX)));
    }
}
