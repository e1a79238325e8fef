//! Reads the events and renewals of keys once, for all watches of this controller.
//!
//! ```text
//!   rows of the state ──▶ KeyFeed::run ──▶ ring of events ───┬─▶ FeedReader, one for each watch
//!   renewals of apply ──▶      "       ──▶ ring of renewals ─┘        ▲
//!   rows of the state ────────────────────────────────────────────────┘ only while it is behind the ring
//! ```
//!
//! The ring buffer of events caches the stored rows and shares their numbers, so a reader switches between
//! the two without gaps or duplicates. Renewals are not stored, so a slow reader misses some.

mod events;
mod fanout;

pub use events::FeedEvent;
pub use fanout::KeyFilter;

use crate::wakeups::{Topic, Wakeups};
use events::{key_event, renewal_event};
use fanout::{Fanout, FanoutRead, FanoutReader, TAKEN_MAX};
use holdfast_api::watch::KeyPosition;
use holdfast_keys::{KeyEventReads, Renewal};
use holdfast_raft_store::{RenewalsWanted, Store};
use holdfast_state::backends::BackendReads;
use holdfast_tables::StateError;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::sleep;

/// Capacity of each ring buffer: 10 MiB with ordinary names, 64 MiB with the longest.
const RING_MAX: u32 = 32_768;
/// Rows read before yielding to other tasks.
const ROWS_PER_TURN: usize = 128;
/// Estimated CPU cost of waking one watch. After sending a batch of events, the feed sleeps this long per
/// wakeup that batching avoided. A lone event thus causes no delay, and a flood is sent in growing batches.
const WAKEUP_COST: Duration = Duration::from_micros(10);
/// The feed skips pauses shorter than this, which is the timer's resolution.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const PAUSE_MAX: Duration = Duration::from_millis(10);

#[derive(Clone)]
pub struct KeyFeed {
    store: Store,
    events: Fanout,
    renewals: Fanout,
    /// Notified when a reader joins. The feed is idle while it has no readers.
    joined: Arc<Notify>,
}

impl KeyFeed {
    pub fn new(store: Store) -> Self {
        Self { store, events: Fanout::default(), renewals: Fanout::default(), joined: Arc::default() }
    }

    pub async fn run(self, wakeups: Wakeups) {
        let mut changes = wakeups.subscribe(Topic::KeyEvents);
        let mut renewals = wakeups.renewals();
        loop {
            let mut renewed = Vec::new();
            tokio::select! {
                biased;
                renewal = renewals.recv() => match renewal {
                    Ok(renewal) => renewed.push(renewal),
                    Err(error) => tracing::warn!(%error, "key watches missed renewals: this controller is too busy"),
                },
                () = changes.changed(), if self.events.has_readers() => {}
                () = self.joined.notified() => {}
            }
            renewed.extend((0..renewals.len()).map_while(|_| renewals.try_recv().ok()));
            if !self.events.has_readers() {
                continue;
            }
            let pause = match self.round(&renewed).await {
                Ok(saved) => WAKEUP_COST.saturating_mul(saved.try_into().unwrap_or(u32::MAX)),
                Err(error) => {
                    tracing::error!(%error, "reading the state failed; all watches of keys have ended");
                    self.events.close_readers();
                    PAUSE_MAX
                }
            };
            if pause >= PAUSE_MIN {
                sleep(pause.min(PAUSE_MAX)).await;
            }
        }
    }

    /// Appends the new key events first and the renewals in `renewed` second, so that no watch sees a renewal
    /// before its key's acquisition. Returns how many wakeups of watches were avoided by batching.
    async fn round(&self, renewed: &[Arc<Renewal>]) -> Result<usize, StateError> {
        Ok(self.push_events().await? + self.push_renewals(renewed).await?)
    }

    /// Appends the state's new events to the ring buffer. Returns how many wakeups of readers were avoided by
    /// appending several events at once.
    async fn push_events(&self) -> Result<usize, StateError> {
        let view = self.store.local().view;
        let capacity = view.cluster()?.map_or(RING_MAX, |cluster| cluster.key_events_kept.min(RING_MAX));
        let end = view.progress()?.key_events;
        let mut saved = 0;
        while self.events.end() < end {
            let next = self.events.end();
            let is_near = end - next <= u64::from(capacity);
            let records = if is_near { view.key_events(next, ROWS_PER_TURN)? } else { None };
            match records {
                Some(records) if records.is_empty() => break,
                Some(records) => {
                    saved +=
                        self.events.push(records.into_iter().map(key_event).collect(), capacity as usize);
                }
                // Skip ahead: the feed is too far behind, as after a snapshot. Refill only half the ring
                // buffer, which serves watches that resume after a failover and is not soon overwritten.
                None => {
                    let recent = view.progress()?.key_events.saturating_sub(u64::from(capacity / 2));
                    self.events.skip_to(recent.max(next + 1));
                }
            }
            yield_now().await;
        }
        Ok(saved)
    }

    async fn push_renewals(&self, renewals: &[Arc<Renewal>]) -> Result<usize, StateError> {
        let view = self.store.local().view;
        let mut events = Vec::new();
        let mut saved = 0;
        for renewal in renewals {
            for key in view.renewed_keys(renewal)? {
                events.push(renewal_event(renewal, key));
                if events.len() == ROWS_PER_TURN {
                    saved += self.renewals.push(std::mem::take(&mut events), RING_MAX as usize);
                    yield_now().await;
                }
            }
        }
        Ok(saved + self.renewals.push(events, RING_MAX as usize))
    }

    /// Returns a reader of the events after `position`. `next` is the number of the first of them.
    pub fn reader(
        &self,
        filter: KeyFilter,
        position: KeyPosition,
        next: u64,
        with_renewals: bool,
    ) -> FeedReader {
        let wake = Arc::new(Notify::new());
        let events = self.events.reader(filter.clone(), next, Arc::clone(&wake));
        let renewals = with_renewals.then(|| {
            (self.renewals.reader(filter, self.renewals.end(), Arc::clone(&wake)), self.store.want_renewals())
        });
        self.joined.notify_one();
        FeedReader { store: self.store.clone(), events, renewals, wake, position }
    }
}

pub enum FeedError {
    /// The events that the reader needs have been overwritten.
    Overtaken,
    Unreadable,
}

pub struct FeedReader {
    store: Store,
    events: FanoutReader,
    renewals: Option<(FanoutReader, RenewalsWanted)>,
    wake: Arc<Notify>,
    position: KeyPosition,
}

impl FeedReader {
    /// Resolves when new events may be available.
    pub async fn ready(&self) {
        self.wake.notified().await;
    }

    /// Returns the position up to which all matching events have been taken.
    pub fn position(&self) -> KeyPosition {
        self.position
    }

    /// Takes the next few events, if any, and advances the position.
    pub fn take(&mut self) -> Result<Vec<Arc<FeedEvent>>, FeedError> {
        let (mut taken, passed, is_at_end) = match self.events.take() {
            FanoutRead::Events { matching, passed, is_at_end } => (matching, passed, is_at_end),
            FanoutRead::Behind { next, .. } => return self.take_stored(next),
            FanoutRead::Closed => return Err(FeedError::Unreadable),
        };
        self.position = passed.map_or(self.position, |passed| passed.max(self.position));
        if is_at_end && let Some((renewals, _)) = &self.renewals {
            match renewals.take() {
                FanoutRead::Events { matching, .. } => taken.extend(matching),
                FanoutRead::Behind { first, .. } => renewals.seek(first),
                FanoutRead::Closed => return Err(FeedError::Unreadable),
            }
        }
        Ok(taken)
    }

    fn take_stored(&mut self, next: u64) -> Result<Vec<Arc<FeedEvent>>, FeedError> {
        let records = self.store.local().view.key_events(next, TAKEN_MAX).map_err(|error| {
            tracing::error!(%error, "reading the state failed; a watch of keys has ended");
            FeedError::Unreadable
        })?;
        let events: Vec<_> = records.ok_or(FeedError::Overtaken)?.into_iter().map(key_event).collect();
        self.events.seek(next + events.len() as u64);
        self.position = events.last().and_then(FeedEvent::id).unwrap_or(self.position);
        Ok(events.into_iter().filter(|event| self.events.filter.matches(event)).map(Arc::new).collect())
    }
}
