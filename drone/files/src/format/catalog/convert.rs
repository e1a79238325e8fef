//! Validates a save's pages, and converts between pages, catalogs and trees.

use super::item::{ID_MAX, Item, Part, ROOT_ID, Record, SavedId, decode_page};
use super::{Catalog, FIRST, Inventory, Leaf};
use crate::format::chunk::{Chunk, Slots};
use crate::format::tree::{ENTRIES_MAX, EXTENTS_MAX, FileExtent, Kind, ROOT, Tree};
use crate::store::error::Result;
use holdfast_types::files::SaveFormat;

type Checked<T> = std::result::Result<T, &'static str>;

const MALFORMED: &str = "a page of its listing is malformed";
const TOO_LARGE: &str = "its listing exceeds the limits";

/// The listing of a save of format 2, whose hashes have been verified.
pub(crate) struct Pages {
    /// Each index page, with the number of its leaves.
    pub index: Vec<(Chunk, usize)>,
    pub leaves: Vec<(Chunk, Vec<u8>)>,
}

/// Validates each item of a listing against the items before it.
#[derive(Default)]
struct ItemCheck {
    last: Option<super::Key>,
    /// The file size stated by the most recent inode in the listing.
    size: u64,
    /// The file offset at which the most recent inode's last extent ends.
    end: u64,
    /// The numbers of nodes, names and extents so far.
    counts: [usize; 3],
}

impl ItemCheck {
    fn leaf(&mut self, bytes: &[u8], slots: &Slots) -> Checked<Vec<Item>> {
        let items: Vec<Item> = decode_page(bytes).ok_or(MALFORMED)?;
        for item in &items {
            let key = item.key();
            let last = self.last.replace(key);
            let follows_node = last.is_some_and(|(id, ..)| id == item.id);
            let is_valid = match item.part {
                Part::Node { node, ref target } => {
                    self.size = node.size;
                    self.end = 0;
                    let has_its_target = target.is_empty() != (node.kind == Kind::Symlink);
                    has_its_target && item.id <= ID_MAX && (last.is_some() || item.id == ROOT_ID)
                }
                Part::Link { .. } => follows_node && item.id != ROOT_ID,
                Part::Extent(extent) => {
                    let is_apart = std::mem::replace(&mut self.end, extent.end()) <= extent.position;
                    follows_node && is_apart && extent.is_valid(slots, self.size)
                }
            };
            if !is_valid || last >= Some(key) {
                return Err(MALFORMED);
            }
            self.counts[usize::from(key.1)] += 1;
        }
        let [nodes, names, extents] = self.counts;
        let fits = nodes <= ENTRIES_MAX + 1 && names <= ENTRIES_MAX && extents <= EXTENTS_MAX;
        if fits { Ok(items) } else { Err(TOO_LARGE) }
    }
}

impl Pages {
    /// Converts the pages to a tree, which the caller must still validate.
    pub fn into_tree(self, slots: &Slots) -> Checked<Tree> {
        let mut check = ItemCheck::default();
        let mut builder = TreeBuilder::default();
        for (_, bytes) in self.leaves {
            check.leaf(&bytes, slots)?.into_iter().for_each(|item| builder.add(item));
        }
        builder.finish()
    }

    /// Converts the pages to a catalog, without checking that the entries form a tree. That is safe because
    /// the next save replaces every entry's names with those found on disk.
    pub fn into_catalog(self, slots: &Slots) -> Checked<Catalog> {
        let mut catalog =
            Catalog { inventory: Inventory::new(slots), format: SaveFormat::V2, ..Catalog::default() };
        let mut check = ItemCheck::default();
        let mut leaves = self.leaves.into_iter();
        for (page, count) in self.index {
            catalog.inventory.acquire(&page);
            for (number, (chunk, bytes)) in leaves.by_ref().take(count).enumerate() {
                let items = check.leaf(&bytes, slots)?;
                let key = items.first().map_or(FIRST, Item::key);
                if number == 0 {
                    catalog.index.insert(key, Some(page));
                }
                catalog.inventory.acquire(&chunk);
                items.iter().for_each(|item| catalog.add_to_totals(item));
                catalog.leaves.insert(key, Leaf::new(&bytes, &items, Some(chunk)));
            }
        }
        if check.last.is_some_and(|(id, ..)| id <= ID_MAX / 2) {
            Ok(catalog)
        } else {
            Err("it has no ids to go on from")
        }
    }
}

impl Catalog {
    /// Builds a catalog from a validated tree of format 1.
    pub fn of_tree(tree: &Tree, slots: &Slots) -> Result<Self> {
        let mut catalog = Self { inventory: Inventory::new(slots), ..Self::default() };
        let id_of = |entry: u32| if entry == ROOT { ROOT_ID } else { tree.node_index(entry) as SavedId + 1 };
        let mut entries: Vec<u32> = (0..tree.entries.len() as u32).collect();
        entries.sort_by_key(|&entry| (id_of(entry), id_of(tree.parent(entry)), tree.name(entry)));
        for names in entries.chunk_by(|&a, &b| id_of(a) == id_of(b)) {
            let link = |&entry: &u32| (id_of(tree.parent(entry)), tree.name(entry).to_vec());
            let record = Record {
                node: *tree.node(names[0]),
                target: tree.target(names[0]).to_vec(),
                links: names.iter().filter(|&&entry| entry != ROOT).map(link).collect(),
                extents: tree.extents_of(names[0]).iter().map(|it| it.extent).collect(),
            };
            catalog.set(id_of(names[0]), Some(record))?;
        }
        Ok(catalog)
    }
}

pub(crate) fn build_tree(catalog: &mut Catalog) -> Result<Checked<Tree>> {
    let mut builder = TreeBuilder::default();
    catalog.each_item(|item| builder.add(item))?;
    Ok(builder.finish())
}

/// Builds a tree from sorted items. A node's index in the tree is the index of its id in `ids`.
struct TreeBuilder {
    tree: Tree,
    ids: Vec<SavedId>,
    /// Each link as (parent id, node index, name).
    links: Vec<(SavedId, u32, Box<[u8]>)>,
    is_too_large: bool,
}

impl Default for TreeBuilder {
    fn default() -> Self {
        Self { tree: Tree::empty(0), ids: Vec::new(), links: Vec::new(), is_too_large: false }
    }
}

impl TreeBuilder {
    fn add(&mut self, Item { id, part }: Item) {
        let last = self.ids.len().saturating_sub(1) as u32;
        match part {
            Part::Node { node, .. } if id == ROOT_ID => {
                self.tree.nodes[ROOT as usize] = node;
                self.ids.push(id);
            }
            Part::Node { node, target } => {
                self.is_too_large |= self.tree.add_node(node, &target).is_err();
                self.ids.push(id);
            }
            Part::Link { parent, name, .. } => self.links.push((parent, last, name.into())),
            Part::Extent(extent) => self.tree.extents.push(FileExtent { node: last, extent }),
        }
    }

    fn finish(self) -> Checked<Tree> {
        let Self { mut tree, ids, mut links, is_too_large } = self;
        if is_too_large || ids.is_empty() {
            return Err(if is_too_large { TOO_LARGE } else { "it has no root" });
        }
        links.sort_unstable_by_key(|&(parent, node, _)| (parent, node));
        // This loop ends even if the links form a cycle, since `add_entry` fails at the tree's size limit.
        let mut remaining = vec![ROOT];
        while let Some(dir) = remaining.pop() {
            let id = ids[tree.node_index(dir)];
            let from = &links[links.partition_point(|link| link.0 < id)..];
            for (_, node, name) in from.iter().take_while(|link| link.0 == id) {
                let entry = tree.add_entry(dir, name, *node).map_err(|_| TOO_LARGE)?;
                remaining.extend((tree.node(entry).kind == Kind::Directory).then_some(entry));
            }
        }
        let is_connected = tree.entries.len() == links.len() + 1 && !tree.first_entries().contains(&None);
        if is_connected { Ok(tree) } else { Err("an entry cannot be reached from the root") }
    }
}
