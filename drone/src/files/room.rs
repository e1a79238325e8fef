//! Monitors free disk space and makes room for downloads. The rules are in `holdfast_agent::files`.

use super::keeper::FilesKeeper;
use super::slot::{KeySlot, blocking};
use super::usage_watch::UsageWatch;
use super::working_copies::NOTE;
use futures::StreamExt;
use holdfast_agent::files::{DiskSpace, Failure, Result, RoundResult};
use holdfast_api::files_record::Usage;
use std::io;
use std::mem::DropGuard;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

/// Intervals between readings of free space, with and without running backends.
const POLL: Duration = Duration::from_millis(100);
const IDLE_POLL: Duration = Duration::from_secs(2);
/// Minimum intervals between eviction attempts, and between updates of the announced free space.
const EVICT_INTERVAL: Duration = Duration::from_secs(1);
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);
/// Limit on directories measured at once. Size limit checks and disk-full checks each get this many.
const MEASURES_MAX: usize = 8;
/// Cooldown before a key that filled the disk may restart, unless space has been freed.
const DISK_FULL_COOLDOWN: Duration = Duration::from_secs(20);
const FILLS_DISK: &str = "the drone's disk is nearly full, and this key's directory was growing most";

impl FilesKeeper {
    pub(super) async fn space(&self) -> io::Result<DiskSpace> {
        let copies = Arc::clone(&self.copies);
        blocking(move || copies.space()).await
    }

    /// Returns the working copies that can be evicted because the store has their content. Returns none if
    /// this cluster no longer owns the store, since the store may then have been emptied.
    fn caches(&self) -> Vec<Arc<KeySlot>> {
        let are_caches = !self.health.is_disowned();
        self.slots_where(|copy| are_caches && copy.may_be_evicted())
    }

    fn cached(&self) -> Usage {
        self.caches()
            .iter()
            .map(|slot| slot.working_copy.lock().evictable())
            .fold(Usage::default(), Usage::plus)
    }

    /// Evicts the least recently used caches until `more` fits. Returns whether the disk was short of space.
    pub(super) async fn make_room(&self, more: Usage) -> io::Result<bool> {
        if !self.space().await?.is_short(more) {
            return Ok(false);
        }
        let mut slots = self.caches();
        let copies = Arc::clone(&self.copies);
        blocking(move || {
            slots.sort_by_cached_key(|slot| slot.dir.join(NOTE).metadata().and_then(|it| it.modified()).ok());
            // One undeletable copy must not block eviction. The periodic cleanup logs the error.
            let _ = copies.purge();
            for slot in slots {
                if copies.space()?.is_short(more) && slot.evict().unwrap_or(false) {
                    let _ = copies.purge();
                }
            }
            Ok(true)
        })
        .await
    }

    /// Reserves room for a download until the result is dropped, evicting caches as needed. If the download
    /// cannot fit, fails without evicting.
    pub(super) async fn reserve_room(&self, size: Usage) -> Result<impl Sized> {
        let mut changes = self.room.promised.subscribe();
        loop {
            let promised = *changes.borrow_and_update();
            let wanted = promised.plus(size);
            let mut space = self.space().await?;
            let mut room = space.download_room(Usage::default());
            if wanted.exceeds(room) {
                // Delete the discarded working copies first, since they may still take up space.
                let copies = Arc::clone(&self.copies);
                let _ = blocking(move || copies.purge()).await;
                space = self.space().await?;
                room = space.download_room(self.cached());
            }
            if size.exceeds(room) {
                return Err(Failure::Other(format!(
                    "they need about {} bytes and {} inodes, and the drone's disk has room for {} and {}",
                    size.bytes, size.files, room.bytes, room.files
                )));
            }
            let is_promised = (size == Usage::default() || !wanted.exceeds(room))
                && self.room.promised.send_if_modified(|now| {
                    let still_fits = !now.exceeds(promised) || !now.plus(size).exceeds(room);
                    *now = if still_fits { now.plus(size) } else { *now };
                    still_fits
                });
            if is_promised {
                let promise = DropGuard::new(&self.room.promised, move |all| {
                    all.send_modify(|it| *it = it.minus(size))
                });
                if space.is_short(wanted) {
                    self.make_room(wanted).await?;
                }
                return Ok(promise);
            }
            // This cannot fail, since the sender outlives this call.
            let _ = changes.changed().await;
        }
    }

    /// While the disk is nearly full, a key that filled it may restart only after a cooldown and a save of
    /// its files. Files too large to save need only the cooldown, so that the backend can shrink them.
    pub(super) async fn check_restart(&self, slot: &KeySlot) -> Result<()> {
        let Some(filled_at) = slot.last_usage.lock().filled_disk_at else { return Ok(()) };
        let has_to_wait = filled_at.elapsed() < DISK_FULL_COOLDOWN || slot.working_copy.lock().awaits_save();
        if has_to_wait && self.space().await?.is_critical() {
            return Err(Failure::Other(format!("{FILLS_DISK}; it starts again after its final save")));
        }
        slot.last_usage.lock().filled_disk_at = None;
        Ok(())
    }

    fn announce_room(&self, space: DiskSpace) {
        let cached = self.cached();
        self.health.announce(|files| {
            let last = Usage {
                bytes: files.room_bytes.unwrap_or(u64::MAX),
                files: files.room_files.unwrap_or(u64::MAX),
            };
            let room = space.announced_room(cached, last);
            files.room_bytes = Some(room.bytes).filter(|room| *room < u64::MAX);
            files.room_files = Some(room.files).filter(|room| *room < u64::MAX);
        });
    }
}

fn is_idle(task: &Option<JoinHandle<()>>) -> bool {
    task.as_ref().is_none_or(JoinHandle::is_finished)
}

/// Polls the disk's free space. Directories are measured in other tasks, so a huge one delays nothing else.
pub(super) async fn monitor_disk_space(keeper: Arc<FilesKeeper>) {
    let room = &keeper.room;
    let mut round = None;
    let mut eviction = None;
    let mut measures: Vec<JoinHandle<()>> = Vec::new();
    let mut announce_at = Instant::now();
    loop {
        let Ok(space) = keeper.space().await else {
            sleep(IDLE_POLL).await;
            continue;
        };
        let now = Instant::now();
        room.trend.lock().take(space);
        if now >= announce_at {
            announce_at = now + ANNOUNCE_INTERVAL;
            keeper.announce_room(space);
        }
        if space.is_short(Usage::default()) && is_idle(&eviction) {
            eviction = Some(tokio::spawn(evict(Arc::clone(&keeper))));
        }
        let watches: Vec<_> = {
            let mut watches = room.watches.lock();
            watches.retain(|watch| watch.strong_count() > 0);
            watches.iter().filter_map(Weak::upgrade).collect()
        };
        if is_idle(&round) && room.trend.lock().begin_round(space) {
            round = Some(tokio::spawn(compare_growth(Arc::clone(&keeper), watches.clone(), space)));
        }
        let pause = if watches.is_empty() { IDLE_POLL } else { POLL };
        let consumed = room.trend.lock().consumed;
        let mut due: Vec<_> = watches.into_iter().filter(|it| it.is_due(consumed, now)).collect();
        measures.retain(|task| !task.is_finished());
        while !due.is_empty() && measures.len() < MEASURES_MAX {
            let batch = due.split_off(due.len() - due.len().div_ceil(MEASURES_MAX - measures.len()));
            let keeper = Arc::clone(&keeper);
            measures.push(tokio::spawn(async move {
                for watch in batch {
                    let consumed = keeper.room.trend.lock().consumed;
                    if watch.is_due(consumed, Instant::now()) {
                        watch.measure(&keeper.room).await;
                    }
                }
            }));
        }
        drop(due);
        let _ = timeout(pause, room.has_new_watch.notified()).await;
    }
}

async fn evict(keeper: Arc<FilesKeeper>) {
    let has_caches = !keeper.caches().is_empty();
    // Back off without logging: the periodic cleanup hits the same disk error and logs it.
    if !has_caches || keeper.make_room(Usage::default()).await.is_err() {
        sleep(EVICT_INTERVAL).await;
    }
}

/// Measures each running key's files. Stops the backend that fills the disk, unless evicting caches helps.
async fn compare_growth(keeper: Arc<FilesKeeper>, mut watches: Vec<Arc<UsageWatch>>, space: DiskSpace) {
    watches.retain(|watch| !watch.is_stopped());
    let measures: Vec<_> = watches.iter().map(|watch| watch.measure(&keeper.room)).collect();
    futures::stream::iter(measures).buffer_unordered(MEASURES_MAX).collect::<()>().await;
    let growths: Vec<Usage> = watches.iter().map(|watch| watch.usage.lock().growth()).collect();
    let RoundResult { culprit, is_baseline } = keeper.room.trend.lock().end_round(space, &growths);
    if is_baseline {
        watches.iter().for_each(|watch| watch.usage.lock().set_baseline());
    }
    let Some(culprit) = culprit.and_then(|at| watches.get(at)) else { return };
    let _ = keeper.make_room(Usage::default()).await;
    if keeper.space().await.is_ok_and(|space| space.is_critical()) {
        culprit.slot.last_usage.lock().filled_disk_at = Some(Instant::now());
        culprit.stop(FILLS_DISK.to_owned());
    }
}
