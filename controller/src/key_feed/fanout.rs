//! A ring buffer of numbered events, shared by many readers.
//!
//! A reader is only a cursor, so a slow one costs no memory. Only matching events wake it, and it skips all
//! others without scanning them, so the reader of a quiet namespace never falls behind.

use super::events::FeedEvent;
use holdfast_api::watch::KeyPosition;
use holdfast_types::KeyName;
use parking_lot::Mutex;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use tokio::sync::Notify;

/// Maximum events that a reader takes at once: 32 kB with the longest names.
pub const TAKEN_MAX: usize = 16;
/// Maximum events that a reader scans while it holds the lock.
const SCANNED_MAX: usize = 1_024;

#[derive(Debug, Clone)]
pub struct KeyFilter {
    pub namespace: Option<String>,
    pub prefix: String,
}

impl KeyFilter {
    pub fn matches(&self, event: &FeedEvent) -> bool {
        let KeyName { namespace, name } = event.key();
        self.namespace.as_ref().is_none_or(|own| own == namespace) && name.starts_with(&self.prefix)
    }
}

struct Cursor {
    prefix: String,
    /// Sequence number of the next event that this reader scans.
    next: u64,
    /// Whether an event from `next` onwards may match this reader's filter.
    is_due: bool,
    wake: Arc<Notify>,
}

impl Cursor {
    /// Wakes the reader, because event `number` may match its filter.
    fn make_due(&mut self, number: u64) {
        if !self.is_due {
            self.next = self.next.max(number);
            self.is_due = true;
            self.wake.notify_one();
        }
    }
}

#[derive(Default)]
struct Ring {
    /// Sequence number of the oldest event in `events`.
    first: u64,
    events: VecDeque<Arc<FeedEvent>>,
    /// The readers' cursors, by their filter's namespace and then by reader id.
    cursors: HashMap<Option<String>, HashMap<u64, Cursor>>,
    last_id: u64,
}

impl Ring {
    fn end(&self) -> u64 {
        self.first + self.events.len() as u64
    }
}

#[derive(Clone, Default)]
pub struct Fanout(Arc<Mutex<Ring>>);

impl Fanout {
    /// Returns the number of the next event to be pushed.
    pub fn end(&self) -> u64 {
        self.0.lock().end()
    }

    pub fn has_readers(&self) -> bool {
        !self.0.lock().cursors.is_empty()
    }

    /// Appends `events`, keeps the last `capacity`, and wakes the matching readers. Returns how many wakeups
    /// were avoided because a reader is woken only once for the whole batch.
    pub fn push(&self, events: Vec<FeedEvent>, capacity: usize) -> usize {
        let mut ring = self.0.lock();
        let start = ring.end();
        let mut saved = 0;
        for (number, event) in (start..).zip(events) {
            let KeyName { namespace, name } = event.key();
            for namespace in [None, Some(namespace.to_owned())] {
                let cursors = ring.cursors.get_mut(&namespace).into_iter().flat_map(HashMap::values_mut);
                for cursor in cursors.filter(|cursor| name.starts_with(&cursor.prefix)) {
                    saved += usize::from(cursor.is_due && (start..number).contains(&cursor.next));
                    cursor.make_due(number);
                }
            }
            if ring.events.len() >= capacity && ring.events.pop_front().is_some() {
                ring.first += 1;
            }
            ring.events.push_back(Arc::new(event));
        }
        saved
    }

    /// Drops all events before `number`. Readers that still need them get [`FanoutRead::Behind`].
    pub fn skip_to(&self, number: u64) {
        let mut ring = self.0.lock();
        let end = ring.end();
        ring.cursors.values_mut().flat_map(HashMap::values_mut).for_each(|cursor| cursor.make_due(end));
        ring.events.clear();
        ring.first = number;
    }

    /// Disconnects all current readers, which then get [`FanoutRead::Closed`].
    pub fn close_readers(&self) {
        let cursors = std::mem::take(&mut self.0.lock().cursors);
        cursors.values().flat_map(HashMap::values).for_each(|cursor| cursor.wake.notify_one());
    }

    /// Adds a reader at event `next`. `wake` is notified whenever it should call [`FanoutReader::take`].
    pub fn reader(&self, filter: KeyFilter, next: u64, wake: Arc<Notify>) -> FanoutReader {
        let mut ring = self.0.lock();
        ring.last_id += 1;
        let id = ring.last_id;
        wake.notify_one();
        let cursor = Cursor { prefix: filter.prefix.clone(), next, is_due: true, wake };
        ring.cursors.entry(filter.namespace.clone()).or_default().insert(id, cursor);
        FanoutReader { fanout: self.clone(), filter, id }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub enum FanoutRead {
    Events {
        matching: Vec<Arc<FeedEvent>>,
        /// Id of the last event that the reader has passed, whether it matched or not.
        passed: Option<KeyPosition>,
        is_at_end: bool,
    },
    /// The reader needs event `next`, but the ring begins at `first`.
    Behind {
        next: u64,
        first: u64,
    },
    Closed,
}

pub struct FanoutReader {
    fanout: Fanout,
    pub filter: KeyFilter,
    id: u64,
}

impl FanoutReader {
    pub fn take(&self) -> FanoutRead {
        let mut ring = self.fanout.0.lock();
        let end = ring.end();
        let Ring { first, events, cursors, .. } = &mut *ring;
        let Some(cursor) = cursors.get_mut(&self.filter.namespace).and_then(|all| all.get_mut(&self.id))
        else {
            return FanoutRead::Closed;
        };
        if !cursor.is_due {
            cursor.next = cursor.next.max(end);
        }
        if cursor.next < *first {
            return FanoutRead::Behind { next: cursor.next, first: *first };
        }
        // Clamp to the end, since a new reader can be ahead of the writer.
        let mut offset = (cursor.next.min(end) - *first) as usize;
        let mut matching = Vec::new();
        for event in events.range(offset..).take(SCANNED_MAX) {
            offset += 1;
            cursor.next += 1;
            if self.filter.matches(event) {
                matching.push(Arc::clone(event));
                if matching.len() == TAKEN_MAX {
                    break;
                }
            }
        }
        cursor.is_due = cursor.next < end;
        if cursor.is_due {
            cursor.wake.notify_one();
        }
        let passed = offset.checked_sub(1).and_then(|last| events.get(last)?.id());
        FanoutRead::Events { matching, passed, is_at_end: !cursor.is_due }
    }

    /// Moves the cursor to event `next`, after [`FanoutRead::Behind`].
    pub fn seek(&self, next: u64) {
        let mut ring = self.fanout.0.lock();
        if let Some(cursor) =
            ring.cursors.get_mut(&self.filter.namespace).and_then(|all| all.get_mut(&self.id))
        {
            cursor.next = next;
            cursor.wake.notify_one();
        }
    }
}

impl Drop for FanoutReader {
    fn drop(&mut self) {
        let mut ring = self.fanout.0.lock();
        if let Some(all) = ring.cursors.get_mut(&self.filter.namespace) {
            all.remove(&self.id);
            if all.is_empty() {
                ring.cursors.remove(&self.filter.namespace);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::key_feed::events::key_event;
    use futures::FutureExt;
    use holdfast_keys::{KeyChange, KeyEventRecord};
    use holdfast_types::FencingToken;

    const CAPACITY: usize = 100;

    /// Pushes events whose log index and token are their number.
    fn push(fanout: &Fanout, namespace: &str, count: usize) -> usize {
        let event = |token| {
            let (namespace, name) = (namespace.to_owned(), "key".to_owned());
            let change = KeyChange::Released;
            key_event(KeyEventRecord {
                at: (token, 0),
                time_ms: 0,
                namespace,
                name,
                token: FencingToken(token),
                change,
            })
        };
        fanout.push((fanout.end()..).take(count).map(event).collect(), CAPACITY)
    }

    struct Probe(FanoutReader, Arc<Notify>);

    impl Probe {
        fn new(fanout: &Fanout, namespace: Option<&str>, prefix: &str, next: u64) -> Self {
            let filter = KeyFilter { namespace: namespace.map(str::to_owned), prefix: prefix.to_owned() };
            let wake = Arc::new(Notify::new());
            Self(fanout.reader(filter, next, Arc::clone(&wake)), wake)
        }

        fn is_woken(&self) -> bool {
            self.1.notified().now_or_never().is_some()
        }

        /// The numbers of the events that it gets by taking whenever it is woken.
        fn drain(&self) -> Vec<u64> {
            let mut numbers = Vec::new();
            while self.is_woken() {
                let FanoutRead::Events { matching, .. } = self.0.take() else { panic!("no events") };
                numbers.extend(matching.iter().map(|event| event.id().unwrap().index));
            }
            numbers
        }
    }

    #[test]
    fn a_quiet_reader_is_not_woken_and_does_not_fall_behind() {
        let fanout = Fanout::default();
        let quiet = [Probe::new(&fanout, Some("quiet"), "", 0), Probe::new(&fanout, None, "other", 0)];
        assert!(quiet.iter().all(|probe| probe.drain().is_empty()));
        push(&fanout, "busy", 1_000);
        assert!(!quiet.iter().any(Probe::is_woken));
        let passed = Some(KeyPosition { index: 999, sub: 0 });
        assert_eq!(quiet[1].0.take(), FanoutRead::Events { matching: Vec::new(), passed, is_at_end: true });
        push(&fanout, "quiet", 1);
        assert_eq!(quiet[0].drain(), [1_000]);
        drop(quiet);
        assert!(!fanout.has_readers());
    }

    #[test]
    fn a_single_event_and_a_stalled_or_quiet_reader_save_no_wakeup() {
        let fanout = Fanout::default();
        let [prompt, _stalled, _quiet] = ["", "", "other"].map(|prefix| Probe::new(&fanout, None, prefix, 0));
        assert_eq!(push(&fanout, "", 1), 0);
        assert_eq!(prompt.drain(), [0]);
        assert_eq!(push(&fanout, "", 5), 4);
    }

    #[test]
    fn a_slow_reader_learns_which_events_it_lacks() {
        let fanout = Fanout::default();
        let slow = Probe::new(&fanout, None, "", 0);
        push(&fanout, "", 50);
        assert_eq!(slow.drain(), Vec::from_iter(0..50));
        push(&fanout, "", 150);
        assert!(slow.is_woken());
        assert_eq!(slow.0.take(), FanoutRead::Behind { next: 50, first: 100 });
        slow.0.seek(110);
        assert_eq!(slow.drain(), Vec::from_iter(110..200));
    }

    #[test]
    fn skipped_events_are_reported_unless_the_reader_began_after_them() {
        let fanout = Fanout::default();
        let (early, ahead) = (Probe::new(&fanout, Some("quiet"), "", 0), Probe::new(&fanout, None, "", 25));
        push(&fanout, "", 10);
        assert!(early.drain().is_empty() && ahead.drain().is_empty());
        fanout.skip_to(20);
        assert!(early.is_woken());
        assert_eq!(early.0.take(), FanoutRead::Behind { next: 10, first: 20 });
        push(&fanout, "", 7);
        assert_eq!(ahead.drain(), [25, 26]);
        fanout.close_readers();
        assert!(ahead.is_woken());
        assert_eq!(ahead.0.take(), FanoutRead::Closed);
    }
}
