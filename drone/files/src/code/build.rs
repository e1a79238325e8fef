//! Writes a listed directory as a save that shares all unchanged blocks and pages with its parent.

use super::source::{CodeSource, SourceEntry, unreadable};
use crate::budget::SAVES;
use crate::budget::progress::Progress;
use crate::format::catalog::{Catalog, Inventory, Part, ROOT_ID, Record, SavedId};
use crate::format::chunk::{Extent, hash};
use crate::format::manifest::NewSave;
use crate::format::tree::{Kind, Node, check_data};
use crate::store::KeyStore;
use crate::store::error::Result;
use crate::transfer::disk::read_blocks;
use crate::transfer::finish::{finish, finish_pages};
use crate::transfer::packer::Packer;
use crate::transfer::upload::SaveWriter;
use holdfast_types::files::{Save, SaveFormat};
use std::collections::{BTreeSet, HashMap};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;

impl KeyStore {
    /// Saves a template's code in format 2. Of the parent save, it reads only the listing. Writes nothing and
    /// returns `None` if the parent has the same content and is complete in the store.
    pub async fn save_code(
        &self,
        source: CodeSource,
        new: NewSave,
        progress: &Progress,
    ) -> Result<Option<Save>> {
        let (transfer, _cancel) = SAVES.enter(self, progress).await;
        let base = self.base(&new, &transfer).await?;
        let may_skip = base.parent(&new).is_some() && !base.is_incomplete;
        let mut writer = SaveWriter::new(self, new, base.parent(&new), transfer).await?;
        let mut catalog = base.catalog;
        catalog.format = SaveFormat::V2;
        let key = self.clone();
        let fill = move |packer: &mut Packer| {
            packer.compress();
            let has_changed = update(&mut catalog, &source, new.now_ms, packer)?;
            let content = if may_skip && !has_changed {
                None
            } else if catalog.inventory.may_defer_compaction(new.id) {
                Some(finish_pages(&mut catalog, packer)?)
            } else {
                Some(finish(&key, &new, &source.root, &mut catalog, packer)?)
            };
            Ok((content, ()))
        };
        Ok(writer.write(fill).await?.0.map(|(manifest, _)| manifest.save))
    }
}

/// Updates the catalog to match `source`, and returns true if anything changed.
fn update(catalog: &mut Catalog, source: &CodeSource, now_ms: u64, packer: &mut Packer) -> Result<bool> {
    let mut by_name = HashMap::new();
    let mut unclaimed = BTreeSet::new();
    // Pick an mtime later than any in the last upload, even if the clock was set back or has not advanced.
    // Caches such as ETags detect a changed file only by its size and its mtime in seconds.
    let mut mtime_seconds = (now_ms / 1000) as i64;
    catalog.each_item(|item| match item.part {
        Part::Node { node, .. } => {
            unclaimed.insert(item.id);
            mtime_seconds = mtime_seconds.max(node.mtime_seconds.saturating_add(1));
        }
        Part::Link { parent, name, .. } => _ = by_name.insert((parent, name), item.id),
        Part::Extent(_) => {}
    })?;
    let mut last_id = unclaimed.last().copied().unwrap_or(ROOT_ID);
    unclaimed.remove(&ROOT_ID);

    let mut ids: Vec<SavedId> = Vec::with_capacity(source.entries.len());
    let mut has_changed = false;
    for entry in &source.entries {
        packer.step(0)?;
        let link = entry.parent.map(|parent| (ids[parent], entry.name().to_vec()));
        let id = match link.as_ref().map(|link| by_name.get(link)) {
            None => ROOT_ID,
            Some(Some(id)) if unclaimed.remove(id) => *id,
            Some(_) => {
                last_id += 1;
                last_id
            }
        };
        ids.push(id);
        let mut record = blank_record(entry, link, mtime_seconds);
        if entry.kind == Kind::File {
            read_file(&source.root.join(&entry.path), &mut record, &mut catalog.inventory, packer)?;
        }
        match catalog.get(id)? {
            Some(saved) if has_same_content(&saved, &record) => record.node = saved.node,
            _ => has_changed = true,
        }
        catalog.set(id, Some(record))?;
    }
    unclaimed.iter().try_for_each(|&id| catalog.set(id, None))?;
    check_data(catalog.totals.data_bytes)?;
    Ok(has_changed || !unclaimed.is_empty())
}

/// Creates a record without content, owned by root and readable by every user.
fn blank_record(entry: &SourceEntry, link: Option<(SavedId, Vec<u8>)>, mtime_seconds: i64) -> Record {
    let mode = if entry.kind == Kind::Symlink { 0o777 } else { 0o755 };
    Record {
        node: Node { kind: entry.kind, mode, uid: 0, gid: 0, mtime_seconds, mtime_nanos: 0, size: 0 },
        target: entry.target.as_os_str().as_bytes().to_vec(),
        links: Vec::from_iter(link),
        extents: Vec::new(),
    }
}

/// Fills in a file's mode, size and extents, and stores the blocks that the inventory lacks.
fn read_file(path: &Path, record: &mut Record, inventory: &mut Inventory, packer: &mut Packer) -> Result<()> {
    let changed =
        || unreadable(path, "it has changed during the upload; try again when nothing writes to it");
    let failed = |error: io::Error| match error.kind() {
        io::ErrorKind::UnexpectedEof => changed(),
        _ => unreadable(path, error),
    };
    // The flags guard against a link or a FIFO that has replaced the file since the scan.
    let file = File::options().read(true).custom_flags(libc::O_NOFOLLOW | libc::O_NONBLOCK).open(path);
    let file = file.map_err(failed)?;
    let before = file.metadata().map_err(failed)?;
    record.node.size = before.len();
    record.node.mode = if before.mode() & 0o100 == 0 { 0o644 } else { 0o755 };
    read_blocks(&file, 0..before.len(), failed, |position, data| {
        if let Some(data) = data {
            record.extents.push(Extent { position, chunk: packer.store(inventory, hash(data), data)? });
        }
        packer.step(data.map_or(0, <[u8]>::len)).map(|()| true)
    })?;
    let stamp = |metadata: &Metadata| (metadata.len(), metadata.mtime(), metadata.mtime_nsec());
    let after = file.metadata().map_err(failed)?;
    if before.is_file() && stamp(&before) == stamp(&after) { Ok(()) } else { Err(changed()) }
}

/// Compares two records, ignoring the mtime and the locations of the blocks.
fn has_same_content(saved: &Record, read: &Record) -> bool {
    let block = |extent: &Extent| (extent.position, extent.chunk.hash);
    saved.node.without_time() == read.node.without_time()
        && saved.target == read.target
        && saved.links == read.links
        && saved.extents.iter().map(block).eq(read.extents.iter().map(block))
}
