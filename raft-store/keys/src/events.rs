//! What has become of keys lately, for those who watch.
//!
//! Events are numbered without gaps, alike on all replicas, and a row holds every `kept`-th of them in turn. A state that is
//! read while entries are applied may replace a row between two reads. So each read looks afterwards how far the numbers are,
//! and by that whether its rows were still the right ones.

use crate::context::EntryContext;
use crate::outcome::KeyNotice;
use crate::platform::Platform;
use crate::record::KeyHolder;
use bincode::{Decode, Encode};
use easy_ext::ext;
use holdfast_tables::codec::OneVersion;
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::files::Save;

impl OneVersion for KeyEventRecord {}

/// `key_events/{number modulo the number kept}`: a change of who holds a key. The newest replaces the oldest, so an event costs
/// one row and no deletion.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyEventRecord {
    /// Log index of the entry, and the number of the event within it.
    pub at: (u64, u32),
    pub time_ms: u64,
    pub namespace: String,
    pub name: String,
    /// Of the holder that the event is about.
    pub token: u64,
    pub change: KeyChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeyChange {
    Acquired {
        tag: String,
        holder: KeyHolder,
    },
    /// Its holder has ended or has released it, or the drone was declared lost.
    Released,
    /// Its holder did not renew it in time.
    Expired,
    /// Its holder goes on from the last save, if there is one, without what that drone had not saved.
    FilesResumed {
        drone: String,
        from: Option<Save>,
    },
}

#[ext(KeyEventReads)]
pub impl<R: ReadState> View<R> {
    /// The number of the first event after `after`, which is a log index and the number of an event within that entry. `None`
    /// if events between them may have been replaced by newer ones, or if a restored cluster never had that index.
    fn key_event_after(&self, after: (u64, u32)) -> Result<Option<u64>, StateError> {
        // The cluster of the backup may have gone on after it.
        if self.restored()?.is_some_and(|restored| after.0 < restored.index) {
            return Ok(None);
        }
        let (end, kept) = key_events_end(self)?;
        let oldest = end.saturating_sub(u64::from(kept));
        let (mut first, mut beyond) = (oldest, end);
        while first < beyond {
            let middle = first + (beyond - first) / 2;
            if key_event(self, middle, kept)?.at <= after {
                first = middle + 1;
            } else {
                beyond = middle;
            }
        }
        // Only the event before `first` shows that none is missing, unless `first` is the very first.
        let (end, _) = key_events_end(self)?;
        let is_known = first == 0 || first > end.saturating_sub(u64::from(kept)).max(oldest);
        Ok(is_known.then_some(first))
    }

    /// Up to `limit` events from number `from` on, oldest first. `None` if newer ones have replaced them.
    fn key_events(&self, from: u64, limit: usize) -> Result<Option<Vec<KeyEventRecord>>, StateError> {
        let (end, kept) = key_events_end(self)?;
        let end = end.min(from.saturating_add(limit as u64));
        let events = (from..end).map(|number| key_event(self, number, kept)).collect::<Result<_, _>>()?;
        let (end, _) = key_events_end(self)?;
        Ok((from >= end.saturating_sub(u64::from(kept))).then_some(events))
    }
}

/// Records a change of who holds a key, for those who watch.
pub fn record_event(
    cx: &mut EntryContext<impl Platform>,
    namespace: &str,
    name: &str,
    token: u64,
    change: KeyChange,
) -> Result<(), StateError> {
    let kept = cx.cluster()?.key_events_kept;
    let record = KeyEventRecord {
        at: (cx.at.index, cx.next_event),
        time_ms: cx.now_ms,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        token,
        change,
    };
    cx.txn.put(Table::KeyEvents, row_keys::key_event(cx.progress.key_events, kept), cx.encode(&record));
    cx.next_event += 1;
    cx.progress.key_events += 1;
    cx.notices.push(KeyNotice::Event);
    Ok(())
}

/// Number of the next event, and how many are kept.
fn key_events_end(view: &View<impl ReadState>) -> Result<(u64, u32), StateError> {
    let kept = view.cluster()?.map_or(1, |cluster| cluster.key_events_kept);
    Ok((view.progress()?.key_events, kept))
}

fn key_event(view: &View<impl ReadState>, number: u64, kept: u32) -> Result<KeyEventRecord, StateError> {
    view.read(Table::KeyEvents, &row_keys::key_event(number, kept))?
        .ok_or_else(|| damaged(format!("event {number} of the keys is missing")))
}
