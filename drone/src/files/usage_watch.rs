//! Measures the directory of a running backend, and stops the backend if it grows too large.

use super::slot::{KeySlot, blocking};
use super::working_copies::DATA;
use holdfast_agent::files::{DiskTrend, KeyLimits, KeyUsage};
use holdfast_api::files_record::Usage;
use parking_lot::Mutex;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::sync::{Notify, watch};
use tokio::time::sleep;
use tracing::{debug, warn};

const FAILURE_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Room {
    pub(super) trend: Mutex<DiskTrend>,
    pub(super) watches: Mutex<Vec<Weak<UsageWatch>>>,
    pub(super) has_new_watch: Notify,
    /// The total space reserved by downloads in progress.
    pub(super) promised: watch::Sender<Usage>,
}

/// Monitors the size of one backend's directory until it is dropped.
pub(super) struct UsageWatch {
    pub(super) slot: Arc<KeySlot>,
    pub(super) usage: Mutex<KeyUsage>,
    measuring: tokio::sync::Mutex<()>,
    verdict: watch::Sender<Option<String>>,
}

impl UsageWatch {
    /// Starts watching the directory's size. If it may already exceed its limits, measures it before the
    /// backend can write to it, because the backend is allowed to keep the size that it started with.
    pub(super) async fn begin(room: &Room, slot: &Arc<KeySlot>, limits: KeyLimits) -> Arc<Self> {
        let last = slot.last_usage.lock().used;
        let is_within = limits.is_unlimited() || last.is_some_and(|used| !used.exceeds(limits.usage()));
        let watch = Arc::new(Self {
            slot: Arc::clone(slot),
            usage: Mutex::new(KeyUsage::new(limits, is_within, Instant::now())),
            measuring: Default::default(),
            verdict: Default::default(),
        });
        if !is_within {
            watch.measure(room).await;
        }
        let mut watches = room.watches.lock();
        if watches.is_empty() {
            room.has_new_watch.notify_one();
        }
        watches.push(Arc::downgrade(&watch));
        drop(watches);
        watch
    }

    /// Waits until the backend must be stopped, and returns the reason.
    pub(super) async fn exceeded(&self) -> String {
        let verdict = self.verdict.subscribe().wait_for(Option::is_some).await.map(|it| it.clone());
        verdict.ok().flatten().unwrap_or_default()
    }

    pub(super) fn is_due(&self, consumed: Usage, now: Instant) -> bool {
        self.usage.lock().is_due(consumed, now) && self.measuring.try_lock().is_ok()
    }

    pub(super) async fn measure(&self, room: &Room) {
        let _measuring = self.measuring.lock().await;
        let consumed = room.trend.lock().consumed;
        let dir = self.slot.dir.join(DATA);
        let measured = blocking(move || Ok((Instant::now(), holdfast_files::measure(&dir)?))).await;
        let Ok((began, used)) =
            measured.inspect_err(|e| debug!(key = self.slot.key.name, "cannot measure disk usage: {e}"))
        else {
            return sleep(FAILURE_PAUSE).await;
        };
        self.slot.last_usage.lock().used = Some(used);
        let verdict = self.usage.lock().take(used, consumed, began, Instant::now());
        if let Some(why) = verdict {
            self.stop(why);
        }
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.verdict.borrow().is_some()
    }

    pub(super) fn stop(&self, why: String) {
        if !self.is_stopped() {
            warn!(self.slot.key.namespace, key = self.slot.key.name, "killing the backend: {why}");
            self.verdict.send_replace(Some(why));
        }
    }
}
