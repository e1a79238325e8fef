//! Checks whether a directory equals a save or is older than it, without downloading the save's data.

use crate::budget::progress::Progress;
use crate::budget::{DOWNLOADS, Transfer, blocking, cancelled};
use crate::capture::equals_saved;
use crate::capture::exclude::Exclude;
use crate::capture::tracker::{Dirs, Purpose, ReadMode, Tracker};
use crate::capture::update::{apply, attach_by_path};
use crate::format::catalog::{Catalog, Part};
use crate::format::tree::Node;
use crate::store::KeyStore;
use crate::store::error::{Result, unless_damaged};
use holdfast_types::files::SaveId;
use std::collections::{BTreeMap, HashMap};
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns true if an entry's ctime is after `moment` and its mtime before, as for a restored file. Blocks.
pub fn has_backdated_entry(dir: &Path, exclude: Exclude, moment: SystemTime) -> bool {
    let moment = moment.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as i64);
    let mut tracker = Tracker::new(dir, exclude, None);
    // Ignore listing errors here: the next save reports them.
    tracker.refresh(Purpose::Update, &mut || Ok(())).is_ok()
        && tracker.mirror.all_ids().any(|id| tracker.mirror[id].stamp.is_backdated_across(moment))
}

impl KeyStore {
    /// Returns true if `dir`, which must not change meanwhile, equals the save `id`. Ignores excluded entries
    /// and the mtimes of directories. Returns false if either side is damaged.
    pub async fn equals(
        &self,
        id: SaveId,
        dir: &Path,
        exclude: &Exclude,
        progress: &Progress,
    ) -> Result<bool> {
        self.compare(id, dir, exclude, progress, has_same_content).await
    }

    /// Returns true if `dir` looks older than the save `id`: it differs, and has an entry with an older mtime
    /// than in the save. Returns false if either side is damaged.
    pub async fn is_newer_than(
        &self,
        id: SaveId,
        dir: &Path,
        exclude: &Exclude,
        progress: &Progress,
    ) -> Result<bool> {
        let test: Test = |tracker, catalog, transfer| {
            Ok(has_older_entry(tracker, catalog)? && has_same_content(tracker, catalog, transfer) != Ok(true))
        };
        self.compare(id, dir, exclude, progress, test).await
    }

    async fn compare(
        &self,
        id: SaveId,
        dir: &Path,
        exclude: &Exclude,
        progress: &Progress,
        test: Test,
    ) -> Result<bool> {
        // Count as a download: a backend's start may wait for this, so it must not queue behind saves.
        let (transfer, _cancel) = DOWNLOADS.enter(self, progress).await;
        let Some((_, mut catalog)) = unless_damaged(self.catalog(id, &transfer).await)? else {
            return Ok(false);
        };
        let mut tracker = Tracker::new(dir, exclude.clone(), None);
        let mut run = move || {
            if !tracker.refresh(Purpose::Update, &mut || transfer.step(0))? {
                return Ok(false);
            }
            attach_by_path(&mut tracker, &mut catalog)?;
            test(&mut tracker, &mut catalog, &transfer)
        };
        blocking(move || Ok(run().unwrap_or(false))).await
    }
}

type Test = fn(&mut Tracker, &mut Catalog, &Transfer) -> Result<bool>;

fn has_older_entry(tracker: &Tracker, catalog: &mut Catalog) -> Result<bool> {
    let entries = tracker.mirror.all_ids().map(|id| &tracker.mirror[id]);
    let found: HashMap<_, Node> = entries.filter_map(|it| Some((it.saved_id?, it.stamp.node))).collect();
    let mut has_older = false;
    catalog.each_item(|item| {
        if let (Part::Node { node: saved, .. }, Some(found)) = (item.part, found.get(&item.id)) {
            // A restored file may have only whole seconds. Round up, so that it does not look older.
            let nanos = if found.mtime_nanos == 0 { u32::MAX } else { found.mtime_nanos };
            has_older |= (found.mtime_seconds, nanos) < (saved.mtime_seconds, saved.mtime_nanos);
        }
    })?;
    Ok(has_older)
}

fn has_same_content(tracker: &mut Tracker, catalog: &mut Catalog, transfer: &Transfer) -> Result<bool> {
    let mut dirs = Dirs::new(tracker.dir())?;
    for id in std::mem::take(&mut tracker.changes.unread) {
        let Some(open) = tracker.open_file(&mut dirs, id, ReadMode::Compare)? else { return Ok(false) };
        if !equals_saved(tracker, catalog, id, &open, |bytes| transfer.step(bytes))? {
            return Ok(false);
        }
    }
    // File contents match the save, which leaves the metadata. `apply` copies it into the save's catalog and
    // returns true if that changed anything. No new chunk is expected, so the callback for one fails.
    Ok(!apply(tracker, catalog, BTreeMap::new(), |_, _| Err(cancelled()))?)
}
