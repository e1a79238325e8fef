//! Writes a save: its packs while its source is still being read, and its manifest last.

use crate::budget::{DOWNLOADS, SAVES, Turn, blocking};
use crate::capture::{read_block, walk};
use crate::error::{FilesError, Result};
use crate::history::deletion_marker;
use crate::import::import;
use crate::manifest::{Content, FIRST_READ_BYTES, Manifest, NewSave, encode};
use crate::packer::{Pack, Packer, Reusable};
use crate::progress::Progress;
use crate::retention;
use crate::store::{KeyStore, ObjectName};
use crate::tree::{Block, Span, Tree};
use futures::{FutureExt, StreamExt, TryStreamExt};
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::collections::HashMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

/// Requests for objects' sizes that one save has in flight.
const SIZE_REQUESTS_MAX: usize = 16;
/// How long a failed save tries to delete its packs. A later collection finds those that remain.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_secs(5);

impl KeyStore {
    /// Saves `dir`, which nothing may change meanwhile. It leaves out sockets, devices and mount points.
    pub async fn save(&self, dir: &Path, new: NewSave, progress: &Progress) -> Result<Save> {
        let (turn, _cancel) = SAVES.enter(progress).await?;
        let source = || {
            let dir = dir.to_owned();
            move |packer: &mut Packer| walk(&dir, packer)
        };
        let (parent, reusable) = self.reusable(&new, &turn).await?;
        let mut writer = SaveWriter::new(self, new, parent, turn);
        let written = match writer.write(reusable, source()).await {
            // A block that had to move out of one of the parent's objects could not be read.
            Err(FilesError::Damaged(error)) => {
                tracing::warn!(error, "saving every block again, since the previous save is damaged");
                writer.write(Reusable::default(), source()).await
            }
            result => result,
        };
        Ok(written?.0.save)
    }

    /// Saves the content of a tar archive, which may be compressed with gzip or zstd, without unpacking it to disk.
    ///
    /// It uploads every block whatever `new.reuses` says: an import is the remedy for damaged objects, so it must not depend on them.
    pub async fn import(
        &self,
        from: impl Read + Send + 'static,
        new: NewSave,
        progress: &Progress,
    ) -> Result<Save> {
        let (turn, _cancel) = SAVES.enter(progress).await?;
        let mut writer = SaveWriter::new(self, new, self.parent(&new).await?, turn);
        Ok(writer.write(Reusable::default(), move |packer| import(from, new.now_ms, packer)).await?.0.save)
    }

    /// Writes a save that has the content and the time of `from`, or an empty one. It copies no block.
    pub async fn copy(&self, from: Option<SaveId>, new: NewSave) -> Result<Save> {
        let Some(from) = from else {
            let (tree, tail) = (encode(&Tree::empty(new.now_ms))?, Default::default());
            let earlier = self.earlier(None, &new).await?;
            // A key that goes on without any save has nothing of any time.
            let as_of_ms = if new.kind == SaveKind::Delete { new.now_ms } else { 0 };
            let content = Content { objects: Vec::new(), tree, tail };
            let save = self.put_manifest(Save { as_of_ms, ..empty(&new) }, earlier, content).await?.save;
            if new.kind == SaveKind::Delete {
                self.put(deletion_marker(new.id), vec!["The files of this key were deleted.\n".into()])
                    .await?;
            }
            return Ok(save);
        };
        // A start may wait for this, so it must not queue behind saves.
        let (turn, _cancel) = DOWNLOADS.enter(&Progress::default()).await?;
        let read = self.encoded_tree(from, FIRST_READ_BYTES, &turn).await;
        if matches!(read, Err(FilesError::Damaged(_)))
            && self.size(ObjectName { save: from, part: 0 }).await?.is_none()
        {
            return Err(FilesError::NoSuchSave(format!(
                "key {:?} has no save {from}; `holdfast files history` lists its saves",
                self.names().1
            )));
        }
        let (source, tree, _) = read?;
        if let Some(at) = self.are_present(&source, &new).await?.iter().position(|is_present| !is_present) {
            return Err(self.damaged(source.sources[at].name(), "it is missing or has the wrong size"));
        }
        let earlier = self.earlier(Some(&source).filter(|_| new.parent == Some(from)), &new).await?;
        // The source's manifest keeps its position, so the tree needs no change.
        let mut objects = source.sources;
        objects.pop_if(|manifest| manifest.len == 0);
        let save = Save { id: new.id, kind: new.kind, ..source.save };
        let content = Content { objects, tree, tail: Default::default() };
        Ok(self.put_manifest(save, earlier, content).await?.save)
    }

    /// Whether each of a save's objects exists with the right size.
    pub(crate) async fn are_present(&self, source: &Manifest, new: &NewSave) -> Result<Vec<bool>> {
        // A running backend can leave so many objects that a listing takes minutes.
        let sizes: Vec<Option<u64>> = if [source.save.kind, new.kind].contains(&SaveKind::Running) {
            let requests: Vec<_> = source.sources.iter().map(|object| self.size(object.name())).collect();
            futures::stream::iter(requests).buffered(SIZE_REQUESTS_MAX).try_collect().await?
        } else {
            let listing: HashMap<_, _> = self.list().await?.into_iter().collect();
            source.sources.iter().map(|object| listing.get(&object.name()).copied()).collect()
        };
        Ok(source.sources.iter().zip(sizes).map(|(object, size)| size == Some(object.size())).collect())
    }

    /// The saves that a new one keeps. `parent` is the manifest of its parent, if that was read already.
    async fn earlier(&self, parent: Option<&Manifest>, new: &NewSave) -> Result<Vec<Save>> {
        let lineage = match (parent, new.parent) {
            (Some(parent), _) => [&[parent.save], &parent.earlier[..]].concat(),
            (None, Some(id)) => self.lineage(id, new.logged_head).await?,
            (None, None) => Vec::new(),
        };
        Ok(retention::earlier(&lineage, new))
    }

    async fn parent(&self, new: &NewSave) -> Result<Option<Manifest>> {
        let Some(id) = new.parent else { return Ok(None) };
        unless_damaged(self.manifest(id).await)
    }

    pub(crate) async fn reusable(&self, new: &NewSave, turn: &Turn) -> Result<(Option<Manifest>, Reusable)> {
        let read = match new.donor.or(new.parent) {
            Some(id) if new.reuses => unless_damaged(self.tree(id, FIRST_READ_BYTES, turn).await)?,
            _ => None,
        };
        // Without its tree, the parent's summary may still say which earlier saves to keep.
        let Some((source, mut blocks)) = read.map(|(source, tree, _)| (source, tree.blocks)) else {
            return Ok((self.parent(new).await?, Reusable::default()));
        };
        let objects = source.sources.clone();
        // The directory may be gone after this save, so it is the last chance to replace an object that the store has lost.
        let are_present = self.are_present(&source, new).await?;
        blocks.retain(|block| are_present[block.object as usize]);
        let parent = if new.donor.is_some() { self.parent(new).await? } else { Some(source) };
        Ok((parent, blocking(move || Ok(Reusable::new(objects, blocks))).await?))
    }
}

pub(crate) struct SaveWriter<'a> {
    key: &'a KeyStore,
    new: NewSave,
    parent: Option<Manifest>,
    turn: Arc<Turn>,
    /// The last part whose upload has begun. A second attempt goes on from here, since a request of the first may still arrive.
    last_part: u32,
    /// The directory of a running backend, whose responses may be waiting.
    pub live_dir: Option<PathBuf>,
}

impl<'a> SaveWriter<'a> {
    pub fn new(key: &'a KeyStore, new: NewSave, parent: Option<Manifest>, turn: Arc<Turn>) -> Self {
        Self { key, new, parent, turn, last_part: 0, live_dir: None }
    }

    /// `source` fills the packer on a blocking thread. Returns the save with its blocks.
    pub async fn write(
        &mut self,
        reusable: Reusable,
        source: impl FnOnce(&mut Packer) -> Result<()> + Send + 'static,
    ) -> Result<(Manifest, Vec<Block>)> {
        let (key, new, turn, live_dir) = (self.key, self.new, &self.turn, self.live_dir.clone());
        let before = ObjectName { save: new.id, part: self.last_part };
        let earlier = key.earlier(self.parent.as_ref(), &new).await?;
        turn.progress.begin(0);
        let (sender, packs) = futures::channel::mpsc::unbounded();
        let mut packer = Packer::new(Tree::empty(new.now_ms), turn.clone(), reusable, before, sender);
        let pack = async {
            let (moves, mut packer) = blocking(move || {
                source(&mut packer)?;
                Ok((moves_from_store(&mut packer, live_dir.as_deref())?, packer))
            })
            .await?;
            for span in moves {
                packer.move_blocks(key, span).await?;
            }
            blocking(move || packer.finish(empty(&new))).await
        };
        let upload = packs.map(Ok).try_for_each_concurrent(None, |(name, Pack { bytes, permit })| {
            self.last_part = name.part;
            async move {
                key.put(name, vec![bytes.into()]).await?;
                drop(permit);
                turn.step(0)
            }
        });
        // The upload is polled first, so that its error is reported and not the cancellation that it causes. Without
        // the box, the compiler cannot prove that this future is `Send`.
        match futures::future::try_join(upload.boxed(), pack).await {
            // If this fails, the manifest may exist all the same, so its packs must stay.
            Ok(((), (save, content, blocks, _permit))) => {
                let manifest = key.put_manifest(save, earlier, content).await?;
                turn.step(0).map(|()| (manifest, blocks))
            }
            Err(error) => {
                let parts = futures::stream::iter(before.part + 1..=self.last_part).map(Ok);
                let delete =
                    parts.try_for_each_concurrent(8, |part| key.delete(ObjectName { part, ..before }));
                let _ = tokio::time::timeout(CLEAN_UP_TIMEOUT, delete).await;
                Err(error)
            }
        }
    }
}

/// Plans the moves, and makes those for which a running backend's directory still has the blocks. Returns the others.
fn moves_from_store(packer: &mut Packer, live_dir: Option<&Path>) -> Result<Vec<Span>> {
    let moves = packer.plan_moves(live_dir.is_some());
    let Some(dir) = live_dir.filter(|_| !moves.is_empty()) else { return Ok(moves) };
    let (entries, mut left) = (packer.tree.first_entries(), Vec::new());
    for span in moves {
        if !packer.move_known_blocks(&span, |tree, block| {
            read_block(dir, tree, entries[block.node as usize]?, block)
        })? {
            left.push(span);
        }
    }
    Ok(left)
}

fn empty(new: &NewSave) -> Save {
    Save { id: new.id, kind: new.kind, as_of_ms: new.now_ms, bytes: 0, files: 0 }
}

/// A damaged parent must not prevent the save that replaces it. A store that merely fails is no reason to forget the parent.
fn unless_damaged<T>(parent: Result<T>) -> Result<Option<T>> {
    match parent {
        Err(FilesError::Damaged(error)) => {
            tracing::warn!(error, "saving without the previous save, which is damaged");
            Ok(None)
        }
        other => other.map(Some),
    }
}
