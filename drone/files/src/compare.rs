//! Tells whether a directory equals a save, without downloading the save's data.

use crate::budget::{DOWNLOADS, Transfer, blocking, cancelled};
use crate::capture::equals_saved;
use crate::catalog::Catalog;
use crate::error::{FilesError, Result};
use crate::exclude::Exclude;
use crate::progress::Progress;
use crate::store::KeyStore;
use crate::tracker::{Dirs, Moment, Purpose, Tracker};
use crate::update::{apply, attach_by_path};
use holdfast_types::files::SaveId;
use std::collections::BTreeMap;
use std::path::Path;

impl KeyStore {
    /// Whether `dir`, which nothing may change meanwhile, has what the save has. Excluded entries and the
    /// modification times of directories do not count. It is false if either is damaged.
    pub async fn equals(
        &self,
        id: SaveId,
        dir: &Path,
        exclude: &Exclude,
        progress: &Progress,
    ) -> Result<bool> {
        // A start may wait for this, so it must not queue behind saves.
        let (transfer, _cancel) = DOWNLOADS.enter(self, progress).await;
        let mut catalog = match self.catalog(id, &transfer).await {
            Err(FilesError::Damaged(_)) => return Ok(false),
            read => read?.1,
        };
        let mut tracker = Tracker::new(dir, exclude.clone(), None);
        blocking(move || Ok(compare(&mut tracker, &mut catalog, &transfer).unwrap_or(false))).await
    }
}

fn compare(tracker: &mut Tracker, catalog: &mut Catalog, transfer: &Transfer) -> Result<bool> {
    if !tracker.refresh(Purpose::Update, &mut || transfer.step(0))? {
        return Ok(false);
    }
    attach_by_path(tracker, catalog)?;
    let mut dirs = Dirs::new(tracker.dir())?;
    for id in std::mem::take(&mut tracker.changes.unread) {
        let Some(open) = tracker.open_file(&mut dirs, id, Moment::Compare)? else { return Ok(false) };
        if !equals_saved(tracker, catalog, id, &open, |bytes| transfer.step(bytes))? {
            return Ok(false);
        }
    }
    // It fails on a file whose attributes differ, since it has no content for that.
    Ok(!apply(tracker, catalog, BTreeMap::new(), |_, _| Err(cancelled()))?)
}
