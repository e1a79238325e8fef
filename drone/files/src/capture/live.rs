//! Saves a directory repeatedly while a backend writes to it, and detects changes without pausing it.

use crate::budget::progress::Progress;
use crate::budget::{FEW_FILES, LIVE_SAVES, cancelled, release_free_memory, yielding};
use crate::capture::cut::PieceMemo;
use crate::capture::exclude::Exclude;
use crate::capture::spool::Spool;
use crate::capture::tracker::{AuditCursor, Dirs, Id, Purpose, ReadMode, Tracker, WatchPool, WriterCache};
use crate::capture::update::{apply, attach_by_id, attach_by_path};
use crate::capture::writers::Writers;
use crate::capture::{Capture, DOUBTFUL_BYTES_MAX, SMALL_FILE_BYTES, cost, equals_saved, size};
use crate::format::catalog::{Catalog, SavedId};
use crate::format::chunk::BULK_BYTES;
use crate::format::manifest::NewSave;
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::transfer::base::Base;
use crate::transfer::disk::Inode;
use crate::transfer::finish::{Content, finish};
use crate::transfer::packer::Packer;
use crate::transfer::upload::SaveWriter;
use futures::executor::block_on;
use futures::lock::Mutex;
use holdfast_types::files::{Save, SaveFormat, SaveId, WATCHED_ENTRIES_MIN};
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

/// How often a save checks that the objects it reuses still exist. One lost object ruins all later saves.
const CHECK_INTERVAL_MS: u64 = 60_000;
/// The most objects whose existence one save checks, since a client's response may wait for the save.
const CHECKED_OBJECTS_MAX: usize = 64;
/// If the directory changes during this many scans in a row, it counts as changed.
const SCANS_MAX: usize = 4;

/// How reliable a `false` from [`LiveFiles::may_have_changed`] is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Accuracy {
    Exact,
    /// The check may miss a change that is undone while it runs, in a file with unreliable timestamps.
    Inexact,
}

/// Tracks and saves a running backend's directory. Clones share the state; one operation runs at a time.
#[derive(Clone)]
pub struct LiveFiles {
    state: Arc<Mutex<LiveState>>,
    must_save: Arc<AtomicBool>,
    slow_files: Arc<parking_lot::Mutex<Option<String>>>,
    pool: WatchPool,
}

struct LiveState {
    tracker: Tracker,
    /// The save that changes are tracked against. `None` before the first save and after a failed write.
    base: Option<Base>,
    audit: AuditCursor,
    memo: PieceMemo,
    /// Until this time, a save freezes the backend's processes without first trying to read while they run.
    cooldown_until: Instant,
}

/// The files that saves of a running backend have assumed to be unchanged since the save `base`.
pub(crate) struct AssumedUnchanged {
    pub base: SaveId,
    pub inodes: HashMap<SavedId, Inode>,
    pub pool: WatchPool,
}

impl LiveFiles {
    /// Tracks a directory that may have unsaved changes.
    pub fn unsaved(dir: &Path, exclude: Exclude, pool: &WatchPool) -> Self {
        let tracker = Tracker::new(dir, exclude, Some(pool.clone()));
        let state = Arc::new(Mutex::new(LiveState {
            tracker,
            base: None,
            audit: AuditCursor::default(),
            memo: PieceMemo::default(),
            cooldown_until: Instant::now(),
        }));
        Self { state, must_save: Arc::new(true.into()), slow_files: Arc::default(), pool: pool.clone() }
    }

    /// Tracks a directory that equals its last save and has no writer yet. Blocks, but reads no file.
    pub fn saved(dir: &Path, exclude: Exclude, pool: &WatchPool) -> Self {
        let files = Self::unsaved(dir, exclude, pool);
        files.must_save.store(false, Relaxed);
        let tracker = &mut block_on(files.state.clone().lock_owned()).tracker;
        tracker.set_baseline();
        // Limit the scan to about `WATCHED_ENTRIES_MIN` directory entries (three steps each), since the
        // backend's start waits for it. A later scan covers the remaining entries.
        let mut steps = 0..3 * WATCHED_ENTRIES_MIN;
        if tracker.refresh(Purpose::Update, &mut || steps.next().map(drop).ok_or_else(cancelled)) == Ok(true)
        {
            tracker.end_first_scan();
        }
        files
    }

    /// Forces the next save even without changes, for when the last one may not have been committed.
    pub fn require_save(&self) {
        self.must_save.store(true, Relaxed);
    }

    /// Describes the large files that the last save had to read. Does not wait for a running save.
    pub fn slow_files(&self) -> Option<String> {
        self.slow_files.lock().clone()
    }

    /// Returns true if the directory has inotify watches. Blocks while another operation runs.
    pub fn is_watched(&self) -> bool {
        block_on(self.state.lock()).tracker.is_watched()
    }

    /// Returns true if the directory may differ from the last save. Blocks, but never stops the writers.
    pub fn may_have_changed(&self, accuracy: Accuracy, writers: &dyn Writers) -> bool {
        let state = &mut *block_on(self.state.lock());
        self.must_save.load(Relaxed) || state.is_unchanged(accuracy, writers) != Ok(true)
    }

    /// Looks for changes that tracking missed, for about `within`. Blocks. Returns true after a full pass.
    pub fn audit(&self, within: Duration) -> bool {
        let began = Instant::now();
        let LiveState { tracker, base, audit, .. } = &mut *block_on(self.state.lock());
        // Ignore the error: the next save reports it.
        let Ok(mut dirs) = Dirs::new(tracker.dir()) else { return false };
        while began.elapsed() < within {
            let catalog = base.as_mut().map(|base| &mut base.catalog);
            let Some(next) = tracker.audit(&mut dirs, *audit, catalog) else {
                *audit = AuditCursor::default();
                return true;
            };
            *audit = next;
        }
        false
    }

    /// Rechecks all metadata after the backend has ended, to count changes that tracking missed. Returns the
    /// files that are still assumed to equal the last save. Blocks.
    pub(crate) fn audit_at_end(self, mut step: impl FnMut() -> Result<()>) -> Result<AssumedUnchanged> {
        let LiveState { tracker, base, .. } = &mut *block_on(self.state.lock());
        *base = None;
        tracker.refresh(Purpose::Update, &mut step)?;
        tracker.audit_metadata(&mut step)?;
        tracker.refresh(Purpose::Update, &mut step)?;
        let ids = tracker.mirror.all_ids().filter(|&id| tracker.is_assumed_saved(id));
        let inodes =
            ids.filter_map(|id| Some((tracker.mirror[id].saved_id?, tracker.mirror[id].inode))).collect();
        let base = tracker.changes.base.ok_or_else(cancelled);
        tracker.restart();
        Ok(AssumedUnchanged { base: base?, inodes, pool: self.pool.clone() })
    }

    /// Returns true if no inode's metadata has changed since the directory equalled its last save. Does not
    /// rely on inotify. The backend must have ended. Blocks, but reads no file.
    pub fn is_untouched(&self) -> bool {
        let LiveState { tracker, base, .. } = &mut *block_on(self.state.lock());
        if base.is_some() || self.must_save.load(Relaxed) || tracker.audit_metadata(&mut || Ok(())).is_err() {
            return false;
        }
        let is_complete = tracker.refresh(Purpose::Scan, &mut || Ok(())) == Ok(true);
        is_complete && !tracker.changes.needs_capture() && tracker.changes.doubtful.is_empty()
    }

    /// Returns true if a save was made while the backend ran. Its change tracking may be incomplete. Blocks.
    pub(crate) fn has_saved(&self) -> bool {
        block_on(self.state.lock()).tracker.changes.base.is_some()
    }

    /// Captures and uploads the directory, stopping the writers if needed. Returns `None` if nothing changed.
    ///
    /// The caller must call [`Self::require_save`] unless the save is committed.
    pub async fn save(
        &self,
        key: &KeyStore,
        new: NewSave,
        writers: Arc<dyn Writers>,
        progress: &Progress,
    ) -> Result<Option<Save>> {
        let (transfer, _cancel) = LIVE_SAVES.enter(key, progress).await;
        let mut state = self.state.clone().lock_owned().await;
        let was_required = self.must_save.swap(true, Relaxed);
        let is_usable =
            |base: &Base| new.reuses && base.id().is_some() && [new.parent, new.donor].contains(&base.id());
        let kept = state.base.take().filter(is_usable);
        let is_attached = kept.is_some() && kept.as_ref().and_then(Base::id) == state.tracker.changes.base;
        let mut base = match kept {
            Some(base) => base,
            None => key.base(&new, &transfer).await?,
        };
        let prepared = async {
            if new.now_ms.abs_diff(base.checked_ms) >= CHECK_INTERVAL_MS {
                key.check(&mut base, &new, CHECKED_OBJECTS_MAX).await?;
            }
            SaveWriter::new(key, new, base.parent(&new), transfer).await
        };
        let mut writer = match prepared.await {
            Ok(writer) => writer,
            Err(error) => {
                state.base = is_attached.then_some(base);
                return Err(error);
            }
        };
        let is_parent = base.id().is_some() && base.id() == new.parent;
        let must_save = was_required || !is_parent || base.is_incomplete;
        let key = key.clone();
        let slow_files = self.slow_files.clone();
        let source = move |packer: &mut Packer| {
            if !is_attached {
                state.attach(&mut base, is_parent, packer)?;
            }
            state.base = Some(base);
            let (content, base) = state.write(&key, &new, &*writers, must_save, packer, &slow_files)?;
            Ok((content, (state, base)))
        };
        let (written, (mut state, mut base)) = writer.write(source).await?;
        let save = written.as_ref().map(|(manifest, _)| manifest.save);
        if let Some((manifest, tail_slot)) = written {
            base.advance(manifest, tail_slot);
        }
        state.tracker.changes.captured.clear();
        state.tracker.changes.base = base.id();
        state.base = Some(base);
        self.must_save.store(false, Relaxed);
        Ok(save)
    }
}

impl LiveState {
    fn is_unchanged(&mut self, accuracy: Accuracy, writers: &dyn Writers) -> Result<bool> {
        let mut are_doubts_checked = false;
        for _ in 0..SCANS_MAX {
            let moves = self.tracker.moves();
            let is_complete = self.tracker.refresh(Purpose::Scan, &mut || Ok(()))?;
            let changes = &self.tracker.changes;
            if changes.needs_capture() {
                return Ok(false);
            }
            // Rescan if anything changed meanwhile, since the scan then does not show a single instant.
            if !is_complete || self.tracker.moves() != moves {
                continue;
            }
            if are_doubts_checked || changes.doubtful.is_empty() {
                self.tracker.end_first_scan();
                return Ok(true);
            }
            if !self.check_doubts(accuracy, writers)? {
                return Ok(false);
            }
            are_doubts_checked = true;
        }
        Ok(false)
    }

    /// Compares files that may have changed unnoticed with the last save. Returns false if one differs, or if
    /// it can be read reliably only by freezing the backend's processes.
    fn check_doubts(&mut self, accuracy: Accuracy, writers: &dyn Writers) -> Result<bool> {
        let Self { tracker, base: Some(Base { catalog, .. }), .. } = self else { return Ok(false) };
        let ids: Vec<Id> = tracker.changes.doubtful.iter().copied().collect();
        tracker.wait_out_stamps(&ids);
        let is_exact = accuracy == Accuracy::Exact;
        // Inspect the backend's processes for mappings or direct I/O on these files: finding none avoids
        // rereading them later. Skip that if a client is waiting (`Exact`) and they are cheap to reread.
        let asks = !is_exact || cost(tracker, &ids) > DOUBTFUL_BYTES_MAX;
        let witness = WriterCache::new(asks.then_some(writers));
        let mut dirs = Dirs::new(tracker.dir())?;
        for id in ids {
            let Some(open) =
                tracker.open_file(&mut dirs, id, ReadMode::Running { witness: &witness, are_many: false })?
            else {
                return Ok(false);
            };
            let gains_by_stop = open.may_gain_by_stop && size(tracker, id) > SMALL_FILE_BYTES;
            if gains_by_stop || (is_exact && !open.is_stable) || tracker.changes.unread.contains(&id) {
                return Ok(false);
            }
            if !equals_saved(tracker, catalog, id, &open, |_| Ok(()))? {
                tracker.mark_unread(id);
                return Ok(false);
            }
            tracker.accept(open);
        }
        Ok(true)
    }

    /// Matches the tracked files to their entries in the save `base`. Unless `is_parent` (`base` is the last
    /// committed save), a file that is matched by its path is reread whatever its timestamps say.
    fn attach(&mut self, base: &mut Base, is_parent: bool, packer: &Packer) -> Result<()> {
        let tracker = &mut self.tracker;
        let known = tracker.changes.base.take();
        if known.is_some() && known == base.id() && base.catalog.format == SaveFormat::V2 {
            attach_by_id(tracker, &mut base.catalog)?;
        } else {
            // Rescan until no directory is renamed during a scan. An old timestamp shows that a file has not
            // moved since the save only if it was read after the file's path was determined.
            let mut is_settled = false;
            for _ in 0..SCANS_MAX {
                let links = tracker.mirror.directory_links;
                is_settled = tracker
                    .refresh(Purpose::Update, &mut || packer.step(0))
                    .map(|_| tracker.mirror.directory_links == links)?;
                if is_settled || !is_parent {
                    break;
                }
            }
            if !is_parent || !is_settled {
                tracker.forget_baseline();
            }
            attach_by_path(tracker, &mut base.catalog)?;
        }
        tracker.changes.base = base.id();
        Ok(())
    }

    /// Captures and packs the changes. A failure after the capture discards the half-updated `base` save.
    fn write(
        &mut self,
        key: &KeyStore,
        new: &NewSave,
        writers: &dyn Writers,
        must_save: bool,
        packer: &mut Packer,
        slow_files: &parking_lot::Mutex<Option<String>>,
    ) -> Result<(Option<Content>, Base)> {
        let tracker = &mut self.tracker;
        let catalog: &mut Catalog = &mut self.base.as_mut().ok_or_else(cancelled)?.catalog;
        // Reread the files that a failed attempt captured, since their data is in no save.
        std::mem::take(&mut tracker.changes.captured).into_iter().for_each(|id| tracker.mark_unread(id));
        catalog.format = catalog.format.max(new.format);
        let mut spool = Spool::beside(tracker.dir());
        let mut capture = Capture::new(tracker, catalog, Some(&mut self.memo));
        let captured = capture.run(writers, &mut spool, &packer.transfer, &mut self.cooldown_until);
        let contents = capture.contents;
        *slow_files.lock() = tracker.describe_slow_files();
        captured?;
        let is_large = contents.len().max(tracker.changes.dirty.len()) > FEW_FILES;
        let mut base = self.base.take().ok_or_else(cancelled)?;
        if base.catalog.format == SaveFormat::V2 {
            packer.compress();
        }
        let has_changed = yielding(spool.bytes() > BULK_BYTES, || {
            apply(tracker, &mut base.catalog, contents, |inventory, cut| {
                packer.store(inventory, cut.hash, &spool.read(&cut.hash, cut.len as usize)?)
            })
        })?;
        drop(spool);
        let content =
            (has_changed || must_save).then(|| finish(key, new, tracker.dir(), &mut base.catalog, packer));
        if is_large {
            release_free_memory();
        }
        Ok((content.transpose()?, base))
    }
}
