//! Compacts a catalog's objects, and turns the catalog into a manifest's content. Blocks.

use crate::budget::cancelled;
use crate::format::catalog::{Catalog, Inventory, ROOT_ID, SavedId, build_tree};
use crate::format::chunk::{Chunk, Extent, Object, free_slot, hash, spans};
use crate::format::format1;
use crate::format::manifest::{NewListing, NewSave};
use crate::format::tree::{DEPTH_MAX, Tree};
use crate::store::KeyStore;
use crate::store::error::{FilesError, Result};
use crate::transfer::disk::{DIRECTORY, open_if_regular, open_in, open_root};
use crate::transfer::fetch::COPIED_SPAN_BYTES_MAX;
use crate::transfer::packer::{Pack, Packer};
use futures::executor::block_on;
use holdfast_types::files::{SaveFormat, SaveKind};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use tokio_util::task::AbortOnDropHandle;

/// The part of a new manifest that describes the files: their listing, last chunks, total size and count.
pub(crate) struct Content {
    pub listing: NewListing,
    pub tail: Option<Pack>,
    /// The manifest's index among the save's objects. Set only if the manifest holds chunks (`tail`).
    pub tail_slot: Option<u32>,
    pub bytes: u64,
    pub files: u64,
}

/// Compacts and encodes `catalog`. Moved chunks are read from `dir` if it still has them.
pub(crate) fn finish(
    key: &KeyStore,
    new: &NewSave,
    dir: &Path,
    catalog: &mut Catalog,
    packer: &mut Packer,
) -> Result<Content> {
    let page_bytes = catalog.changed_bytes()?;
    let unsent = if catalog.format == SaveFormat::V2 { page_bytes } else { 0 };
    if catalog.inventory.mark_for_compaction(new.id, unsent, new.kind == SaveKind::Running) {
        move_chunks(key, dir, catalog, packer)?;
    }
    if catalog.format == SaveFormat::V1 {
        let tree = build_tree(catalog)?
            .map_err(|why| FilesError::Invalid(format!("cannot list the files: {why}")))?;
        catalog.inventory.sweep();
        return finish_tree(tree, &catalog.inventory, packer);
    }
    finish_pages(catalog, packer)
}

/// Encodes the listing in format 2, without compaction.
pub(crate) fn finish_pages(catalog: &mut Catalog, packer: &mut Packer) -> Result<Content> {
    let index = catalog.write_pages(|inventory, page| packer.store(inventory, hash(page), page))?;
    catalog.inventory.sweep();
    let mut slots = catalog.inventory.objects();
    let (tail, tail_slot) = packer.take_pack().unzip();
    let slot = tail_slot.unwrap_or_else(|| free_slot(&mut slots)) as usize;
    slots[slot] = None;
    while slots.len() > slot + 1 && slots.pop_if(|slot| slot.is_none()).is_some() {}
    let listing = NewListing::Paged { slots, tail_slot: slot as u32, index };
    Ok(Content { listing, tail, tail_slot, bytes: catalog.totals.data_bytes, files: catalog.totals.entries })
}

/// Encodes the listing in format 1.
pub(crate) fn finish_tree(tree: Tree, inventory: &Inventory, packer: &mut Packer) -> Result<Content> {
    let (tail, tail_slot) = packer.take_pack().unzip();
    let mut slots: Vec<Option<Object>> = inventory.objects();
    if let Some(slot) = tail_slot {
        slots[slot as usize] = None;
    }
    let bytes = tree.data_bytes();
    let files = tree.entries.len() as u64 - 1;
    let (objects, tree) = format1::encode_tree(tree, &slots)?;
    Ok(Content { listing: NewListing::Whole { objects, tree }, tail, tail_slot, bytes, files })
}

/// Repacks the chunks of objects being dropped, reading them from `dir` if possible, or from the store.
fn move_chunks(key: &KeyStore, dir: &Path, catalog: &mut Catalog, packer: &mut Packer) -> Result<()> {
    let ids = catalog.evacuate()?;
    let mut missing: Vec<Chunk> = Vec::new();
    for &id in &ids {
        let file = open_saved(dir, catalog, id);
        for Extent { position, chunk } in catalog.extents(id, 0..u64::MAX)? {
            if !catalog.inventory.is_leaving(chunk.slot) || catalog.inventory.find(&chunk.hash).is_some() {
                continue;
            }
            let mut data = vec![0; chunk.len as usize];
            if file.as_ref().is_some_and(|file| file.read_exact_at(&mut data, position).is_ok())
                && hash(&data) == chunk.hash
            {
                packer.store(&mut catalog.inventory, chunk.hash, &data)?;
            } else {
                missing.push(chunk);
            }
        }
    }
    missing.retain(|chunk| catalog.inventory.find(&chunk.hash).is_none());
    missing.sort_unstable_by_key(Chunk::location);
    for span in spans(missing.iter().copied(), &catalog.inventory.objects(), COPIED_SPAN_BYTES_MAX) {
        packer.step(0)?;
        let reader = key.clone();
        let transfer = packer.transfer.clone();
        let read =
            tokio::spawn(async move { reader.read_span(&span, &transfer).await.map(|bytes| (span, bytes)) });
        let (span, bytes) = block_on(AbortOnDropHandle::new(read)).map_err(|_| cancelled())??;
        for chunk in &missing[span.chunks.clone()] {
            packer.store(&mut catalog.inventory, chunk.hash, &key.verified(chunk, &span, &bytes)?)?;
        }
    }
    for id in ids {
        let Some(mut record) = catalog.get(id)? else { continue };
        for Extent { chunk, .. } in
            record.extents.iter_mut().filter(|it| catalog.inventory.is_leaving(it.chunk.slot))
        {
            *chunk = catalog.inventory.find(&chunk.hash).ok_or_else(cancelled)?;
        }
        catalog.set(id, Some(record))?;
    }
    Ok(())
}

/// Opens the file that is currently at a saved file's path. The caller must verify its content.
fn open_saved(dir: &Path, catalog: &mut Catalog, mut id: SavedId) -> Option<File> {
    let mut names = Vec::new();
    while id != ROOT_ID && names.len() <= DEPTH_MAX {
        let (parent, name) = catalog.get(id).ok()??.links.into_iter().next()?;
        names.push(name);
        id = parent;
    }
    let (name, above) = names.split_first()?;
    let dir =
        above.iter().rev().try_fold(open_root(dir).ok()?, |dir, name| open_in(dir, name, DIRECTORY)).ok()?;
    open_if_regular(dir, name)
}
