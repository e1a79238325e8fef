//! A *checkout* is a read-only download. The next checkout reuses as much of it as possible: pages of the
//! listing, whole files as hard links, and the chunks of files that were edited or renamed.
//!
//! ```text
//!   DIR/tree/     the save's files
//!   DIR/listing   the save's slots and pages
//! ```
//!
//! The earlier checkout is only a cache. Anything missing or damaged in it is read from the store.

use crate::format::catalog::{PAGES_BYTES_MAX, Pages};
use crate::format::chunk::{Chunk, Hash, Object, Slots, hash};
use crate::format::manifest::{decode, encode};
use crate::format::tree::{FileExtent, Kind, Node, Tree};
use crate::store::error::Result;
use crate::transfer::disk::{Cursor, disk_error, file_type, open_file, open_root};
use crate::transfer::fetch::KnownPages;
use rustix::fs::{self, AtFlags, FileType};
use std::collections::HashMap;
use std::ffi::OsString;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

pub const CHECKOUT_TREE: &str = "tree";
const LISTING: &str = "listing";
const LISTING_VERSION: u8 = 1;
const LISTING_BYTES_MAX: usize = 2 * PAGES_BYTES_MAX;

/// A checkout's `listing` file: its format version, the save's objects, and the fields of [`Pages`].
type StoredListing = (u8, Vec<Option<Object>>, Vec<(Chunk, usize)>, Vec<(Chunk, Vec<u8>)>);

pub(crate) fn write_listing(dir: &Path, slots: &Slots, pages: &Pages) -> Result<()> {
    let bytes = encode(&(LISTING_VERSION, slots, &pages.index, &pages.leaves))?;
    std::fs::write(dir.join(LISTING), bytes).map_err(|e| disk_error("write", dir, LISTING.as_bytes(), e))
}

/// A checkout of another save of the same key.
pub(crate) struct EarlierCheckout {
    root: OwnedFd,
    tree: Tree,
    /// The entry of each regular file, by the hash of its path.
    files: HashMap<Hash, u32>,
    /// For each chunk, an entry that contains it, and its position there.
    chunks: HashMap<Hash, (u32, u64)>,
}

impl EarlierCheckout {
    /// Opens the checkout in `dir`. Returns `None` if its listing is unusable.
    pub fn open(dir: &Path) -> Option<(Self, KnownPages)> {
        let (version, slots, index, leaves) =
            decode::<StoredListing, LISTING_BYTES_MAX>(&std::fs::read(dir.join(LISTING)).ok()?)?;
        if version != LISTING_VERSION || leaves.iter().any(|(chunk, page)| hash(page) != chunk.hash) {
            return None;
        }
        let pages = Pages { index, leaves };
        let known = contents_of(&pages)?;
        let tree = pages.into_tree(&slots).ok()?;
        tree.validate(&slots).ok()?;
        let mut files = HashMap::new();
        let mut chunks = HashMap::new();
        for entry in (0..tree.entries.len() as u32).filter(|&entry| tree.node(entry).kind == Kind::File) {
            files.insert(hash(&tree.path(entry)), entry);
            chunks.extend(content(&tree, entry).map(|(position, hash)| (hash, (entry, position))));
        }
        Some((Self { root: open_root(&dir.join(CHECKOUT_TREE)).ok()?, tree, files, chunks }, known))
    }

    pub fn reader(&self) -> CheckoutReader<'_> {
        CheckoutReader { earlier: self, cursor: Cursor::new(&self.root) }
    }
}

/// Returns the topmost paths in a checkout's tree that were removed or modified. Compares only metadata, and
/// returns nothing if the listing is unusable. Blocks.
pub fn damage_in_checkout(dir: &Path) -> Vec<PathBuf> {
    let Some((EarlierCheckout { root, tree, .. }, _)) = EarlierCheckout::open(dir) else { return Vec::new() };
    let mut cursor = Cursor::new(&root);
    let damaged = (1..tree.entries.len() as u32).filter(|&entry| {
        let parent = cursor.directory(&tree, tree.parent(entry));
        parent.is_ok_and(|parent| !is_intact(parent, tree.name(entry), tree.node(entry)))
    });
    damaged.map(|entry| OsString::from_vec(tree.path(entry)).into()).collect()
}

/// Checks an entry's type, and a file's size and mtime in whole seconds, which all file systems store.
fn is_intact(dir: BorrowedFd<'_>, name: &[u8], node: &Node) -> bool {
    let Ok(found) = fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW) else { return false };
    match (node.kind, file_type(&found)) {
        (Kind::File, FileType::RegularFile) => {
            u64::try_from(found.st_size) == Ok(node.size) && found.st_mtime == node.mtime_seconds
        }
        (Kind::Directory, FileType::Directory)
        | (Kind::Symlink, FileType::Symlink)
        | (Kind::Fifo, FileType::Fifo) => true,
        _ => false,
    }
}

fn contents_of(pages: &Pages) -> Option<KnownPages> {
    let mut known: KnownPages = pages.leaves.iter().map(|(chunk, page)| (chunk.hash, page.clone())).collect();
    let mut leaves = pages.leaves.iter();
    for (_, count) in &pages.index {
        let mut page = Vec::new();
        for (chunk, _) in leaves.by_ref().take(*count) {
            page.extend_from_slice(&encode(chunk).ok()?);
        }
        known.insert(hash(&page), page);
    }
    Some(known)
}

/// Returns the positions and hashes of a file's chunks. The tree's extents must be sorted by node.
fn content(tree: &Tree, entry: u32) -> impl Iterator<Item = (u64, Hash)> {
    tree.extents_of(entry).iter().map(|FileExtent { extent, .. }| (extent.position, extent.chunk.hash))
}

/// Reuses files and chunks of an [`EarlierCheckout`]. The methods return `None` on a cache miss.
pub(crate) struct CheckoutReader<'a> {
    earlier: &'a EarlierCheckout,
    cursor: Cursor<'a>,
}

impl CheckoutReader<'_> {
    /// Creates `entry` of the tree `new` in `dir`, as a hard link to the earlier checkout's file at the same
    /// path. Returns `None` if that file differs.
    pub fn link(&mut self, new: &Tree, entry: u32, dir: BorrowedFd<'_>) -> Option<()> {
        let EarlierCheckout { tree, files, .. } = self.earlier;
        let old = *files.get(&hash(&new.path(entry)))?;
        let node = new.node(entry);
        if tree.node(old) != node || !content(tree, old).eq(content(new, entry)) {
            return None;
        }
        let name = new.name(entry);
        let old_dir = self.cursor.directory(tree, tree.parent(old)).ok()?;
        if !is_intact(old_dir, name, node) {
            return None;
        }
        fs::linkat(old_dir, name, dir, name, AtFlags::empty()).ok()
    }

    pub fn read(&mut self, chunk: &Chunk) -> Option<Vec<u8>> {
        let EarlierCheckout { tree, chunks, .. } = self.earlier;
        let (entry, position) = *chunks.get(&chunk.hash)?;
        let dir = self.cursor.directory(tree, tree.parent(entry)).ok()?;
        let (file, _) = open_file(dir, tree.name(entry)).ok()??;
        let mut data = vec![0; chunk.len as usize];
        file.read_exact_at(&mut data, position).ok()?;
        (hash(&data) == chunk.hash).then_some(data)
    }
}
