//! Tells whether a directory equals a save, without downloading the save's blocks.

use crate::budget::{DOWNLOADS, Turn, blocking};
use crate::error::{FilesError, Result};
use crate::listing::Listing;
use crate::live_capture::hash_file;
use crate::manifest::FIRST_READ_BYTES;
use crate::progress::Progress;
use crate::store::KeyStore;
use crate::tree::{ROOT, Tree};
use holdfast_types::files::SaveId;
use std::collections::HashMap;
use std::path::Path;

impl KeyStore {
    /// Whether `dir`, which nothing may change meanwhile, has exactly what the save has. It is false if either is damaged.
    pub async fn equals(&self, id: SaveId, dir: &Path, progress: &Progress) -> Result<bool> {
        // A start may wait for this, so it must not queue behind saves.
        let (turn, _cancel) = DOWNLOADS.enter(progress).await?;
        let saved = match self.tree(id, FIRST_READ_BYTES, &turn).await {
            Err(FilesError::Damaged(_)) => return Ok(false),
            read => read?.1,
        };
        let dir = dir.to_owned();
        blocking(move || Ok(compare(&saved, &dir, &turn).unwrap_or(false))).await
    }
}

fn compare(saved: &Tree, dir: &Path, turn: &Turn) -> Result<bool> {
    let listing = Listing::of(dir, || turn.step(0))?;
    let Some(saved_nodes) = match_nodes(&listing.tree, saved) else { return Ok(false) };
    let files = listing.files();
    let mut nodes =
        files.iter().map(|(entry, _)| saved_nodes[listing.tree.entries[*entry as usize].node as usize]);
    let mut is_same = true;
    listing.revisit(dir, &files, |location, stamp| {
        let Some(node) = nodes.next().flatten().filter(|_| is_same) else { return Ok(()) };
        let location = location?;
        let found =
            hash_file(&location, &location.open(stamp.inode)?, stamp, |data, _| turn.step(data.len()))?;
        let first = saved.blocks.partition_point(|block| block.node < node);
        let blocks = saved.blocks[first..].iter().take_while(|block| block.node == node);
        is_same = found.is_some_and(|found| blocks.map(|block| (block.index, block.hash)).eq(found));
        Ok(())
    })?;
    Ok(is_same)
}

/// For each node of `found`, the node of `saved` with the same names. Returns `None` if the trees differ in anything but the
/// content of files and the order of entries.
fn match_nodes(found: &Tree, saved: &Tree) -> Option<Vec<Option<u32>>> {
    let count = |tree: &Tree| (tree.entries.len(), tree.first_entries().iter().flatten().count());
    if count(found) != count(saved) {
        return None;
    }
    let entries = 1..saved.entries.len() as u32;
    let by_name: HashMap<_, _> =
        entries.map(|entry| ((saved.parent(entry), saved.name(entry)), entry)).collect();
    let mut saved_entries = vec![ROOT];
    for entry in 1..found.entries.len() as u32 {
        let parent = saved_entries[found.parent(entry) as usize];
        saved_entries.push(*by_name.get(&(parent, found.name(entry)))?);
    }
    let mut saved_nodes = vec![None; found.nodes.len()];
    for (entry, saved_entry) in (0..).zip(saved_entries) {
        let saved_node = saved.entries[saved_entry as usize].node;
        let linked = saved_nodes[found.entries[entry as usize].node as usize].get_or_insert(saved_node);
        if *linked != saved_node || attributes(found, entry) != attributes(saved, saved_entry) {
            return None;
        }
    }
    Some(saved_nodes)
}

fn attributes(tree: &Tree, entry: u32) -> impl PartialEq {
    let node = tree.node(entry);
    let modified = (node.mtime_seconds, node.mtime_nanos);
    (node.kind, node.mode, node.uid, node.gid, modified, node.size, tree.text(node.target))
}
