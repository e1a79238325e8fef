//! Copies a save's missing objects from one store to another. All copying of saves uses this module.
//!
//! The manifest is written last, so an interrupted run leaves the store consistent and keeps its progress.

use crate::budget::progress::Progress;
use crate::budget::{DOWNLOADS, blocking};
use crate::format::chunk::{Chunk, Object, Span};
use crate::format::manifest::{Manifest, SUMMARY_END_MAX, identify_manifest};
use crate::format::retention;
use crate::store::error::{Result, unless_damaged};
use crate::store::objects::{Folder, ObjectName};
use crate::store::retry::RequestKind::Read;
use crate::store::{KeyStore, Store};
use crate::transfer::history::{DELETION_TEXT, deletion_marker};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use holdfast_types::files::{Save, SaveId, SaveKind};
use std::collections::{HashMap, HashSet};

pub(crate) type Chunks = HashMap<ObjectName, Vec<Chunk>>;

#[derive(Debug, Clone, Copy)]
pub struct Source<'a> {
    pub store: &'a Store,
    /// Whether to verify each copied chunk's hash. The built-in store's replicas check whole objects instead.
    pub is_verified: bool,
    pub objects_at_once: usize,
}

#[derive(Debug, Clone)]
pub struct Completed {
    pub save: Save,
    earlier: Vec<Save>,
    pub copied_objects: u64,
    pub copied_bytes: u64,
}

impl Completed {
    /// Returns the earlier saves retained at `now_ms`, newest first. The store copied from may lack them.
    pub fn history(&self, now_ms: u64, keep_ms: u64) -> Vec<SaveId> {
        retention::kept(&self.save, &self.earlier, now_ms, keep_ms).iter().map(|(save, _)| save.id).collect()
    }

    /// Returns the latest deletion of the key's files among the earlier saves that this save lists, if any.
    pub fn deletion(&self) -> Option<Save> {
        self.earlier.iter().find(|save| save.kind == SaveKind::Delete).copied()
    }
}

/// Returns the objects that a store must have before `manifest` is written to it.
pub(crate) fn other_objects(manifest: &Manifest) -> Vec<Object> {
    manifest.slots.iter().flatten().copied().filter(|it| it.name() != manifest.name()).collect()
}

/// Returns the names and sizes of a save's objects, except its manifest.
fn needs(manifest: &Manifest) -> Vec<(ObjectName, u64)> {
    let mut needed: Vec<_> = other_objects(manifest).iter().map(|it| (it.name(), it.size())).collect();
    if manifest.save.kind == SaveKind::Delete {
        needed.push((deletion_marker(manifest.save.id), DELETION_TEXT.len() as u64));
    }
    needed
}

impl KeyStore {
    /// Copies objects until this store could restore the save `id` alone. `given` is its manifest, if the
    /// caller has it. Fails with `FilesError::Damaged` if neither store has a good copy of an object.
    pub async fn complete(&self, id: SaveId, given: Option<Bytes>, from: Source<'_>) -> Result<Completed> {
        let (namespace, name) = self.names();
        let source = from.store.key(namespace, name);
        let name = ObjectName { save: id, part: 0 };
        let is_given = given.is_some();
        let mut unwritten = given;
        let present = match unwritten {
            Some(_) => None,
            None => self.whole_manifest(id).await?,
        };
        let manifest = match present {
            Some(manifest) => manifest,
            None => {
                let bytes = match unwritten {
                    Some(bytes) => bytes,
                    None => source.get(name, None).await?,
                };
                let manifest = source.manifest_of(id, &bytes).await?;
                source.check_object(&manifest.own, &bytes, &Chunks::new())?;
                unwritten = Some(bytes);
                manifest
            }
        };
        let mut objects = other_objects(&manifest);
        let mut sizes = self.sizes(objects.iter().map(Object::name)).await?.into_iter();
        objects.retain(|object| sizes.next().flatten() != Some(object.size()));
        // Copy packs first, then the older manifests whose chunks this save uses. Such a manifest looks like
        // the key's latest save until this save's manifest is written, so keep that time short.
        objects.sort_by_key(|object| object.part == 0);
        let needs_chunks = from.is_verified && (unwritten.is_some() || !objects.is_empty());
        let chunks = if needs_chunks { source.chunks(id).await?.1 } else { Chunks::new() };
        let copies = objects.iter().map(|it| (*it, it.name())).collect();
        self.copy_objects(&source, copies, &chunks, from.objects_at_once).await?;
        if let Some(bytes) = unwritten {
            source.check_object(&manifest.own, &bytes, &chunks)?;
            self.put_save(name, vec![bytes]).await?;
            objects.extend((!is_given).then_some(manifest.own));
        }
        if manifest.save.kind == SaveKind::Delete && self.size(deletion_marker(id)).await?.is_none() {
            self.put(deletion_marker(id), vec![DELETION_TEXT.into()]).await?;
        }
        Ok(Completed {
            save: manifest.save,
            earlier: manifest.earlier,
            copied_objects: objects.len() as u64,
            copied_bytes: objects.iter().map(Object::size).sum(),
        })
    }

    /// Verifies a manifest, and returns its save and the names and sizes of the save's other objects. If a
    /// store has those objects, [`Self::complete`] would only write the manifest.
    pub async fn needs_of(&self, id: SaveId, bytes: &Bytes) -> Result<(Completed, Vec<(ObjectName, u64)>)> {
        let manifest = self.manifest_of(id, bytes).await?;
        self.check_object(&manifest.own, bytes, &Chunks::new())?;
        let needed = needs(&manifest);
        let Manifest { save, earlier, .. } = manifest;
        Ok((Completed { save, earlier, copied_objects: 0, copied_bytes: 0 }, needed))
    }

    /// Returns the names and sizes of a save's objects. `prefix` is the start of its manifest, if fetched.
    pub async fn objects_of(&self, id: SaveId, prefix: &Bytes) -> Result<Vec<(ObjectName, u64)>> {
        let manifest = self.manifest_of(id, prefix).await?;
        let mut objects = needs(&manifest);
        objects.push((manifest.name(), manifest.own.size()));
        Ok(objects)
    }

    /// Reads a manifest, or returns `None` if it is missing, damaged or truncated.
    async fn whole_manifest(&self, id: SaveId) -> Result<Option<Manifest>> {
        // Ask for the size before reading. In the built-in store, a size request needs only a majority of the
        // controllers to find that an object is missing, whereas a read needs all of them.
        let Some(size) = self.size(ObjectName { save: id, part: 0 }).await? else { return Ok(None) };
        Ok(unless_damaged(self.manifest(id).await)?.filter(|manifest| size == manifest.own.size()))
    }

    /// Returns the save's manifest, and by object the chunks of its files and the pages of its listing.
    pub(crate) async fn chunks(&self, id: SaveId) -> Result<(Manifest, Chunks)> {
        let (transfer, _cancel) = DOWNLOADS.enter(self, &Progress::default()).await;
        let (manifest, mut catalog) = self.catalog(id, &transfer).await?;
        blocking(move || {
            let mut chunks = Chunks::new();
            let mut add = |chunk: Chunk| {
                if let Some(object) = manifest.slots[chunk.slot as usize] {
                    chunks.entry(object.name()).or_default().push(chunk);
                }
            };
            catalog.stored_pages().for_each(&mut add);
            catalog.each_item(|item| item.extent().into_iter().for_each(|extent| add(extent.chunk)))?;
            Ok((manifest, chunks))
        })
        .await
    }

    /// Copies each object from `source` to the name beside it, after verifying its size and its `chunks`.
    pub(crate) async fn copy_objects(
        &self,
        source: &Self,
        copies: Vec<(Object, ObjectName)>,
        chunks: &Chunks,
        at_once: usize,
    ) -> Result<()> {
        let copy = |(object, to): (Object, ObjectName)| async move {
            let bytes = source.get(object.name(), None).await?;
            source.check_object(&object, &bytes, chunks)?;
            self.put(to, vec![bytes]).await
        };
        futures::stream::iter(copies).map(copy).buffer_unordered(at_once).try_collect().await
    }

    /// Verifies the size of an object, and the hashes of those `chunks` that are in it.
    pub(crate) fn check_object(&self, object: &Object, bytes: &[u8], chunks: &Chunks) -> Result<()> {
        let chunks = chunks.get(&object.name()).map_or_default(Vec::as_slice);
        if bytes.len() as u64 != object.size() {
            return Err(self.damaged(object.name(), "it has the wrong size"));
        }
        let whole = Span { chunks: 0..chunks.len(), object: *object, bytes: 0..bytes.len() };
        chunks.iter().try_for_each(|chunk| self.verified(chunk, &whole, bytes).map(drop))
    }
}

impl Store {
    /// Finds the keys outside `known` that have a readable manifest, which usually takes two requests per
    /// key. Finds none unless the store is a bucket or a directory.
    pub async fn other_keys(&self, known: impl Iterator<Item = KeyStore>) -> Result<Vec<KeyStore>> {
        let Some(bucket) = &self.bucket else { return Ok(Vec::new()) };
        let known: HashSet<String> = known.map(|key| key.folder.path()).collect();
        let mut keys = Vec::new();
        let folders = self.retried(Read, || bucket.key_folders()).await?;
        for path in folders.into_iter().filter(|path| !known.contains(path)) {
            let mut names = self.retried(Read, || bucket.list_path(&path)).await?;
            names.retain(|(name, _)| ObjectName::parse(name).is_some_and(|object| object.part == 0));
            names.sort_unstable();
            for (name, _) in names.iter().rev() {
                let object = format!("{path}/{name}");
                let bytes = self.retried(Read, || bucket.read(&object, Some(0..SUMMARY_END_MAX))).await?;
                let found =
                    bytes.and_then(|bytes| identify_manifest(&bytes)).filter(|(it, _)| it.path() == path);
                if let Some((Folder::Key { namespace, name }, _)) = found {
                    keys.push(self.key(&namespace, &name));
                    break;
                }
            }
        }
        Ok(keys)
    }
}
