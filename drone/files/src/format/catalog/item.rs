//! The items (inodes, names and extents) in the leaf pages of a save's listing, and the encoding of pages.

use crate::format::chunk::Extent;
use crate::format::tree::{Kind, Node};
use bincode::config::standard;
use bincode::{Decode, Encode};

/// The size limits of one page, and of all pages of a save.
pub(crate) const PAGE_BYTES_MAX: usize = 16 << 10;
pub(crate) const PAGES_BYTES_MAX: usize = 96 << 20;

/// An inode's identifier, which is stable from save to save.
pub(crate) type SavedId = u64;
pub(crate) const ROOT_ID: SavedId = 0;
pub(super) const ID_MAX: SavedId = (1 << 62) - 1;

/// An item's sort key: the inode's id, the item's type, and the link number or file position.
pub(super) type Key = (SavedId, u8, u64);

pub(super) const fn first_key(id: SavedId) -> Key {
    (id, 0, 0)
}

pub(super) const fn extent_key(id: SavedId, position: u64) -> Key {
    (id, 2, position)
}

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub(crate) struct Item {
    pub id: SavedId,
    pub part: Part,
}

#[derive(Debug, Clone, PartialEq, Encode, Decode)]
pub(crate) enum Part {
    Node { node: Node, target: Vec<u8> },
    Link { number: u32, parent: SavedId, name: Vec<u8> },
    Extent(Extent),
}

impl Item {
    pub(super) fn key(&self) -> Key {
        match self.part {
            Part::Node { .. } => first_key(self.id),
            Part::Link { number, .. } => (self.id, 1, number.into()),
            Part::Extent(extent) => extent_key(self.id, extent.position),
        }
    }

    pub fn extent(&self) -> Option<Extent> {
        if let Part::Extent(extent) = self.part { Some(extent) } else { None }
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Record {
    pub node: Node,
    pub target: Vec<u8>,
    /// The inode's links as (directory id, name), sorted.
    pub links: Vec<(SavedId, Vec<u8>)>,
    pub extents: Vec<Extent>,
}

impl Record {
    pub(super) fn of(items: Vec<Item>) -> Option<Self> {
        let mut parts = items.into_iter().map(|item| item.part);
        let Part::Node { node, target } = parts.next()? else { return None };
        let mut record = Self { node, target, links: Vec::new(), extents: Vec::new() };
        for part in parts {
            match part {
                Part::Node { .. } => return None,
                Part::Link { parent, name, .. } => record.links.push((parent, name)),
                Part::Extent(extent) => record.extents.push(extent),
            }
        }
        Some(record)
    }

    pub(super) fn into_items(self, id: SavedId) -> impl Iterator<Item = Item> {
        let links = (0..).zip(self.links).map(|(number, (parent, name))| Part::Link { number, parent, name });
        let parts = [Part::Node { node: self.node, target: self.target }].into_iter().chain(links);
        parts.chain(self.extents.into_iter().map(Part::Extent)).map(move |part| Item { id, part })
    }

    /// Returns true if this record differs from `saved` in more than a directory's mtime.
    pub fn needs_save(&self, saved: &Self) -> bool {
        let is_same_node = match self.node.kind {
            Kind::Directory => self.node.without_time() == saved.node.without_time(),
            _ => self.node == saved.node,
        };
        !is_same_node
            || self.target != saved.target
            || self.links != saved.links
            || self.extents != saved.extents
    }
}

pub(super) fn append(page: &mut Vec<u8>, value: &impl Encode) {
    // Writing to memory does not fail.
    let _ = bincode::encode_into_std_write(value, page, standard());
}

/// Decodes the items of a leaf, or the chunks of an index page.
pub(crate) fn decode_page<T: Decode<()>>(mut page: &[u8]) -> Option<Vec<T>> {
    let mut values = Vec::new();
    while !page.is_empty() {
        let (value, len) =
            bincode::decode_from_slice(page, standard().with_limit::<PAGE_BYTES_MAX>()).ok()?;
        values.push(value);
        page = &page[len..];
    }
    Some(values)
}
