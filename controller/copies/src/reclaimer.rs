//! Frees disk space on demand, ahead of the collector's schedule.
//!
//! While space is low, the fastest-growing keys lose their superseded saves at once. If a write still fails,
//! large histories lose their older half. Last saves, protected saves and saves being read always stay.

use crate::collector::delete_objects;
use crate::completer::Completer;
use crate::contents::FolderUsage;
use crate::disk::Space;
use crate::error::{ReplicaError, Result};
use crate::raft::key_of;
use crate::wire::SizeClass::Small;
use holdfast_files::{Completed, ObjectName};
use holdfast_state::files::CopyReads;
use holdfast_types::KeyConfig;
use holdfast_types::files::{SaveId, SaveKind};
use parking_lot::Mutex;
use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout};

const TICK: Duration = Duration::from_millis(200);
/// How long a refused write waits for room.
const WRITE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a garbage collection may block its key's new saves while it waits for a save in progress.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);
/// The cooldown after dropping history has failed to make enough room.
const HISTORY_COOLDOWN: Duration = Duration::from_secs(2);
const KEYS_PER_PASS: usize = 64;
/// A key's garbage is collected early once the key has grown by this percentage of the remaining space.
const GROWTH_PERCENT: u64 = 12;
/// The percentage of the replica's size from which a key's history counts as large.
const LARGE_HISTORY_PERCENT: u64 = 1;
/// The space to free beyond the refused write's need, since other writes compete for it.
const MARGIN_BYTES: u64 = 1 << 20;
/// How many of a key's newest saves a lagging replica checks, to find a complete one to collect up to.
const ANCHORS_MAX: usize = 8;

pub(crate) struct Reclaimer {
    completer: Arc<Completer>,
    /// When the last finished pass to free space began.
    last_pass: Mutex<Option<Instant>>,
    pass_ended: Notify,
}

/// A key and its anchor, the save up to which the key's garbage is collected. The anchor is the newest save
/// that is complete in this replica and not newer than the save that every replica must have.
struct AnchoredKey {
    key: KeyConfig,
    anchor: Completed,
    /// Whether every replica must have `anchor`. If not, it may be uncommitted, so its parent must be kept.
    is_required: bool,
}

impl Reclaimer {
    pub fn new(completer: Arc<Completer>) -> Self {
        Self { completer, last_pass: Mutex::default(), pass_ended: Notify::new() }
    }

    /// Waits until the reclaimer has tried to make room for a write that was just refused.
    pub async fn wait_for_pass(&self) {
        let now = Some(Instant::now());
        let passed = async {
            while *self.last_pass.lock() < now {
                self.pass_ended.notified().await;
            }
        };
        let _ = timeout(WRITE_TIMEOUT, passed).await;
    }

    pub async fn run(&self) {
        let mut cooldown_ends = Instant::now();
        loop {
            sleep(TICK).await;
            let began = Instant::now();
            if let Err(error) = self.pass(&mut cooldown_ends).await {
                tracing::debug!(%error, "failed to free replica space");
            }
            *self.last_pass.lock() = Some(began);
            self.pass_ended.notify_waiters();
        }
    }

    async fn pass(&self, cooldown_ends: &mut Instant) -> Result<()> {
        let own = &self.completer.own;
        let wanted = own.state.lock().wanted_room_bytes.take();
        let space = own.state.lock().space;
        // Delete nothing until this cluster owns the store: it may be all that is left of another cluster.
        if (wanted.is_none() && !space.is_short) || self.completer.raft.epoch()?.is_none() {
            return Ok(());
        }
        let least_percent = if wanted.is_some() { 0 } else { GROWTH_PERCENT };
        let mut grown = self.folders(|it| it.new_objects > 0 && growth_percent(it, space) >= least_percent);
        grown.sort_by_key(|(_, usage)| Reverse(growth_percent(usage, space)));
        let mut is_exhausted = grown.len() <= KEYS_PER_PASS;
        for (path, usage) in grown.into_iter().take(KEYS_PER_PASS) {
            match self.drop_superseded(&path).await {
                Ok(being_read) if !being_read.is_empty() => {}
                Err(ReplicaError::Busy(_)) => is_exhausted = false,
                // Reset the key's growth counters, even after an error. The periodic collector will retry.
                _ => own.state.lock().contents.note_collected(&path, usage),
            }
            let room_bytes = own.refresh_space().await?.room_bytes;
            if wanted.is_some_and(|wanted| room_bytes >= wanted + MARGIN_BYTES) {
                return Ok(());
            }
        }
        if let Some(wanted) = wanted
            && is_exhausted
            && Instant::now() >= *cooldown_ends
        {
            *cooldown_ends = Instant::now() + HISTORY_COOLDOWN;
            self.drop_history(wanted).await?;
            if own.state.lock().space.room_bytes >= wanted {
                *cooldown_ends = Instant::now();
            }
        }
        Ok(())
    }

    fn folders(&self, is_wanted: impl Fn(&FolderUsage) -> bool) -> Vec<(Arc<str>, FolderUsage)> {
        let state = self.completer.own.state.lock();
        let wanted = state.contents.folders().filter(|(_, usage)| is_wanted(usage));
        wanted.map(|(path, usage)| (path.clone(), *usage)).collect()
    }

    async fn anchored(&self, path: &Arc<str>) -> Result<Option<AnchoredKey>> {
        let completer = &self.completer;
        let path = path.clone();
        let found = completer.own.on_disk(Small, move |_, disk| disk.identify(&path)).await?;
        let Some(key) = found.and_then(|(folder, _)| key_of(&folder)) else { return Ok(None) };
        let required = completer.raft.view().required_save(&key)?.and_then(|it| Some(it.save?.id));
        // Try older saves too, since a replica with a full disk may be unable to fetch the key's latest.
        let saves = completer.key_store(&key).save_ids().await?;
        for save in saves.into_iter().filter(|save| Some(*save) <= required).take(ANCHORS_MAX) {
            // Never collect up to a save that records the deletion of the key's files, since it may be
            // uncommitted. If it is committed, the regular collector deletes the files.
            if let Some(anchor) = completer.find_complete(&key, save).await?
                && anchor.save.kind != SaveKind::Delete
            {
                return Ok(Some(AnchoredKey { key, anchor, is_required: Some(save) == required }));
            }
        }
        Ok(None)
    }

    /// Returns the earlier saves that the key's newest complete save keeps as history, newest first.
    fn history(&self, AnchoredKey { anchor, .. }: &AnchoredKey) -> Vec<SaveId> {
        anchor.history(self.completer.raft.wall_ms(), self.completer.keep_ms)
    }

    /// Deletes a key's saves older than `anchor`, except `history`, protected saves and saves being read.
    /// Returns the older saves that are being read and are not in `history`.
    async fn collect(
        &self,
        AnchoredKey { key, anchor, .. }: &AnchoredKey,
        history: &[SaveId],
    ) -> Result<Vec<SaveId>> {
        let completer = &self.completer;
        let collecting = completer.begin_collection(key, Some(anchor.save.id), BARRIER_TIMEOUT).await?;
        let spared = [history, &completer.raft.protected_saves(key)?, &collecting.being_read].concat();
        let garbage = completer.key_store(key).garbage(anchor.save.id, &spared, u64::MAX, 0).await?;
        let collected = delete_objects(&completer.own, key, garbage.objects).await;
        collecting.check_not_stopped()?;
        collected?;
        Ok(collecting.being_read.iter().copied().filter(|save| !history.contains(save)).collect())
    }

    async fn drop_superseded(&self, path: &Arc<str>) -> Result<Vec<SaveId>> {
        let Some(anchored) = self.anchored(path).await? else { return Ok(Vec::new()) };
        self.collect(&anchored, &self.history(&anchored)).await
    }

    async fn drop_history(&self, wanted: u64) -> Result<()> {
        let own = &self.completer.own;
        let space = own.refresh_space().await?;
        let missing_bytes = (wanted + space.overdrawn_bytes).saturating_sub(space.room_bytes);
        if missing_bytes == 0 {
            return Ok(());
        }
        let large_bytes = own.state.lock().marker.bytes / 100 * LARGE_HISTORY_PERCENT;
        let mut keys = Vec::new();
        for (path, _) in self.folders(|usage| usage.bytes > large_bytes) {
            let Ok(Some(anchored)) = self.anchored(&path).await else { continue };
            let last = anchored.anchor.save;
            let mut objects = own.list(path.to_string()).await?;
            objects.retain(|(name, _)| ObjectName::parse(name).is_some_and(|it| it.save <= last.id));
            let bytes = objects.iter().map(|(_, size)| size).sum::<u64>().saturating_sub(last.bytes);
            if bytes > large_bytes.max(last.bytes / 2) {
                keys.push((bytes, anchored));
            }
        }
        // Drop no old saves if dropping them all would free too little: something else has filled the disk.
        if keys.iter().map(|(bytes, _)| bytes).sum::<u64>() < missing_bytes {
            return Ok(());
        }
        keys.sort_by_key(|(bytes, _)| Reverse(*bytes));
        for (_, anchored) in &keys {
            if self.shorten_history(anchored, wanted + MARGIN_BYTES).await? >= wanted {
                break;
            }
        }
        Ok(())
    }

    /// Keeps dropping the older half of a key's history until `wanted` bytes are free. Returns free bytes.
    async fn shorten_history(&self, anchored: &AnchoredKey, wanted: u64) -> Result<u64> {
        let own = &self.completer.own;
        let key = &anchored.key;
        let mut history = self.history(anchored);
        let before = own.refresh_space().await?.room_bytes;
        let mut room_bytes = before;
        while room_bytes < wanted
            && (anchored.is_required || history.len() > 1)
            && let Some(dropped) = history.split_off(history.len() / 2).into_iter().max()
        {
            self.completer.work(key).state.lock().drop_history_up_to(dropped);
            self.collect(anchored, &history).await?;
            room_bytes = own.refresh_space().await?.room_bytes;
        }
        if room_bytes > before {
            let kept = history.len();
            tracing::warn!(
                key.namespace,
                key = key.name,
                kept,
                "this copy was full, and has dropped the key's older saves"
            );
        }
        Ok(room_bytes)
    }
}

/// Returns a key's growth as a percentage of the remaining bytes or inodes, whichever is higher.
fn growth_percent(usage: &FolderUsage, space: Space) -> u64 {
    let percent = |gained: u64, room: u64| gained.saturating_mul(100) / room.max(1);
    let of_inodes = percent(usage.new_objects, space.room_inodes);
    if space.room_inodes == 0 { of_inodes } else { of_inodes.max(percent(usage.new_bytes, space.room_bytes)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_key_that_takes_most_of_what_is_short_comes_first() {
        let large = FolderUsage { new_bytes: 1 << 30, new_objects: 300, ..FolderUsage::default() };
        let many = FolderUsage { new_bytes: 1 << 20, new_objects: 5_000, ..FolderUsage::default() };
        let is_large_first = |room_bytes, room_inodes| {
            let space = Space { room_bytes, room_inodes, ..Space::default() };
            growth_percent(&large, space) > growth_percent(&many, space)
        };
        assert!(is_large_first(1 << 30, u64::MAX) && is_large_first(0, 1_000));
        assert!(!is_large_first(1 << 40, 1_000) && !is_large_first(0, 0));
    }
}
