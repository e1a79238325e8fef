//! Writes saves that need no backend to be paused: from an idle directory, an archive, or another save.

use crate::archive::import::import;
use crate::budget::progress::Progress;
use crate::budget::{DOWNLOADS, FEW_FILES, SAVES, blocking, cancelled, release_free_memory, yielding};
use crate::capture::exclude::Exclude;
use crate::capture::live::{AssumedUnchanged, LiveFiles};
use crate::capture::tracker::{Purpose, ROOT, Tracker};
use crate::capture::update::{apply, attach_by_path};
use crate::capture::{Capture, cost};
use crate::format::catalog::{Catalog, Inventory};
use crate::format::chunk::{BULK_BYTES, Object, free_slot};
use crate::format::format1;
use crate::format::manifest::{FIRST_READ_BYTES, Listing, NewListing, NewSave};
use crate::format::tree::Tree;
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::store::objects::ObjectName;
use crate::transfer::fetch::{Fetched, KnownPages};
use crate::transfer::finish::{Content, finish, finish_tree};
use crate::transfer::history::{DELETION_TEXT, deletion_marker};
use crate::transfer::packer::Packer;
use crate::transfer::upload::SaveWriter;
use holdfast_types::files::{Save, SaveFormat, SaveId, SaveKind};
use std::io::{self, Read};
use std::path::Path;

impl KeyStore {
    /// Saves `dir`, which must not change meanwhile. Skips sockets, devices and mount points.
    ///
    /// Always reads every byte. `live` tracked `dir` while the backend ran, and serves only to count the
    /// changes that this tracking missed.
    pub async fn save(
        &self,
        dir: &Path,
        exclude: &Exclude,
        live: Option<LiveFiles>,
        new: NewSave,
        progress: &Progress,
    ) -> Result<Save> {
        let may_skip = false;
        self.save_unless_equal(dir, exclude, live, new, may_skip, progress).await?.ok_or_else(cancelled)
    }

    /// Like [`Self::save`], but with `may_skip`, writes nothing if `dir` equals an intact parent save.
    pub async fn save_unless_equal(
        &self,
        dir: &Path,
        exclude: &Exclude,
        live: Option<LiveFiles>,
        new: NewSave,
        may_skip: bool,
        progress: &Progress,
    ) -> Result<Option<Save>> {
        let (transfer, _cancel) = SAVES.enter(self, progress).await;
        let audited = transfer.clone();
        // Ignore errors of the audit: the save itself reports unreadable files.
        let audit = move || {
            Ok(live.filter(LiveFiles::has_saved).and_then(|it| it.audit_at_end(|| audited.step(0)).ok()))
        };
        let believed = blocking(audit).await?;
        let base = self.base(&new, &transfer).await?;
        let believed =
            believed.filter(|it| Some(it.base) == base.id() && base.catalog.format == SaveFormat::V2);
        let may_skip = may_skip && base.parent(&new).is_some() && !base.is_incomplete;
        let source = |mut catalog: Catalog, believed: Option<AssumedUnchanged>, may_skip: bool| {
            let key = self.clone();
            let tracker = Tracker::new(dir, exclude.clone(), None);
            catalog.format = catalog.format.max(new.format);
            move |packer: &mut Packer| {
                Ok((read_all(&key, &new, tracker, catalog, believed, may_skip, packer)?, ()))
            }
        };
        let mut writer = SaveWriter::new(self, new, base.parent(&new), transfer).await?;
        let written = match writer.write(source(base.catalog, believed, may_skip)).await {
            // Compaction could not read a chunk from one of the parent's objects.
            Err(FilesError::Damaged(error)) => {
                tracing::warn!(error, "saving every block again, since the previous save is damaged");
                let may_skip = false;
                writer.write(source(Catalog::default(), None, may_skip)).await
            }
            result => result,
        };
        Ok(written?.0.map(|(manifest, _)| manifest.save))
    }

    /// Saves the content of a tar archive (plain, gzip or zstd) without unpacking it to disk. Uploads every
    /// block regardless of `new.reuses`, since an import is the remedy for damaged objects.
    pub async fn import(
        &self,
        from: impl Read + Send + 'static,
        new: NewSave,
        progress: &Progress,
    ) -> Result<Save> {
        let (transfer, _cancel) = SAVES.enter(self, progress).await;
        let source = move |packer: &mut Packer| {
            let mut inventory = Inventory::default();
            let tree = import(from, new.now_ms, packer, &mut inventory)?;
            Ok((Some(finish_tree(tree, &inventory, packer)?), ()))
        };
        let (written, ()) = SaveWriter::new(self, new, None, transfer).await?.write(source).await?;
        Ok(written.ok_or_else(cancelled)?.0.save)
    }

    /// Writes a save that shares the chunks and capture time of `from`, or an empty save if it is `None`.
    pub async fn copy(&self, from: Option<SaveId>, new: NewSave) -> Result<Save> {
        let Some(from) = from else { return self.write_empty(new).await };
        // Queue as a download: a backend's start may wait for this copy, so it must not wait behind saves.
        let (transfer, _cancel) = DOWNLOADS.enter(self, &Progress::default()).await;
        let read = self.listing(KnownPages::new(), from, FIRST_READ_BYTES, &transfer).await;
        if matches!(read, Err(FilesError::Damaged(_)))
            && self.size(ObjectName { save: from, part: 0 }).await?.is_none()
        {
            return Err(FilesError::NoSuchSave(format!(
                "key {:?} has no save {from}; `holdfast files history` lists its saves",
                self.names().1
            )));
        }
        let (source, fetched, _) = read?;
        let mut objects: Vec<Object> = source.slots.iter().flatten().copied().collect();
        if let Some(lost) = self.lost_objects(&source.save, &objects, &new).await?.first() {
            return Err(self.damaged(*lost, "it is missing or has the wrong size"));
        }
        let earlier = self.earlier((new.parent == Some(from)).then_some(&source), &new).await?;
        // Reuse the source's object indexes, so that its listing stays valid. Drop objects without chunks.
        let mut slots: Vec<_> =
            source.slots.iter().map(|slot| slot.filter(|object| object.len > 0)).collect();
        let listing = match (source.listing, fetched) {
            (Listing::Paged(index), _) => {
                let tail_slot = free_slot(&mut slots);
                NewListing::Paged { slots, tail_slot, index }
            }
            (Listing::Whole { .. }, Fetched::Whole(tree)) => {
                objects.pop_if(|manifest| manifest.len == 0);
                NewListing::Whole { objects, tree }
            }
            (Listing::Whole { .. }, Fetched::Paged(_)) => return Err(cancelled()),
        };
        let save = Save { id: new.id, kind: new.kind, ..source.save };
        Ok(self.put_manifest(save, earlier, listing, Default::default()).await?.save)
    }

    async fn write_empty(&self, new: NewSave) -> Result<Save> {
        let (objects, tree) = format1::encode_tree(Tree::empty(new.now_ms), &[])?;
        let earlier = self.earlier(None, &new).await?;
        // An empty save gets no timestamp, unless it records a deletion.
        let as_of_ms = if new.kind == SaveKind::Delete { new.now_ms } else { 0 };
        let save = Save { id: new.id, kind: new.kind, as_of_ms, bytes: 0, files: 0 };
        self.put_manifest(save, earlier, NewListing::Whole { objects, tree }, Default::default()).await?;
        if new.kind == SaveKind::Delete {
            self.put(deletion_marker(new.id), vec![DELETION_TEXT.into()]).await?;
        }
        Ok(save)
    }
}

/// Reads every file of a directory without writers. With `may_skip`, returns `None` if nothing changed.
fn read_all(
    key: &KeyStore,
    new: &NewSave,
    mut tracker: Tracker,
    mut catalog: Catalog,
    believed: Option<AssumedUnchanged>,
    may_skip: bool,
    packer: &mut Packer,
) -> Result<Option<Content>> {
    if catalog.format == SaveFormat::V2 {
        packer.compress();
    }
    let is_listed = tracker.refresh(Purpose::Update, &mut || packer.grow(0))?;
    attach_by_path(&mut tracker, &mut catalog)?;
    let is_bulk = cost(&tracker, &tracker.changes.unread) > BULK_BYTES;
    let mut capture = Capture::new(&mut tracker, &mut catalog, None);
    if !is_listed || !yielding(is_bulk, || capture.read_all(packer))? {
        return Err(tracker.failed(ROOT, io::Error::other("it has changed meanwhile")));
    }
    let Capture { contents, differing, .. } = capture;
    if let Some(AssumedUnchanged { inodes, pool, .. }) = believed {
        for id in differing {
            let known = &tracker.mirror[id];
            if known.saved_id.and_then(|saved_id| inodes.get(&saved_id)) == Some(&known.inode) {
                pool.count_missed_change(tracker.dir(), &tracker.mirror.path(id));
            }
        }
    }
    let has_changed = apply(&mut tracker, &mut catalog, contents, |_, _| Err(cancelled()))?;
    let dir = tracker.dir().to_owned();
    let is_large = tracker.mirror.entries() > FEW_FILES;
    drop(tracker);
    let content =
        (has_changed || !may_skip).then(|| finish(key, new, &dir, &mut catalog, packer)).transpose();
    drop(catalog);
    if is_large {
        release_free_memory();
    }
    content
}
