//! What has become of keys lately, for those who watch.
//!
//! Events are numbered without gaps, alike on all replicas, and a row holds every `kept`-th of them in turn. A state that is
//! read while entries are applied may replace a row between two reads. So each read looks afterwards how far the numbers are,
//! and by that whether its rows were still the right ones.

use super::{View, read};
use crate::kv::{ReadState, StateError, Table, damaged, keys};
use crate::records::KeyEventRecord;

impl<R: ReadState> View<R> {
    /// Number of the next event, and how many are kept.
    fn key_events_end(&self) -> Result<(u64, u32), StateError> {
        let kept = self.cluster()?.map_or(1, |cluster| cluster.key_events_kept);
        Ok((self.progress()?.key_events, kept))
    }

    fn key_event(&self, number: u64, kept: u32) -> Result<KeyEventRecord, StateError> {
        read(&self.0, Table::KeyEvents, &keys::key_event(number, kept))?
            .ok_or_else(|| damaged(format!("event {number} of the keys is missing")))
    }

    /// The number of the first event after `after`, which is a log index and the number of an event within that entry. `None`
    /// if events between them may have been replaced by newer ones, or if a restored cluster never had that index.
    pub fn key_event_after(&self, after: (u64, u32)) -> Result<Option<u64>, StateError> {
        // The cluster of the backup may have gone on after it.
        if self.restored()?.is_some_and(|restored| after.0 < restored.index) {
            return Ok(None);
        }
        let (end, kept) = self.key_events_end()?;
        let oldest = end.saturating_sub(u64::from(kept));
        let (mut first, mut beyond) = (oldest, end);
        while first < beyond {
            let middle = first + (beyond - first) / 2;
            if self.key_event(middle, kept)?.at <= after {
                first = middle + 1;
            } else {
                beyond = middle;
            }
        }
        // Only the event before `first` shows that none is missing, unless `first` is the very first.
        let (end, _) = self.key_events_end()?;
        let is_known = first == 0 || first > end.saturating_sub(u64::from(kept)).max(oldest);
        Ok(is_known.then_some(first))
    }

    /// Up to `limit` events from number `from` on, oldest first. `None` if newer ones have replaced them.
    pub fn key_events(&self, from: u64, limit: usize) -> Result<Option<Vec<KeyEventRecord>>, StateError> {
        let (end, kept) = self.key_events_end()?;
        let end = end.min(from.saturating_add(limit as u64));
        let events = (from..end).map(|number| self.key_event(number, kept)).collect::<Result<_, _>>()?;
        let (end, _) = self.key_events_end()?;
        Ok((from >= end.saturating_sub(u64::from(kept))).then_some(events))
    }
}
