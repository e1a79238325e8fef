//! The recent changes of holders, for watches and for the history of a lock.
//!
//! Events are in a ring buffer, numbered without gaps and identically on all replicas. Entries applied during
//! a read may overwrite rows. To detect that, a reader rechecks the write position or the rows' order.

use crate::context::EntryContext;
use crate::outcome::KeyNotice;
use crate::platform::Platform;
use crate::record::KeyHolder;
use bincode::{Decode, Encode};
use easy_ext::ext;
use holdfast_tables::codec::{OneVersion, decode};
use holdfast_tables::{ReadState, StateError, Table, View, damaged, row_keys};
use holdfast_types::files::Save;
use holdfast_types::{FencingToken, KeyName};

const EVENTS_PER_READ: u64 = 1024;

impl OneVersion for KeyEventRecord {}

/// `key_events/{number modulo the number kept}`: a change of a key's holder. The newest event overwrites the
/// oldest, so an event costs one write and no deletion.
#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub struct KeyEventRecord {
    /// Log index of the entry, and the number of the event within it.
    pub at: (u64, u32),
    pub time_ms: u64,
    pub namespace: String,
    pub name: String,
    pub token: FencingToken,
    pub change: KeyChange,
}

#[derive(Debug, Clone, PartialEq, Eq, Encode, Decode)]
pub enum KeyChange {
    Acquired {
        tag: String,
        holder: KeyHolder,
    },
    /// The holder has ended or released the key, or its drone was declared lost.
    Released,
    /// The holder did not renew the key in time.
    Expired,
    /// The key's files resume from their last save, if any. Changes that `drone` had not saved are lost.
    FilesResumed {
        drone: String,
        from: Option<Save>,
    },
    /// A lock was freed. Repeats details of the `Acquired` event, which may have been overwritten. At format
    /// levels below `FORMAT_LEVEL_LOCK_ENDS`, `Released` or `Expired` is recorded instead.
    LockEnded {
        holder: String,
        ttl_ms: u64,
        acquired_at_ms: u64,
        end: LockEnd,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Encode, Decode)]
pub enum LockEnd {
    Released,
    /// The holder missed a deadline of its lease, ended its work, and released the key before it expired.
    GivenBack,
    Expired,
    /// A request stopped the lock's holder, or forbade its renewals so that it lost the lock.
    Stopped {
        has_expired: bool,
    },
}

#[ext(KeyEventReads)]
pub impl<R: ReadState> View<R> {
    /// Returns the number of the first event after position `after` (log index, event within that entry).
    /// Returns `None` if later events may have been overwritten, or if `after` precedes a restore.
    fn key_event_after(&self, after: (u64, u32)) -> Result<Option<u64>, StateError> {
        // The cluster that was backed up may have had later events, which this restored one lacks.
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
        // Read the ring buffer's write position again, since the search may have raced with new events.
        // `first` is known to be the next event only if its predecessor, if any, has not been overwritten.
        let (end, _) = key_events_end(self)?;
        let is_known = first == 0 || first > end.saturating_sub(u64::from(kept)).max(oldest);
        Ok(is_known.then_some(first))
    }

    /// Returns up to `limit` events from number `from`, oldest first, or `None` if they were overwritten.
    fn key_events(&self, from: u64, limit: usize) -> Result<Option<Vec<KeyEventRecord>>, StateError> {
        let (end, kept) = key_events_end(self)?;
        let end = end.min(from.saturating_add(limit as u64));
        let events = (from..end).map(|number| key_event(self, number, kept)).collect::<Result<_, _>>()?;
        // Read the write position again, since entries may have overwritten these events meanwhile.
        let (end, _) = key_events_end(self)?;
        Ok((from >= end.saturating_sub(u64::from(kept))).then_some(events))
    }

    /// Returns the oldest position (log index, event within that entry) from which a watcher can resume with
    /// [`Self::key_event_after`] and miss no event.
    fn oldest_key_position(&self) -> Result<(u64, u32), StateError> {
        let (end, kept) = key_events_end(self)?;
        match end.saturating_sub(u64::from(kept)) {
            0 => Ok((self.restored()?.map_or(0, |restored| restored.index), u32::MAX)),
            oldest => Ok(key_event(self, oldest, kept)?.at),
        }
    }

    /// Returns a key's last `limit` events, newest first. Searches the last `search_max` events of all keys.
    fn last_events_of_key(
        &self,
        key: KeyName,
        limit: usize,
        search_max: u32,
    ) -> Result<Vec<KeyEventRecord>, StateError> {
        let (mut end, kept) = key_events_end(self)?;
        let oldest = end.saturating_sub(u64::from(kept.min(search_max)));
        let mut found = Vec::new();
        let mut previous = (u64::MAX, u32::MAX);
        while end > oldest {
            // One scan cannot wrap around the end of the ring.
            let lap_start = (end - 1) - (end - 1) % u64::from(kept);
            let first = end.saturating_sub(EVENTS_PER_READ).max(lap_start).max(oldest);
            let start = row_keys::key_event(first, kept);
            for (_, row) in self.0.scan(Table::KeyEvents, &start, None, (end - first) as usize)?.iter().rev()
            {
                let event: KeyEventRecord = decode(row)?;
                // Detect an overwritten slot: going backwards, each event must be older than the last.
                let is_overwritten = event.at >= previous;
                if is_overwritten || found.len() == limit {
                    return Ok(found);
                }
                previous = event.at;
                if event.namespace == key.namespace && event.name == key.name {
                    found.push(event);
                }
            }
            end = first;
        }
        Ok(found)
    }
}

pub fn record_event(
    cx: &mut EntryContext<impl Platform>,
    key: KeyName,
    token: FencingToken,
    change: KeyChange,
) -> Result<(), StateError> {
    let kept = cx.cluster()?.key_events_kept;
    let record = KeyEventRecord {
        at: (cx.at.index, cx.next_event),
        time_ms: cx.now_ms,
        namespace: key.namespace.to_owned(),
        name: key.name.to_owned(),
        token,
        change,
    };
    cx.put(Table::KeyEvents, row_keys::key_event(cx.progress.key_events, kept), &record);
    cx.next_event += 1;
    cx.progress.key_events += 1;
    cx.notices.push(KeyNotice::Event);
    Ok(())
}

/// Returns the number of the next event and the capacity of the ring buffer.
fn key_events_end(view: &View<impl ReadState>) -> Result<(u64, u32), StateError> {
    let kept = view.cluster()?.map_or(1, |cluster| cluster.key_events_kept);
    Ok((view.progress()?.key_events, kept))
}

fn key_event(view: &View<impl ReadState>, number: u64, kept: u32) -> Result<KeyEventRecord, StateError> {
    view.read(Table::KeyEvents, &row_keys::key_event(number, kept))?
        .ok_or_else(|| damaged(format!("event {number} of the keys is missing")))
}
